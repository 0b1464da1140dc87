"""Moves bytes between processes, and decides nothing.

`cluster` is the interface of a transport, `memory` the transport within one process.  `frames` encodes the unit that
one process sends another, `outbox` collects items for it, `cluster_key` signs it, `renewal` corrects its numbers;
`directory_record` is the record by which a node announces itself.

`redis_streams` is the transport over Redis Streams: it connects, sends, receives and waits.  `redis_inbox` and
`redis_directory` look after its two streams, `redis_link` counts the replies in flight, `redis_url` checks the URL,
`redis_connection` opens connections, `redis_errors` explains errors, `redis_check` examines a server, `stream_ids`
compares ids, `redis_answers` bounds what clients leave unread.  `redis_fast_path` and channel.pxi are its compiled
part.  `redis_wire` is an open connection, `redis_survey` notices that another server is named, `redis_objects` reads
the settings of a redis-py client, and `redis_fake` gives fakeredis a socket.

`redundant` sends over several transports at once.

`embedded_server` starts a server for demos and tests; `fake_server` is the one on fakeredis.
"""
