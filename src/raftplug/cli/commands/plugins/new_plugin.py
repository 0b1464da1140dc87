"""Generates a starter package for a new plugin, which already works and passes its conformance checks.

The templates use placeholders.  For the package raftplug-counter, PACKAGE is raftplug-counter, MODULE is
raftplug_counter, PART is counter, and CLASS is Counter.
"""

from __future__ import annotations

import re
from keyword import iskeyword
from pathlib import Path
from typing import Final

from raftplug.errors import InvalidArgument

_NAME: Final = re.compile(r"raftplug(-[a-z][a-z0-9]*)+")

_PROJECT: Final = """\
[build-system]
requires = ["setuptools>=77"]
build-backend = "setuptools.build_meta"

[project]
name = "PACKAGE"
version = "0.1.0"
readme = "README.md"
dependencies = ["raftplug"]

[project.optional-dependencies]
test = ["pytest>=8"]

[project.entry-points.raftplug]
PART = "MODULE"

[tool.setuptools]
py-modules = ["MODULE"]

[tool.pytest.ini_options]
pythonpath = ["."]
"""

_README: Final = """\
# PACKAGE

A raftplug plugin.

```
pip install -e '.[test]'
pytest
raftplug plugins check PACKAGECHECK
RUN
```
"""

_CLASS: Final = '''\
import raftplug


class CLASS(raftplug.Replicated):
    """Named counters.  Call it through raftplug.proxy(CLASS, client), or: raftplug propose '["add", "a", 1]'."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    @raftplug.replicated
    def add(self, name: str, number: int = 1) -> int:
        self.counts[name] = self.counts.get(name, 0) + number
        if self.counts[name] < 0:
            raise ValueError("a count cannot be negative")  # Raising rolls the change back.
        return self.counts[name]

    def count(self, name: str) -> int:
        return self.counts.get(name, 0)

    @staticmethod
    def __raftplug_load__(number: int) -> object:
        # The transition that `raftplug bench --machine PART` proposes, for number = 0, 1, 2, ...
        return ["add", f"name-{number % 1000}", 1]


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, type[CLASS]]:
    return {"PART": CLASS}
'''

_MACHINE: Final = '''\
class CLASS(StateMachine):
    """Adds numbers.  A transition looks like {"add": 1}.  A query returns the sum."""

    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: object) -> object:
        match transition:
            case {"add": int(number), **others} if not others and abs(number) < 1 << 32:
                self.value += number  # Validate first: a refused transition must not change the state.
                return self.value
        raise ValueError('expected a transition like {"add": 1}')

    def query(self, request: object) -> int:
        return self.value

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        return Snapshot(last_included_index, last_included_term, self.value)

    def set_snapshot(self, snapshot: Snapshot) -> None:
        self.value = snapshot.data

    @staticmethod
    def __raftplug_load__(number: int) -> object:
        # The transition that `raftplug bench --machine PART` proposes, for number = 0, 1, 2, ...
        return {"add": 1}

    def example_transition(self, random: Random) -> object:  # Test input for `raftplug plugins check`.
        return {"add": random.randrange(10)}

    def example_query(self, random: Random) -> object:
        return None


@hookimpl
def raftplug_state_machines() -> dict[str, type[CLASS]]:
    return {"PART": CLASS}
'''

_BATCH: Final = """\
            case {"batch": list(transitions)}:
                return batching.apply_each(self.apply_transition, transitions)
"""

