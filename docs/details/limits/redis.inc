### Memory of the Redis server

To cover failures as well, reserve the sum of these amounts, plus a quarter for the allocator:

| memory | for each | holds |
|---|---|---|
| 32 MiB | node that is down or paused | its inbox |
| 32 MiB | node that responds to clients, usually only the leader | unread responses above 4 KiB |
| 64 KiB, plus 4 KiB per request in flight | client that is running, or was killed in the last 10 minutes | its inbox |
| 2 bytes | byte in flight | Redis's connection buffers |
