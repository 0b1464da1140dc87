"""Generates docs/reference/ from the code.  Needs raftplug and its plugin packages installed.

python docs/generate.py [--check]
"""

from __future__ import annotations

import ast
import importlib
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterable, Iterator
from copy import copy
from dataclasses import asdict
from functools import cache
from itertools import pairwise
from pathlib import Path

import click
from raftplug_http import metrics as exported

import raftplug
from raftplug import Settings, cli, constants
from raftplug.problems import CODES

DOCS = Path(__file__).resolve().parent
SOURCES = [DOCS.parent / "src", *sorted(DOCS.parent.glob("plugins/*/src"))]
OTHER_API = (
    "client.pipeline",
    "leases",
    "facade",
    "logged",
    "heaps",
    "outcomes",
    "problems",
    "reading",
    "urls",
    "testing",
)
"""Further public modules of raftplug."""


def paragraph(text: str) -> str:
    return textwrap.fill(" ".join(text.split()), 120, break_on_hyphens=False)


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ("---",) * len(head), *rows))


def amount(value: int, name: str) -> str:
    for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
        if name.endswith("bytes") and value % size == 0:
            return f"{value // size:,} {unit}"
    return f"{value:,}"


def definitions(body: list[ast.stmt]) -> dict[str, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef]:
    kinds = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    return {each.name: each for each in body if isinstance(each, kinds)}


def parsed(module: str) -> list[ast.stmt]:
    """Sources are parsed, not imported, so that the pages do not depend on the core in use."""
    files = (source / (module.replace(".", "/") + end) for source in SOURCES for end in (".py", "/__init__.py"))
    return ast.parse(next(file for file in files if file.exists()).read_text()).body


def exports(public: str) -> dict[str, str]:
    """The public classes and functions of a module, without hooks, and the module that defines each."""
    module = importlib.import_module(public)
    names = getattr(module, "__all__", None) or defined(public)
    found = {name: getattr(module, name) for name in names if not name.startswith(("_", "raftplug_"))}
    homes = {name: getattr(each, "__module__", "") for name, each in found.items()}
    return {name: home for name, home in homes.items() if home.startswith("raftplug") and name in defined(home)}


@cache
def defined(module: str) -> dict[str, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef]:
    return definitions(parsed(module))


def members_of(module: str, name: str) -> dict[str, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef]:
    """The methods of a class, with those inherited within a plugin package and those made by `raftplug.facade`."""
    classes = [(module, name)]
    if module.startswith("raftplug_"):
        bases = getattr(importlib.import_module(module), name).__mro__[::-1]
        classes = [(each.__module__, each.__name__) for each in bases if each.__module__.startswith("raftplug_")]
    members = {}
    for home, kind in classes:
        body = defined(home)[kind].body
        members |= definitions(body)
        for statement in body:
            match statement:
                case ast.Assign([ast.Name(key)], ast.Call(ast.Name("sync" | "coroutine" as form), [steps])):
                    if method := copy(members.get(ast.unparse(steps).rpartition(".")[2])):
                        method.name = key if form == "sync" else f"async {key}"
                        method.returns = getattr(method.returns, "slice", None)  # The T of Steps[T].
                        members[key] = method
    return members


def attributes(body: list[ast.stmt]) -> Iterator[tuple[str, str]]:
    """Name and docstring of each documented attribute."""
    for pair in pairwise(body):
        match pair:
            case (
                ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]),
                ast.Expr(ast.Constant(str(text))),
            ):
                yield name, text


