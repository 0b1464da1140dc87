"""Sends the same random commands over three connections to beanstalkd and to raftplug, and compares the replies.

Not compared: elapsed times, process details, and the order of `list-tubes`.  Ids are mapped, because beanstalkd uses
up an id on a body without CR LF.  No delay or TTR expires during a run; test_beanstalkd.py compares those.
"""

import argparse
import random
import re
import tempfile
from collections import Counter

from queue_cluster import Processes, Wire

from raftplug.transport.embedded_server import EmbeddedServer

VARYING = re.compile(
    r"(?m)^(age|.*time-left|pid|rusage.*|uptime|binlog-max-size|id(?=: \w{16})|hostname|os|platform): .*"
)
ID = re.compile(r"(\A(?:INSERTED|RESERVED|FOUND) |\n---\nid: )(\d+)")
ODD = (
    *("", "PUT 1 1 1 1", "put 1 1 1", "put -1 0 9 1", "put 4294967296 0 9 1", "put 1 0 9 1 ", "peek", "peek x", "a\0b"),
    *(
        "delete 18446744073709551616",
        "delete 18446744073709551615",
        "peek  @",
        "reserve ",
        "stats ",
        "use -a",
        "use a b",
    ),
    *("watch " + "x" * 201, "x" * 222, "x" * 300, "kick x", "kick 1 x", "kick -1", "bury @", "touch @ ", "use \xe9"),
    *("pause-tube a", "pause-tube  a  0", "list-tubes x", "release @ 1", "reserve-with-timeout 0 x", "stats-tube"),
)


def command(pick):
    """Return a random command, with @ as the placeholder for a job id."""
    tube = pick(("default", "a", "a", "b", "$(c);+/-_.", "x" * 200))
    priority, delay = pick((0, 1, 1023, 1024, 4294967295)), pick((0, 0, 0, 100_000, 200_000))
    body = pick(("", "job", "\r\n", "\0\xff", "x" * 100, "x" * 101))
    put = f"put {priority} {delay} {pick((50_000, 4294967295))} {len(body)}\r\n{body}"
    return pick(
        [put, "reserve-with-timeout 0", "delete @"] * 5
        + [f"release @ {priority} {delay}", f"bury @ {priority}", "delete @", pick(ODD)] * 2
        + [f"{name} @" for name in ("touch", "peek", "kick-job", "stats-job", "reserve-job")]
        + [f"{name} {tube}" for name in ("use", "watch", "ignore", "stats-tube")]
        + ["peek-ready", "peek-delayed", "peek-buried", "stats", "list-tubes", "list-tube-used", "list-tubes-watched"]
        + [
            f"kick {pick((0, 1, 5))}",
            f"pause-tube {tube} {pick((0, 0, 0, 90_000))}",
            pick(("quit", "put 1 0 9 2\r\nab\n")),
        ]
    )


def ask(wire, line):
    if line.endswith("ab\n"):
        wire.socket.sendall(line.encode() + b"!")
        return wire.reply()
    return wire(line)


def comparable(line, reply):
    if not reply.startswith("OK "):
        return reply
    lines = VARYING.sub(r"\1", reply).split("\n")[1:]
    return sorted(lines) if line == "list-tubes" else lines


def compare(real_port, our_port, seed, count):
    """Both servers must be new, with a job limit of 100 bytes.  Returns how often each reply was seen."""
    pick, seen = random.Random(seed).choice, Counter()
    ours_of, living, last = {"0": "0"}, ["0"], ["0"] * 3

    def connect():
        pair = Wire(real_port), Wire(our_port)
        assert [wire("list-tube-used") for wire in pair] == ["USING default"] * 2
        return pair

    pairs = [connect() for _ in range(3)]
    for step in range(count):
        which, line = pick(range(3)), command(pick)
        id, (real, our) = pick((last[which], pick(living), pick(living))), pairs[which]
        expected, got = ask(real, line.replace("@", id)), ask(our, line.replace("@", ours_of[id]))
        word, *rest = expected.split() or ["closed"]
        seen[word] += 1
        if word == "INSERTED":
            ours_of[rest[0]] = str(len(ours_of))
            living.append(rest[0])
        elif word == "RESERVED":
            last[which] = rest[0]
        elif word == "DELETED":
            living.remove(id)
        expected = ID.sub(lambda found: found[1] + ours_of[found[2]], expected)
        assert comparable(line, got) == comparable(line, expected), (
            f"seed {seed}, step {step}: {line!r}\n{expected!r}\n{got!r}"
        )
        if line == "quit":
            real.close()
            our.close()
            pairs[which] = connect()
    for real, our in pairs:
        real.close()
        our.close()
    return seen


def run(directory, seed, count, nodes):
    with EmbeddedServer() as server, Processes(directory) as processes:
        processes.cluster(server.url, nodes, "?max_job=100")
        return compare(processes.beanstalkd("-z", 100), processes.ports["n1"], seed, count)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("seed", 1), ("count", 100_000), ("nodes", 3)):
        parser.add_argument(f"--{name}", type=int, default=default)
    with tempfile.TemporaryDirectory() as directory:
        print("equal replies:", dict(run(directory, **vars(parser.parse_args()))))
