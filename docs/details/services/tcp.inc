### Failure detection over TCP

When the leader's process dies, its connections close and new connections are refused, so the other nodes start a
failover immediately. They have to wait for the election timeout instead if the leader's host freezes or is cut off, or
if a proxy accepts connections on the leader's behalf.

Connections carry heartbeats even while they are idle. If a firewall or NAT gateway silently drops a connection, both
ends notice the silence and reconnect.

### TCP in a service mesh (Istio)

raftplug works behind a TCP proxy, but has not been tested in a service mesh. Use `listen=0.0.0.0:7400`, so that the
node accepts connections whether the sidecar forwards them to the loopback address or to the pod's IP address. Set
`advertise=` to the pod's name in a headless service. Declare the port as plain TCP, since the protocol is not HTTP.

The column ADDRESSES of `raftplug status --details` shows what each node advertises.

### Which certificates the TCP transport trusts

Every certificate in `ca=` is trusted, even an intermediate CA whose root is not in the file. If the file lists an
intermediate, its root's expiry and name constraints are not checked. To keep them, list only the root, and append the
intermediate to each peer's certificate file. All Python versions accept the same certificates. If a node refuses one,
it logs OpenSSL's reason, such as `certificate has expired`.

### Rotating the TCP transport's certificates

Send SIGHUP to make a node reload the files. For an embedded node, call `raftplug.kit.listener.reload_all()`. To replace
the CA:

1. Put both the old and the new CA into the `ca=` file.
2. Replace the certificates.
3. Remove the old CA.

When a reload removes a CA, the node closes all its connections within a second, and the peers that it still trusts
reconnect. Certificate revocation lists are not supported. To revoke a single peer's access,
[rotate the cluster key](../security.md#rotation).