def signature(name: str, function: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    arguments = re.sub(r"^(self|cls)(, )?", "", ast.unparse(function.args))
    is_property = any(ast.unparse(each) == "property" for each in function.decorator_list)
    text = name if is_property else f"{name}({arguments})"
    if function.returns and function.name != "__init__":
        text += f"{':' if is_property else ' ->'} {ast.unparse(function.returns)}"
    text = re.sub(r"(?<!,) ", "\0", text)  # Lines break only after commas.
    return textwrap.fill(text, 120, subsequent_indent="    ").replace("\0", " ")


def described(public: str, module: str, name: str) -> Iterator[str]:
    node = defined(module)[name]
    members = members_of(module, name) if isinstance(node, ast.ClassDef) else {}
    yield f"<!-- ::: {module}.{name} -->"
    parts = {f"## {public}.{name}": node}
    if not name.startswith("Async"):  # Its methods are those of the blocking class, awaited.
        shown = [key for key, each in members.items() if ast.get_docstring(each) or module.startswith("raftplug_")]
        parts |= {f"### {name}.{key}": members[key] for key in shown if key[0] != "_"}
    for heading, each in parts.items():
        call = members.get("__init__") if isinstance(each, ast.ClassDef) else each
        texts = [call and signature(each.name, call), ast.get_docstring(each)]
        texts += [paragraph(f"{key}: {text}") for key, text in attributes(each.body) if key[0] != "_"]
        yield f"{heading}\n\n```text\n" + "\n\n".join(filter(None, texts)) + "\n```"
    yield "<!-- end -->"


def listing(modules: dict[str, dict[str, str]]) -> Iterator[str]:
    for public, homes in modules.items():
        yield paragraph(f"Import from `{public}`: {', '.join(f'`{name}`' for name in homes)}.")
    for public, homes in modules.items():
        for name, home in homes.items():
            if name not in ("hookimpl", "Consistency"):
                yield from described(public, home, name)


def api() -> Iterator[str]:
    homes = {**dict.fromkeys(["Client", "Node", "StateMachine"]), **raftplug._HOMES, "Future": "core.future"}
    others = {f"raftplug.{name}": exports(f"raftplug.{name}") for name in OTHER_API}
    yield "# API"
    yield paragraph("""See also the [plugin packages](packages.md), the [kit](kit.md), [hooks](../plugins/hooks.md),
        [settings](settings.md) and [errors](errors.md).""")
    yield from listing({"raftplug": {name: f"raftplug.{home}" for name, home in homes.items()}, **others})


def packages() -> Iterator[str]:
    names = [file.parent.name for source in SOURCES[1:] for file in source.glob("*/__init__.py")]
    yield "# Plugin packages API"
    yield "A class named `Async…` is the asyncio form of the class without that prefix."
    yield from listing({name: exports(name) for name in names})


def kit() -> Iterator[str]:
    found = pkgutil.iter_modules([str(SOURCES[0] / "raftplug" / "kit")], "raftplug.kit.")
    yield "# Kit API"
    yield from listing({each.name: exports(each.name) for each in found})


def problems() -> Iterator[str]:
    yield "# Problems"
    yield paragraph("""In `raftplug status --json`, `Client.status` and `Node.status`, a node's row has the texts of its
        problems under `problems`, and the `code`, `text` and `remedy` of each under `problem_details`. Match on codes:
        texts may change. A transport can add codes by returning a `raftplug.problems.Problem`.""")
    yield paragraph("""A problem disappears within 10 seconds after its cause ends. `snapshot_failed` and
        `digest_failed` last until the node restarts, and `diverged` until the member is removed or its digest matches
        again.""")
    for code, (meaning, remedy) in CODES.items():
        yield f"## {code}"
        yield paragraph(f"{meaning} {remedy}")


def commands() -> Iterator[str]:
    def helps(command: click.Command, parent: click.Context, level: int) -> Iterator[str]:
        context = click.Context(command, parent, command.name)
        yield f"{'#' * level} {context.command_path}\n\n```text\n{command.get_help(context)}\n```"
        for each in getattr(command, "commands", {}).values():
            if not each.hidden:
                yield from helps(each, context, level + 1)

    yield "# Commands"
    yield "Exit codes, unless a command says otherwise: 0 success, 1 failure, 2 invalid usage, 130 Ctrl-C."
    root = click.Context(cli.main, info_name="raftplug", terminal_width=78)
    for name in cli.built_in_commands():
        yield from helps(cli.main.get_command(root, name), root, 2)
    for package in ("raftplug_kv", "raftplug_primitives", "raftplug_queue", "raftplug_sqlite"):
        for command in importlib.import_module(package).raftplug_commands():
            yield from helps(command, root, 2)


def settings() -> Iterator[str]:
    yield "# Settings"
    yield paragraph("""`raftplug node` reads settings from the table `[raftplug]` of the TOML file given by `--config`,
        and from the environment, which takes precedence. Both accept units, such as `"500ms"`, `"10s"` and `"4MB"`.
        In Python, pass `settings=Settings(…)` or `Settings.load(file)`. Use the same values on every node, except
        `lead_reluctance`. Only `lease_ms` affects safety.""")
    yield "See [Operations](../operations.md#timeouts-and-lock-ttls) for how to choose timeouts."
    texts = dict(attributes(defined("raftplug.settings")["Settings"].body))
    for name, value in asdict(Settings()).items():
        yield f"## {name}\n\nDefault: {amount(value, name)}. Variable: `RAFTPLUG_{name.upper()}`."
        yield paragraph(texts[name])


def limits() -> Iterator[str]:
    hour_us = 3_600 * 10**6
    yield "# Limits"
    yield "## Fixed"
    yield table(
        ("limit", "value", "beyond it"),
        [
            ("message", amount(constants.LARGEST_MESSAGE, "bytes"), "not delivered"),
            ("result or answer", amount(constants.LARGEST_RESULT, "bytes"), "`TooLarge`"),
            ("writes, and reads, in flight per process and group", f"{constants.WINDOW:,}", "they queue"),
            ("idle time of an anonymous session", f"{constants.SESSION_TIMEOUT_US // hour_us} h", "it expires"),
            ("idle time of a named session", f"{constants.NAMED_SESSION_TIMEOUT_US // hour_us} h", "it expires"),
            ("results kept per session", f"{constants.MAX_RESULTS:,}", "transitions are refused"),
            ("size of those results", amount(constants.MAX_RESULT_BYTES, "bytes"), "a retry gets `OutcomeUnknown`"),
        ],
    )
    yield "## Configurable"
    bounds = {name: value for name, value in asdict(Settings()).items() if re.search("^max_|_bytes$", name)}
    yield table(
        ("setting", "default"),
        ((f"[`{name}`](settings.md#{name})", amount(value, name)) for name, value in bounds.items()),
    )
    yield (DOCS / "limits.inc").read_text().strip()  # The limits that are rules, not single constants.


def errors() -> Iterator[str]:
    yield "# Errors"
    yield "All are in `raftplug.errors`. See [Embedding](../embedding.md#errors-and-retries) for when to retry."
    for name in defined("raftplug.errors"):
        kind = getattr(raftplug.errors, name)
        if name[0] != "_" and inspect.isclass(kind):
            base = next(each.__name__ for each in kind.__mro__[1:] if each.__name__[0] != "_")
            text, _, fields = inspect.getdoc(kind).partition("Attributes:\n")
            yield f"{'##' if base in ('Exception', 'RaftplugError') else '###'} {name}"
            yield paragraph(f"Subclass of `{base}`. {text}")
            if fields:
                yield re.sub(r"(?m)^    (\w+):", r"- `\1`:", fields)


def metrics() -> Iterator[str]:
    yield "# Metrics"
    yield paragraph("""[raftplug-http](../http.md) serves these at `/metrics`, with the labels `group` and `node`,
        beside Prometheus's standard `process_*` metrics. `raftplug status --json` and `Node.status` have the durations
        and the traffic under `metrics`.""")
    rows = [(name, exported.type_of(name), text) for name, text in exported.METRICS.items()]
    yield table(("metric", "type", "meaning"), ((f"`raftplug_{name}`", *rest) for name, *rest in rows))


@click.command()
@click.option("--check", is_flag=True, help="Write nothing, and fail if a page is stale.")
def main(check: bool) -> None:
    """Generate the reference pages."""
    for page in (api, packages, kit, commands, settings, limits, errors, problems, metrics):
        file = DOCS / "reference" / f"{page.__name__}.md"
        title, *rest = page()
        text = "\n\n".join([title, "<!-- Generated by docs/generate.py; do not edit. -->", *rest]) + "\n"
        if not check:
            file.write_text(text)
        elif re.findall(r"\w+", file.read_text()) != re.findall(r"\w+", text):  # Layout varies with click's version.
            raise click.ClickException(f"docs/reference/{file.name} is stale: run `python docs/generate.py`")


if __name__ == "__main__":
    main()
