### Options of a Redis URL

These options go into the query of a [Redis URL](../redis.md#urls):

| option | meaning |
|---|---|
| `username`, `password` | an alternative to the credentials before `@` |
| `sentinel_username`, `sentinel_password` | for the sentinels; the credentials before `@` are for the primary |
| `ssl=true` | TLS, like `rediss` |
| `ssl_ca_certs` | file of trusted certificates; certificate and host name are verified by default |
| `ssl_cert_reqs=none` | skips that verification; Celery's spelling, `CERT_NONE`, works too |
| `ssl_exclude_verify_flags` | `VERIFY_X509_STRICT` makes Python 3.13 and later accept a CA without the keyUsage extension; old redis-py releases lack this option |
| `ssl_certfile`, `ssl_keyfile` | client certificate; read again for each connection |
| `protocol=2` | for a proxy that lacks `HELLO` |

You can also use redis-py's other URL options, except that its pool and retry options are ignored.

Changing the address in the URL, or removing a user name or password, needs a restart. With
[tooz](locks.md#tooz), write several servers as `raftplug+redis://a?also=redis://b`.

### Timeouts for a distant Redis server

By default, each step of connecting may take 1 second, and each reply 3 seconds. For a distant server, the option
`socket_connect_timeout` allows more time for connecting, and `socket_timeout` allows more for both.

These options are upper limits. raftplug measures how long the server's handshake takes, and extends its default
timeouts only to twice that time. So a large value does not delay a failover.

### Redis Cluster

raftplug works with a sharded Redis Cluster, and locks stay exclusive during a resharding.

With Redis Cluster, the URL's path cannot select a database. From Valkey 9 on, you can choose a database with `?db=3`.
Change it for all nodes and clients at the same time.

A Redis Cluster with TLS may redirect to a server by its IP address. That server's certificate must be valid for the IP
address, or for one of the hosts in the URL.

In cluster mode, Redis 7.2.0 to 7.2.6 and Valkey 7.2.5 can [crash](https://github.com/redis/redis/pull/13311) when the
slot of a blocked `XREADGROUP` migrates. On those versions, raftplug therefore reads with one `XREAD` at a time. It does
the same for any `redis+cluster://` URL with `protocol=2`. A message through a distant server then takes up to 50%
longer.

### Your own Redis client

Instead of a URL, `redis=` also takes a synchronous `redis.Redis`, a `ConnectionPool`, a `RedisCluster`, or the result
of `Sentinel.master_for`:

```python
server = redis.Redis("redis.internal", ssl=True, credential_provider=provider)
client = raftplug.Client(redis=server, group="accounts")
```

raftplug opens separate connections with that object's settings, and calls the credential provider for each connection.
It never closes your object.

In tests, pass one `fakeredis.FakeRedis()` to all nodes and clients of the process. It needs no key and opens no port.

### Reconnecting to Redis

If no Redis server works at startup, `raftplug node` keeps trying, and [`Node.start`](../embedding.md#node) raises an
error that you can retry. A wrong password, a missing permission or an untrusted certificate makes the startup fail
instead.

Nodes and clients look the server's host name up every 2 seconds, and move to the new address even if the old server
still responds. Processes that see different DNS answers, for example because of a cache, cannot reach each other until
the answers agree.

Behind a proxy, processes reconnect if the old server refuses writes. They also leave a replica within about 5 seconds,
unless `protocol=2` hides its role. HAProxy closes the connections to an old primary by itself with
`on-marked-down shutdown-sessions`, but not after a reload.

An idle node, client or Celery worker still exchanges commands with Redis every few seconds. If a NAT gateway or a
firewall silently drops the connection anyway, the process notices the missing reply within seconds, and reconnects.

### Redis servers and users with restrictions

raftplug uses no commands but those in the [ACL](../redis.md#acl) and those that open a connection. That ACL's user can
also run a second cluster, such as a [restore drill](../backup.md#restore-drill), if that cluster's prefix begins with
`raftplug:`. `raftplug bench` and `raftplug demo` choose their own prefixes, so they need another user.

Kvrocks up to 2.15.0 does not work, because it [rejects](https://github.com/apache/kvrocks/issues/3402) the command
`XADD … MAXLEN ~`, with which raftplug sends messages. Check a later version with `raftplug doctor`.