_SERVICE: Final = '''\
from asyncio import StreamReader, StreamWriter

from raftplug import Node, hookimpl
from raftplug.errors import RaftplugError
from raftplug.kit import batching
from raftplug.kit.listener import Connection, Listener, Right


async def serve(node: Node, group: str, url: str) -> None:
    """A line protocol: `auth TOKEN`, a number to add, or `get`.  The URL's options turn on TLS and tokens."""
    listener = Listener(url)
    reads = batching.reads(node, group)
    writes = batching.writes(node, group, lambda transitions: {"batch": transitions})

    async def execute(line: bytes) -> object:
        try:
            return await (reads.ask(None) if line == b"get" else writes.ask({"add": int(line)}))
        except ValueError:
            return "error: expected a number, get or auth TOKEN"
        except RaftplugError as error:
            return f"error: {type(error).__name__}"

    async def talk(reader: StreamReader, writer: StreamWriter, connection: Connection) -> None:
        token = b""
        while True:
            line = (await reader.readuntil()).strip()
            if line.startswith(b"auth "):
                token = line.removeprefix(b"auth ")
                answer = "ok" if listener.tokens.right(token) else "error: invalid token"
            elif listener.tokens.right(token) < (Right.READ if line == b"get" else Right.WRITE):
                answer = "error: permission denied"
            else:
                with connection.busy():  # An idle connection may be dropped to make room for a new one.
                    answer = str(await execute(line))
            writer.write(f"{answer}\\n".encode())
            await writer.drain()

    await listener.serve(talk)


# An invalid URL, token file or certificate stops the node before it starts.
serve.check = Listener  # type: ignore[attr-defined]


@hookimpl
def raftplug_services() -> dict[str, object]:
    return {"PART": serve}
'''

_TRANSPORT: Final = '''\
import contextlib
import json
import time
from pathlib import Path
from typing import Any

from raftplug import Cluster, hookimpl, urls


class CLASS(Cluster):
    """Sends each message as a file in a directory that all processes can write to.  URL: PART:///srv/raftplug"""

    def __init__(self, url: str, *, own_id: int | str, cluster: bytes, prefix: str, **options: object) -> None:
        self.root = Path(urls.parse(url, options=()).path) / prefix
        self.own_id, self.cluster, self.sent = own_id, cluster, 0
        self.record: Path | None = None
        self.inbox = self.inbox_of(own_id)
        self.inbox.mkdir(parents=True, exist_ok=True)
        (self.root / "directory").mkdir(exist_ok=True)

    def inbox_of(self, id: int | str) -> Path:  # Client ids start with "~", and need no cluster prefix.
        return self.root / (str(id) if str(id).startswith("~") else f"{self.cluster.hex()}-{id!r}")

    def send_message(self, to_id: int | str, message: bytes) -> None:
        self.sent += 1
        with contextlib.suppress(OSError):  # If the recipient has no inbox, drop the message.
            self.write(self.inbox_of(to_id) / f"{time.time_ns():020}-{self.own_id!r}-{self.sent:020}", message)

    def receive_messages(self) -> list[bytes]:
        messages = []
        for path in sorted(self.inbox.glob("*.whole")):
            messages.append(path.read_bytes())
            path.unlink()
        return messages

    def announce(self, record: dict[str, Any]) -> None:
        self.record = self.root / "directory" / f"{record['cluster']}-{record['id']!r}"
        self.write(self.record, json.dumps(record).encode())

    def directory(self) -> list[dict[str, Any]]:
        records = []
        for path in (self.root / "directory").glob("*.whole"):
            with contextlib.suppress(OSError):  # Its owner may have just removed the record.
                records.append(json.loads(path.read_bytes()))
        return records

    def set_cluster(self, cluster: bytes) -> None:
        self.cluster = cluster

    def close(self) -> None:
        if self.record is not None:
            self.record.with_name(self.record.name + ".whole").unlink(missing_ok=True)

    def write(self, path: Path, data: bytes) -> None:  # Atomic: readers never see a partial file.
        part = path.with_name(path.name + ".part")
        part.write_bytes(data)
        part.replace(path.with_name(path.name + ".whole"))


@hookimpl
def raftplug_clusters() -> dict[str, type[CLASS]]:
    return {"PART": CLASS}
'''

_TEST: Final = """\
import pytest
from raftplug.testing.kits import Check, KIT

from MODULE import NAMES


@pytest.mark.parametrize("check", KIT.checks(ARGUMENTS), ids=str)
def test_KIT_passes_conformance_check(check: Check) -> None:
    check()
"""

