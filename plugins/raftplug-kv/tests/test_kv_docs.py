"""Runs the examples of docs/kv.md and of its details in order on one store, and compares their output with the text."""

from __future__ import annotations

import contextlib
import io
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from raftplug_kv import Machine

from raftplug.cli import main
from raftplug.testing import ThreeNodes

DOCS = Path(__file__).parents[3] / "docs"
TEXT = (DOCS / "kv.md").read_text() + (DOCS / "details/kv/kv.inc").read_text()


def examples() -> Iterator[tuple[str, str]]:
    """Yield each command or Python snippet with its expected output."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)
    for (language, text), (_, following) in zip(blocks, [*blocks[1:], ("", "$ ")], strict=True):
        if language == "python":
            yield text, "" if following.startswith("$ ") or "print(" not in text else following
        elif text.startswith("$ "):
            for command in text[2:].split("\n$ "):
                line, _, output = command.replace("\\\n", "").partition("\n")
                yield line, output if output.endswith("\n") or not output else output + "\n"


def test_every_example_in_the_kv_docs_prints_its_documented_output(monkeypatch: pytest.MonkeyPatch) -> None:
    names: dict[str, Any] = {}
    with ThreeNodes(Machine) as three:
        monkeypatch.setenv("RAFTPLUG_REDIS", three.url)
        for example, expected in examples():
            if example.startswith("raftplug "):
                printed = CliRunner().invoke(main, shlex.split(example)[1:]).output
            else:
                with contextlib.redirect_stdout(io.StringIO()) as output:
                    exec(example.replace("redis://127.0.0.1:7379", three.url), names)  # noqa: S102
                printed = output.getvalue()
            assert printed == expected, example
        names["client"].close()
