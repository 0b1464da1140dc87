"""The applications of `bad_disks.py`.  Each maps keys to texts, and a write appends to a text and returns it."""

from __future__ import annotations

import contextlib
import re
from unittest import mock

from raftplug_sqlite.engine import Engine

import raftplug
from raftplug._machine.machine_factory import for_node
from raftplug.classes import row_file

STEPS = 10**6


class Load:
    """The requests for one kind of state machine.  `value` takes the text from an answer; it is "" for a new key."""

    options = None
    setup = ()

    def value(self, answer):
        return answer or ""

    def state(self, read, keys):
        return {key: self.value(read(self.get(key))) for key in keys}


class Kv(Load):
    machine = "kv"

    def append(self, key, text):
        return {"op": "append", "key": key, "value": text}

    def get(self, key):
        return {"op": "get", "key": key}

    def state(self, read, keys):
        return dict.fromkeys(keys, "") | dict(read({"op": "texts", "prefix": "", "start": ""})["items"])


class Note(raftplug.Replicated):
    text = ""

    @raftplug.replicated
    def append(self, text):
        self.text += text
        return self.text

    def get(self):
        return self.text


class Keyed(Load):
    def __init__(self):
        self.options = {"cache_objects": 2}

    def machine(self):
        return for_node(raftplug.keyed(Note))

    def append(self, key, text):
        return {"key": key, "call": ["append", text]}

    def get(self, key):
        return {"key": key, "call": ["get"]}


def _execute(sql, *parameters):
    return {"op": "execute", "statements": [[sql, list(parameters)]], "steps": STEPS}


def _query(sql, *parameters):
    return {"op": "query", "sql": sql, "parameters": list(parameters), "steps": STEPS}


class Sql(Load):
    machine = "sqlite"
    setup = (_execute("CREATE TABLE notes (key TEXT UNIQUE, text TEXT)"),)

    def append(self, key, text):
        upsert = "INSERT INTO notes VALUES (?, ?) ON CONFLICT DO UPDATE SET text = text || excluded.text RETURNING text"
        return _execute(upsert, key, text)

    def get(self, key):
        return _query("SELECT text FROM notes WHERE key = ?", key)

    def value(self, answer):
        match answer:
            case [result]:
                return self.value(result)
            case {"rows": []}:
                return ""
            case {"rows": [[text]]}:
                return text
        return answer

    def state(self, read, keys):
        answer = read(_query("SELECT key, text FROM notes ORDER BY key"))  # It reads both the index and the table.
        return dict.fromkeys(keys, "") | dict(answer.get("rows", answer))


@contextlib.contextmanager
def small_caches(wal_pages: int):
    """Have SQLite treat a small database like a large one: pages leave its cache and its write-ahead log soon."""
    pragmas = ("PRAGMA cache_size=1", f"PRAGMA wal_autocheckpoint={wal_pages}")
    create = Engine.__init__
    control = Engine.control

    def create_small(engine, *arguments, **options):
        create(engine, *arguments, **options)
        for pragma in pragmas:
            engine.control(pragma)

    def control_small(engine, sql, *arguments):
        return control(engine, re.sub(r"cache_size=-\d+", "cache_size=1", sql), *arguments)

    with (
        mock.patch.object(row_file, "_PRAGMAS", row_file._PRAGMAS + ";".join(pragmas)),
        mock.patch.object(Engine, "__init__", create_small),
        mock.patch.object(Engine, "control", control_small),
    ):
        yield