_TRANSPORT_TEST: Final = """\
from pathlib import Path

from raftplug import urls
from raftplug.plugins import Plugins
from raftplug.testing.kits import transport

import MODULE


def test_transport_passes_conformance_checks(tmp_path: Path) -> None:
    plugins = Plugins()
    plugins.register(MODULE)
    for check in transport.checks(urls.build("PART", path=str(tmp_path)), plugins):
        check()
"""

_NODE: Final = (
    "raftplug node --id n1 --peers n1 --redis redis://localhost:6379 --machine PART --data-dir n1 --bootstrap"
)
_IMPORTS: Final = "from random import Random\n\nfrom raftplug import Snapshot, StateMachine, hookimpl\n\n\n"

# For each kind: the module, its test, extra arguments for `raftplug plugins check`, and the command that runs a node.
_KINDS: Final = {
    "machine": (
        _CLASS,
        _TEST.replace("NAMES", "CLASS").replace("KIT", "machine").replace("ARGUMENTS", "CLASS"),
        "",
        _NODE,
    ),
    "transport": (
        _TRANSPORT,
        _TRANSPORT_TEST,
        " --url PART:///tmp/PART",
        _NODE.replace("--redis redis://localhost:6379", "--url PART:///tmp/PART").replace(
            "machine PART", "machine NAME"
        ),
    ),
    "service": (
        _IMPORTS.rstrip()
        + "\nfrom raftplug.kit import batching\n\n"
        + "from MODULE_service import raftplug_services as raftplug_services\n"
        + "from MODULE_service import serve as serve\n\n\n"
        + _MACHINE.replace("        raise", _BATCH + "        raise"),
        _TEST.replace("NAMES", "CLASS, serve")
        .replace("KIT", "service")
        .replace("ARGUMENTS", 'serve, CLASS, "PART://127.0.0.1:0"'),
        "",
        f"{_NODE} --serve PART://127.0.0.1:7000\n"
        "# With TLS and tokens: --serve 'PART://127.0.0.1:7000?certificate=n1.pem&key=n1.key&tokens=tokens'",
    ),
}
KINDS: Final = tuple(_KINDS)
"""The kinds of plugin for which there is a template."""


def write(directory: Path, kind: str) -> None:
    """Write a new package.

    Args:
        directory: the directory to create; its name is the package name.
        kind: one of KINDS.

    Raises:
        InvalidArgument: the name is not a valid plugin name, or the directory exists.
        OSError: the files cannot be written.
    """
    package = directory.name
    if not _NAME.fullmatch(package):
        raise InvalidArgument(
            f"invalid plugin name {package!r}: it must start with 'raftplug-', as in raftplug-counter, and have only "
            "lowercase letters, digits and dashes, with a letter after each dash"
        )
    module, words = package.replace("-", "_"), package.split("-")[1:]
    names = {
        "PACKAGE": package,
        "MODULE": module,
        "PART": "-".join(words),
        "CLASS": "".join(map(str.capitalize, words)),
    }
    source, test, more, run = _KINDS[kind]
    if iskeyword(names["CLASS"]) or re.search(rf"import .*\b{names['CLASS']}\b", source + test):
        names["CLASS"] += "Plugin"  # For example, raftplug-random's class would shadow the import of Random.
    files = {
        "pyproject.toml": _PROJECT,
        "README.md": _README.replace("CHECK", more).replace("RUN", run),
        f"{module}.py": source,
        f"test_{module}.py": test,
    }
    if kind == "service":
        files[f"{module}_service.py"] = _SERVICE
        files["pyproject.toml"] = _PROJECT.replace('["MODULE"]', '["MODULE", "MODULE_service"]')
    try:
        directory.mkdir()
    except FileExistsError:
        raise InvalidArgument(f"{directory} already exists: choose another name, or remove it") from None
    for name, text in files.items():
        text = re.sub("|".join(names), lambda found: names[found[0]], text)
        (directory / name).write_text(text, encoding="utf-8")
