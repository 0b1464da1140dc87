### URL options of the services

Add these options to the query string of the `--serve` URL. beanstalkd has [three more](../queue.md#beanstalkd).

| Option | Services | Default | Meaning |
|---|---|---|---|
| `tokens` | HTTP, gRPC, rqlite | | The [token file](../http.md#tokens), in which `#` begins a comment |
| `certificate`, `key`, `clients`, `insecure` | all | | [TLS](../plugins/kit.md#url-options). With a certificate, clients use `https://`, and so must the HTTP service's URL |
| `group` | all | the node's first group with the service's state machine | The group to serve. Without a `kv` group, HTTP serves the first group |
| `advertise` | all | the URL | The URL at which others reach this node, such as `etcd://NAME:2379`; without it, other nodes know no address for a node that listens on `0.0.0.0` |
| `requests` | HTTP, gRPC, rqlite | 1,000; for gRPC 2,000 | The limit on concurrent requests; further ones get status 429, or `etcdserver: too many requests` |
| `streams` | HTTP, gRPC | 10,000 | The same limit for streams |
| `watches` | HTTP, gRPC | 100,000 | The limit on watches, over all streams; further watches are canceled as soon as they are created |
| `txn_ops` | HTTP, gRPC | 128 | The limit on operations in a transaction, like etcd's `--max-txn-ops`; at least 128 |
| `progress_interval` | HTTP, gRPC | `5s` | The time between progress notifications, like etcd's `--watch-progress-notify-interval` |
| `response_bytes` | gRPC | `256MiB` | The size limit for a range response, and for one revision in a watch without `fragment`; larger ones get `RESOURCE_EXHAUSTED` |
| `max_load` | rqlite | `4GB` | The size limit for an upload to `/db/load` or `/boot`, both before and after decompression |

A service on `[::]` [does not accept IPv4](settings.md#ports-and-firewall). All services of a node share one
[connection budget](../plugins/kit.md#connection-budget).

### Requests that a service refuses

etcd's APIs refuse a missing or unknown token with `etcdserver: invalid auth token`, and a token without the necessary
right with `etcdserver: permission denied`. The header `Authorization` may also hold just the token, as etcd's clients
send it. Health checks, the version, the login calls and the status page's static files need no token.

Over HTTP, cross-origin (CORS) requests are always refused, with `cross-origin requests are not allowed`. On a loopback
address without tokens, the HTTP service also prevents DNS rebinding: it refuses other host names with
`the Host header must be localhost or an IP address`.

### nginx for HTTP and gRPC

nginx can [terminate TLS](../http.md#behind-nginx-an-ingress-or-a-load-balancer) for services that have `tokens=`. For
HTTP, it must pass on the `Host` header, or requests from a browser are refused as cross-origin. Buffering would delay
watches. For gRPC, the long timeouts keep nginx from closing idle watches.

```nginx
server {
    listen 443 ssl;
    ssl_certificate     /etc/nginx/raftplug.pem;
    ssl_certificate_key /etc/nginx/raftplug.key;
    client_max_body_size 3m;
    location / {
        proxy_pass http://127.0.0.1:8080;
        proxy_http_version 1.1;
        proxy_set_header Host $http_host;
        proxy_buffering off;
    }
}

server {
    listen 8443 ssl http2;
    ssl_certificate     /etc/nginx/raftplug.pem;
    ssl_certificate_key /etc/nginx/raftplug.key;
    client_max_body_size 0;
    client_body_timeout 1d;
    location / {
        grpc_pass grpc://127.0.0.1:2379;
        grpc_read_timeout 1d;
        grpc_send_timeout 1d;
    }
}
```

etcd's member list shows the nodes' own addresses, so turn off the automatic synchronization of endpoints in your
clients.

### Keeping an idle watch open

A proxy or load balancer may close a quiet connection. `GET /watch` therefore sends an empty comment line every 15
seconds. Over etcd's gateway or gRPC, create the watch with `progress_notify`: the node then sends a response every 5
seconds.

### When an HTTP watch ends

A watch survives leader changes. The node ends a gateway watch in two cases, which the last line of the response tells
apart:

| Last line | Cause | What to do |
|---|---|---|
| `canceled`, with `compact_revision` | Events were compacted, or [lost in a restore](../backup.md#after-a-restore) | Read the keys, then watch again |
| `error`, with `etcdserver: no leader` | No quorum for about 10 seconds | Resume, at another node if possible |

In the same two cases, `GET /watch` ends with an event of type `error`. That route splits a large revision into several
events, and all but the last have `"fragment": true`.

### Large HTTP requests and responses

The response to a range request that is sorted by key may have any size. The node reads the range in pages, all at one
revision, as fast as the client receives them. If that revision is compacted in the meantime, the connection is closed
before the response is complete. Other responses have a [size limit](limits.md#raftplug-http).

If a request is refused before its body has arrived, the service discards up to 1 GiB of the rest for up to 30 seconds,
so that the client can read the response. It then closes the connection if the body is still incomplete.

### The REST API and hraftd

The [REST API](../http.md#simple-rest-api) differs from that of [hraftd](https://github.com/otoolep/hraftd) in four
ways: it has `/keys`, a key may contain slashes, any node accepts writes, and errors have a message. `/join` adds the
node to the served group, and ignores `addr`.

With `after=REVISION`, `/keys` omits the `value` of keys that have not changed since then. With `decode=yes`, `/keys`
and `/watch` return values as `raftplug kv range` shows them, so the msgpack values of a `DistributedDict` are decoded.

### The status page

The [status page](../http.md#status-page) loads no external resources. If its node has sent nothing for 4 seconds, the
page says that it is out of date, links to the other nodes, and keeps trying to reconnect.

The page, including its table of keys, is updated every second, and pauses while its tab is hidden. Each visible window
keeps one of the six HTTP/1.1 connections that a browser opens to a node. With six such windows, keys are updated some
seconds late, and a seventh has to wait: open it at another node.

To see another Raft group's nodes, rates and problems, click the group or open `/?group=NAME`. The page shows keys only
for the *served group*, which the URL option `group` selects, because a token gives no access to the data of other
groups. If the service uses tokens, the problems of other groups show only their code, because a problem's message may
quote data.

![The page on a phone: a node is dead; another group waits for quorum; its nodes, groups and hosts](../http-phone.png)

With `Accept: text/event-stream`, `GET /status` sends an update every second. [`Cluster`](#raftplug_httphostingcluster)
lists the fields.
