### Rebuilding or skipping the compiled core

Once you have installed [a compiler and Python's headers](../install.md#the-compiled-core), run this in a clone:

```sh
RAFTPLUG_REQUIRE_EXT=1 pip install --force-reinstall --no-deps --no-cache-dir .
```

`RAFTPLUG_REQUIRE_EXT=1` makes the build fail if it cannot compile the core. The options keep pip from reusing the wheel
that it built earlier. To skip the compilation on purpose, set `RAFTPLUG_NO_EXT=1` instead.

### File systems

A data directory needs a local file system. If that does not report its free space, the node runs, but cannot warn of a
full disk, or slow writes to prevent one.

| file system | tested |
|---|---|
| ext4 | all tests |
| btrfs, XFS | the storage tests, the demo and the quick start |
| NFS | no: see [network storage](../sizing.md#nfs-and-other-network-storage) |
| SMB | cannot hold a data directory |

The paths of raftplug's directories may contain symbolic links.
[Contributing](../internals/CONTRIBUTING.md#tests-on-other-hosts-and-platforms) lists exactly what is tested on each
platform.
