"""Generates docs/reference/ from the code.  Needs raftplug and its three plugin packages installed.

python docs/generate.py [--check]
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path

import click
from raftplug_http import metrics as exported

import raftplug
from raftplug import Settings, cli, constants

DOCS = Path(__file__).resolve().parent
SOURCE = DOCS.parent / "src" / "raftplug"
OTHER_API = {
    "raftplug.client.pipeline": "client.pipeline",
    "raftplug.leases": "leases",
    "raftplug.facade": "facade",
    "raftplug.kit.keepalive": "kit.keepalive",
    "raftplug.reading": "reading",
    "raftplug.urls": "urls",
    "raftplug.testing": "testing.nodes",
}
"""Further public modules, and where their classes and functions are defined."""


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
    return ast.parse((SOURCE / f"{module.replace('.', '/')}.py").read_text()).body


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
    node = definitions(parsed(module))[name]
    members = definitions(node.body) if isinstance(node, ast.ClassDef) else {}
    yield f"<!-- ::: raftplug.{module}.{name} -->"
    parts = {f"## {public}.{name}": node}
    parts |= {f"### {name}.{key}": each for key, each in members.items() if key[0] != "_" and ast.get_docstring(each)}
    for heading, each in parts.items():
        call = members.get("__init__") if isinstance(each, ast.ClassDef) else each
        texts = [call and signature(each.name, call), ast.get_docstring(each)]
        texts += [paragraph(f"{key}: {text}") for key, text in attributes(each.body) if key[0] != "_"]
        yield f"{heading}\n\n```text\n" + "\n\n".join(filter(None, texts)) + "\n```"
    yield "<!-- end -->"


def api() -> Iterator[str]:
    homes = {**raftplug._HOMES, "Future": "core.future"}
    others = {
        public: [name for name in definitions(parsed(module)) if name[0] != "_"] for public, module in OTHER_API.items()
    }
    yield "# API"
    yield "See also [hooks](../plugins/hooks.md), [settings](settings.md) and [errors](errors.md)."
    for public, names in {"raftplug": homes, **others}.items():
        yield paragraph(f"Import from `{public}`: {', '.join(f'`{name}`' for name in names)}.")
    for name in dict.fromkeys(["Client", "Node", "StateMachine", *homes]):
        if name != "hookimpl":
            yield from described("raftplug", homes[name], name)
    for public, names in others.items():
        for name in names:
            yield from described(public, OTHER_API[public], name)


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
    for package in ("raftplug_kv", "raftplug_primitives"):
        for command in importlib.import_module(package).raftplug_commands():
            yield from helps(command, root, 2)


def settings() -> Iterator[str]:
    yield "# Settings"
    yield paragraph("""`raftplug node` reads settings from the table `[raftplug]` of the TOML file given by `--config`,
        and from the environment, which takes precedence. Both accept units, such as `"500ms"`, `"10s"` and `"4MB"`.
        In Python, pass `settings=Settings(…)` or `Settings.load(file)`. Use the same values on every node, except
        `lead_reluctance`. Only `lease_ms` affects safety.""")
    yield "See [Operations](../operations.md#timeouts-and-lock-ttls) for how to choose timeouts."
    texts = dict(attributes(definitions(parsed("settings"))["Settings"].body))
    for name, value in asdict(Settings()).items():
        yield f"## {name}\n\nDefault: {amount(value, name)}. Variable: `RAFTPLUG_{name.upper()}`."
        yield paragraph(texts[name])


def limits() -> Iterator[str]:
    hour_us = 3_600 * 10**6
    yield "# Limits"
    yield "[Plain data](../plugins/machines.md#rules) and the plugin packages have further limits on their own pages."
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
    bounds = {name: value for name, value in asdict(Settings()).items() if name.startswith("max_")}
    yield table(
        ("setting", "default"),
        ((f"[`{name}`](settings.md#{name})", amount(value, name)) for name, value in bounds.items()),
    )


def errors() -> Iterator[str]:
    yield "# Errors"
    yield "All are in `raftplug.errors`. See [Embedding](../embedding.md#errors-and-retries) for when to retry."
    for name in definitions(parsed("errors")):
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
    rows = [(name, "gauge", text) for name, text in exported._GAUGES.items()]
    rows += [(f"{name}_seconds", "histogram", text) for name, text in exported._DURATIONS.items()]
    for name, label in {**dict.fromkeys(exported._TRAFFIC, "peer"), "refused_frames": "reason"}.items():
        rows.append((f"{name}_total", "counter", f"{name.replace('_', ' ').capitalize()}, by `{label}`."))
    yield table(("metric", "type", "meaning"), ((f"`raftplug_{name}`", *rest) for name, *rest in rows))


@click.command()
@click.option("--check", is_flag=True, help="Write nothing, and fail if a page is stale.")
def main(check: bool) -> None:
    """Generate the reference pages."""
    for page in (api, commands, settings, limits, errors, metrics):
        file = DOCS / "reference" / f"{page.__name__}.md"
        title, *rest = page()
        text = "\n\n".join([title, "<!-- Generated by docs/generate.py; do not edit. -->", *rest]) + "\n"
        if not check:
            file.write_text(text)
        elif re.findall(r"\w+", file.read_text()) != re.findall(r"\w+", text):  # Layout varies with click's version.
            raise click.ClickException(f"docs/reference/{file.name} is stale: run `python docs/generate.py`")


if __name__ == "__main__":
    main()
