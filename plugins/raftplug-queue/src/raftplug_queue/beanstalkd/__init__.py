"""The service `beanstalkd://`.

syntax.py      command lines
front.py       what the connections of a node share: a lease, batches and counters
reports.py     the replies to `stats` and `list` commands
session.py     what each command does
connection.py  framing and flow control
service.py     the URL and the socket
"""
