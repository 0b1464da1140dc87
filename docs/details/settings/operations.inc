### The configuration file

The `raftplug` command and a `Client` without a URL read the file that `--config` or `RAFTPLUG_CONFIG` names. An
embedded `Node` does not. [`raftplug config check`](commands.md#raftplug-config-check) finds errors in it.

You can also give each key as a command-line option or an environment variable, unless the table says otherwise. For
example, `data_dir` is `--data-dir` and `RAFTPLUG_DATA_DIR`. The command line overrides the environment, and the
environment overrides the file. A list replaces the one that it overrides; the two are not merged.

A key that belongs in the table `[raftplug]` is an error if it stands above that table, or below `[raftplug.groups]`. So
is a variable that resembles a known one, such as `RAFTPLUG_KEYFILE`, unless the file refers to it.

| key | value |
|---|---|
| `id`, `peers`, `bootstrap`, `auto_join`, `join`, `take_over`, `renamed`, `machine`, `serve`, `core`, `log_format`, `verbose` | see the [options of `raftplug node`](commands.md#raftplug-node) |
| `cluster`, `prefix`, `key_file` | see the [common options](commands.md#common-options) |
| `data_dir` | the data directory; use a subdirectory of a volume, so that `raftplug restore` can create it |
| `url` or `redis` | the transport: a URL or a list of URLs |
| `redis_file` (no option) | instead of `url`: a file with one URL per line |
| `groups` (`--group`) | the node's groups. With options for the state machine: `orders = { machine = "your-machine", options = { cache_mb = 64 } }`. As an environment variable: `default=kv,primitives=primitives` |
| `group` | the group that client commands use. If unset, `default` if `groups` contains it, otherwise the first group |
| `machine_options` (`--machine-option`) | overrides individual `options` of a group's state machine; the values are strings. As an environment variable: `orders:cache_mb=64 'orders:name=a b'`. An option without a group applies to the first group |
| any [setting](settings.md) (no option) | such as `election_timeout_ms = "1s"` |

An id is a string or a non-negative integer. On the command line, an id that consists of digits is read as an integer.

### Variables and secret files in the configuration

Strings in the file may contain the references below. Among the [settings](settings.md), only `archive_dir` may contain
them.

| reference | value |
|---|---|
| `${NAME}`, `${NAME:-default}` | an environment variable; without a default it must be set |
| `${file:PATH}` | the content of a file, without surrounding white space |
| `${hostname}` | the host name up to the first dot |
| `${id}` | the node's id |
| `$${` | a literal `${` |

If a reference is in a URL's user name, password or query, its value is percent-encoded for you. An example is
`redis = "rediss://raftplug:${file:redis.password}@redis.example.com:6379"`.

### Paths in the configuration

A relative path in a file is relative to that file's directory. This includes paths in URLs and in state machine
options, such as `tokens` or `ssl_ca_certs`. If a plugin does not declare an option as a path (in its `path_options`),
begin the value with `./`. On the command line and in the environment, a path is relative to the working directory.

### Quotes in environment variables

**Quotes in a variable's value are kept as part of the value.** A shell removes them when you write
`export RAFTPLUG_DATA_DIR="/var/lib/raftplug/data"`, but Docker's `--env-file` does not. In such a file, write values
without quotes or comments.

A quoted URL or key is an error. So is a `data_dir` or `archive_dir` that contains quotes, a comment or an unexpanded
`$NAME`, since that directory may be outside your volume. If a node has already run with such a path, stop it, move the
directory to the intended path, and correct the value.

Only `RAFTPLUG_MACHINE_OPTIONS` is split into words as in a shell, so that quotes there can enclose a value with spaces.

### What a client reads from the environment

The client's [arguments](client.md#raftplugclient) override environment variables, which override the file.

A client with a URL reads `RAFTPLUG_CLUSTER`, and its key from `RAFTPLUG_KEY_FILE` or `RAFTPLUG_CLUSTER_KEY`, but no
other connection options. If `RAFTPLUG_PREFIX` or the configuration file sets a prefix other than the default, such a
client is refused until you pass `prefix=`. The same holds for Django, SQLAlchemy and Celery when you configure them
with a URL.

### Reloading keys, tokens and certificates

Send a node SIGHUP to reload the key file, the [TCP transport's certificates](../tcp.md#tls), and the tokens and
certificates of all services. Connections stay open, unless they carry a stream whose token was revoked. If you have
removed a CA, all connections of that service or transport are closed, and only peers that are still trusted can return.
New [Redis credentials](../redis.md#rotating-credentials) are picked up without a signal. Every other change needs a
restart.

### Ports and firewall

Over Redis, nodes and clients need only outgoing connections to Redis. A node listens only on the ports of its `serve`
URLs. With [direct TCP](../tcp.md), every node and client must also reach every node, by default on port 7400.

A service on `[::]` accepts only IPv6 connections, unlike the TCP transport. To accept IPv4 too, add a second `serve`
URL with `0.0.0.0` and the same port.

### Changing a node's IP address

Just restart the node at its new address: the cluster identifies members by their id and data directory. Over Redis,
nothing else is needed. Over TCP, first update the old address wherever that node's [URL](../tcp.md#url) has it: among
the seeds, in `listen=` and in `advertise=`. With [TLS](../tcp.md#tls), the node's certificate must name the host that
it now advertises. The other nodes and running clients learn the new address without a restart.

If all TCP nodes get new addresses at once, no process can learn them from another. Update the seeds of every node and
client, and restart them. To avoid that, use host names as seeds, which are [resolved again](../tcp.md#discovery).
