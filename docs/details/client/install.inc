### Windows

Clients run natively on Windows. Run the nodes in WSL, in containers or on other hosts. `pip install` needs no compiler,
because Windows always uses the pure Python core.

These work on Windows:

- `Client` over Redis and TCP, including proxies and asyncio
- the clients of the kv, primitives, queue and sqlite plugins
- commands that act as clients, such as `status`, `members`, `backup`, `kv` and `sql`
- the test clusters `ThreeNodes` and `VirtualCluster`

The following do not. They raise `InvalidArgument`, or exit with code 2, and the message says `needs Linux or macOS`:

- a `Node` with `data_dir`
- the commands `node`, `dev`, `demo` and `bench`
- commands that open a data directory, such as `restore` and `log`
- `raftplug lock run`
- the test helpers `NodeProcesses` and `EmbeddedServer`

Some details differ on Windows:

- The nodes of `ThreeNodes` keep their logs and snapshots in memory. Both survive the methods `kill` and `restart`.
- Commands read and write UTF-8 in pipes and redirected files, whatever the code page. They do not expand `*` or `~` in
  arguments.
- A backup file inherits the permissions of its folder.

### PyInstaller

PyInstaller needs no special options, because raftplug includes a hook for it. The hook adds raftplug's modules, and
every plugin that is installed in the build environment, with its metadata and data files. If another library loads one
of raftplug's adapters by name, add that module with `--hidden-import`. An example is `raftplug_sqlite.dialect` for
SQLAlchemy.

raftplug recognizes a code change in a `Replicated` class by its code fingerprint, a hash of the source. A frozen
program has no source files, so its bytecode is hashed instead. A cluster therefore treats a frozen node and a node that
runs from source as running [different code](../deploying-code.md). Clients are not affected.
