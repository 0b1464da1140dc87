"""Generates docs/reference/ from the code.  Needs raftplug and its plugin packages installed.

python docs/generate.py [--check]
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import textwrap
import tomllib
from collections import Counter, defaultdict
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
PUBLIC = tomllib.loads((DOCS / "public.toml").read_text())
Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


def paragraph(text: str) -> str:
    return textwrap.fill(" ".join(text.split()), 120, break_on_hyphens=False)


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ("---",) * len(head), *rows))


def amount(value: int, name: str) -> str:
    for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
        if name.endswith("bytes") and value % size == 0:
            return f"{value // size:,} {unit}"
    return f"{value:,}"


def definitions(body: list[ast.stmt]) -> dict[str, Definition]:
    return {each.name: each for each in body if isinstance(each, Definition)}


@cache
def parsed(module: str) -> list[ast.stmt]:
    """Sources are parsed, not imported, so that the pages do not depend on the core in use."""
    files = (source / (module.replace(".", "/") + end) for source in SOURCES for end in (".py", "/__init__.py"))
    return next((ast.parse(file.read_text()).body for file in files if file.exists()), [])


def defined(module: str) -> dict[str, Definition]:
    return definitions(parsed(module))


def home_of(module: str, name: str) -> str:
    """The module that defines a name, found by following the imports of `module`."""
    if (module, name) == ("raftplug", "Future"):  # Its imports lead to a type stub.
        return ".".join(next(SOURCES[0].rglob("future.py")).relative_to(SOURCES[0]).with_suffix("").parts)
    for statement in parsed(module):
        for each in statement.body if isinstance(statement, ast.If) else [statement]:
            if isinstance(each, ast.ImportFrom) and {name, "*"} & {alias.name for alias in each.names}:
                return module if each.module == module else home_of(each.module, name)
    return module


def members_of(module: str, node: ast.ClassDef) -> dict[str, Definition]:
    """The methods of a class, with those of its private bases and those made by `raftplug.facade`."""
    members = {}
    for base in reversed(node.bases):
        name = ast.unparse(base).partition("[")[0]
        home = home_of(module, name)
        if name in defined(home) and not (name in raftplug.__all__ and home == home_of("raftplug", name)):
            members |= members_of(home, defined(home)[name])
    members |= definitions(node.body)
    for statement in node.body:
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


def described(public: str, module: str, name: str, owners: dict[str, str]) -> Iterator[str]:
    """`owners` has the class under which the page has shown a method's text."""
    node = defined(module).get(name)
    if node is None:
        value = getattr(importlib.import_module(public), name)
        if getattr(value, "__qualname__", None) == name and str(value.__module__).startswith("raftplug"):
            raise click.ClickException(f"cannot find the definition of {public}.{name}")
        if text := dict(attributes(parsed(module))).get(name):
            yield f"### {public}.{name}\n\n{paragraph(text)}"
        return
    members = members_of(module, node) if isinstance(node, ast.ClassDef) else {}
    parts = {f"### {public}.{name}": node}
    # The methods of an Async class are those of the blocking class, awaited.
    if not name.startswith("Async") and public not in PUBLIC["without_members"]:
        shown = [key for key, each in members.items() if ast.get_docstring(each) or module.startswith("raftplug_")]
        private = PUBLIC["private_members"]["*"] + PUBLIC["private_members"].get(name, [])
        parts |= {f"#### {name}.{key}": members[key] for key in shown if key[0] != "_" and key not in private}
    sections, shared = [], defaultdict(list)
    for heading, each in parts.items():
        call = members.get("__init__") if isinstance(each, ast.ClassDef) else each
        texts = [call and signature(each.name, call), ast.get_docstring(each)]
        if name != "Settings":  # They have their own page.
            texts += [paragraph(f"{key}: {text}") for key, text in attributes(each.body) if key[0] != "_"]
        text = "\n\n".join(filter(None, texts))
        if each is node or owners.setdefault(text, f"{public}.{name}") == f"{public}.{name}":
            sections.append(f"{heading}\n\n```text\n{text}\n```")
        else:
            shared[owners[text]].append(f"`{heading.rpartition('.')[2]}`")
    yield sections[0]
    for owner, keys in shared.items():
        yield paragraph(f"As in [`{owner}`](#{owner.replace('.', '').lower()}): {', '.join(keys)}.")
    yield from sections[1:]


def asyncio_twin(public: str, module: str, name: str, twin: str) -> Iterator[str]:
    """Only what the class says beyond its blocking form."""
    blocking = "\n\n".join(described(public, home_of(public, twin), twin, {}))
    blocking += f" As `{twin}`, for asyncio. The asyncio form of `{twin}`."
    heading, _, body = next(described(public, module, name, {})).removesuffix("\n```").partition("\n\n```text\n")
    if own := [
        each
        for each in body.split("\n\n")
        if " ".join(each.replace("Async", "").split()) not in " ".join(blocking.split())
    ]:
        yield f"{heading}\n\n```text\n" + "\n\n".join(own) + "\n```"


def listing(page: str) -> Iterator[str]:
    """Describe the `__all__` of each module of a page.  A name that two of them export is described once."""
    seen, owners = set(), {}
    for public, summary in PUBLIC["pages"][page].items():
        names = importlib.import_module(public).__all__
        yield f"## {public}"
        yield paragraph(f"Provides {summary}: {', '.join(f'`{name}`' for name in names)}.")
        for name in names:
            home = home_of(public, name)
            is_hook = name.startswith("raftplug_") and public.startswith("raftplug_")
            if (home, name) not in seen and not is_hook:
                seen.add((home, name))
                if name.startswith("Async") and (twin := name.removeprefix("Async")) in names:
                    yield from asyncio_twin(public, home, name, twin)
                else:
                    yield from described(public, home, name, owners)


def index() -> Iterator[str]:
    yield "# Reference"
    yield table(
        ("page", "lists"),
        [
            ("[API](api.md)", "classes and functions for applications"),
            ("[Plugin packages API](packages.md)", "those of the plugin packages"),
            ("[Kit API](kit.md)", "those for plugin authors"),
            ("[Testing API](testing.md)", "those for tests"),
            ("[Commands](commands.md)", "every command and option, including those of the plugin packages"),
            ("[Settings](settings.md)", "timers and bounds that you can configure"),
            ("[Limits](limits.md)", "maximum sizes, counts and lifetimes"),
            ("[Errors](errors.md)", "the exception hierarchy"),
            ("[Problems](problems.md)", "the codes and remedies in `raftplug status`"),
            ("[Metrics](metrics.md)", "what raftplug-http exports to Prometheus"),
        ],
    )
    yield "## Public modules"
    yield paragraph("""The public API consists of the names in `__all__` of the modules below, and their documented
        members. Later releases keep these names and their arguments. **Every other module and name is private**, with
        or without a leading underscore, and may change in any release. Import paths that an earlier release documented
        keep working, some with a DeprecationWarning.""")
    rows = (
        (f"[`{module}`]({page}.md{'' if page == 'errors' else '#' + module.replace('.', '')})", summary)
        for page, modules in PUBLIC["pages"].items()
        for module, summary in modules.items()
    )
    yield table(("module", "provides"), rows)


def api() -> Iterator[str]:
    yield "# API"
    yield "See also the [other public modules](index.md#public-modules) and the [hooks](../plugins/hooks.md)."
    yield from listing("api")


def packages() -> Iterator[str]:
    yield "# Plugin packages API"
    yield "A class named `Async…` is the asyncio form of the class without that prefix."
    yield from listing("packages")


def kit() -> Iterator[str]:
    yield "# Kit API"
    yield from listing("kit")


def testing() -> Iterator[str]:
    yield "# Testing API"
    yield from listing("testing")


def problems() -> Iterator[str]:
    yield "# Problems"
    yield paragraph("""In `raftplug status --json`, `Client.status` and `Node.status`, a node's row has the texts of its
        problems under `problems`, and the `code`, `text` and `remedy` of each under `problem_details`. Match on codes:
        texts may change. A transport can add codes by returning a `raftplug.problems.Problem`.""")
    yield paragraph("""A problem disappears within 10 seconds after its cause ends. `snapshot_failed` and
        `digest_failed` last until the node restarts, as does `group_failed` unless a disk was full; `reload_failed`
        lasts until a reload succeeds, and `diverged` until the replica has copied a state.""")
    for code, (meaning, remedy) in CODES.items():
        yield f"## {code}"
        yield paragraph(f"{meaning} {remedy}")


def all_commands() -> Iterator[click.Context]:
    def below(command: click.Command, parent: click.Context) -> Iterator[click.Context]:
        yield (context := click.Context(command, parent, command.name))
        for each in getattr(command, "commands", {}).values():
            if not each.hidden:
                yield from below(each, context)

    root = click.Context(cli.main, info_name="raftplug", terminal_width=78, help_option_names=[])
    for name in cli.built_in_commands():
        yield from below(cli.main.get_command(root, name), root)
    for package in ("raftplug_kv", "raftplug_primitives", "raftplug_queue", "raftplug_sqlite"):
        for command in importlib.import_module(package).raftplug_commands():
            yield from below(command, root)


def commands() -> Iterator[str]:
    contexts = list(all_commands())
    counts = Counter(each.get_help_record(context) for context in contexts for each in context.command.params)
    # Of the descriptions that an option has, the most frequent one.
    usual = {
        record[0].split()[0].rstrip(","): record
        for record, count in counts.most_common()[::-1]
        if record and record[0].startswith("-") and count >= 4
    }
    names = {record: name for name, record in sorted(usual.items())}
    formatter = contexts[0].make_formatter()
    formatter.write_dl(list(names))
    yield "# Commands"
    yield "Exit codes, unless a command says otherwise: 0 success, 1 failure, 2 invalid usage, 130 Ctrl-C."
    yield "## Common options"
    yield "Every command has `--help`, and lists which of these it takes."
    yield f"```text\n{formatter.getvalue()}```"
    for context in contexts:
        command, path = copy(context.command), context.command_path
        common = {each: names[record] for each in command.params if (record := each.get_help_record(context)) in names}
        command.params = [each for each in command.params if each not in common]
        yield f"{'#' * len(path.split())} {path}\n\n```text\n{command.get_help(context)}\n```"
        if common:
            yield paragraph(f"[Common options](#common-options): {', '.join(f'`{name}`' for name in common.values())}.")


def settings() -> Iterator[str]:
    yield "# Settings"
    yield paragraph("""`raftplug node` reads settings from the table `[raftplug]` of the TOML file given by `--config`,
        and from the environment, which takes precedence. Both accept units, such as `"500ms"`, `"10s"` and `"4MB"`.
        In Python, pass `settings=Settings(…)` or `Settings.load(file)`. Use the same values on every node, except
        `lead_reluctance`. `lease_ms`, `accept_changed_outcomes` and `strict_outcomes` affect safety.""")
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
        if name in raftplug.errors.__all__:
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
    for page in (index, api, packages, kit, testing, commands, settings, limits, errors, problems, metrics):
        file = DOCS / "reference" / f"{page.__name__}.md"
        title, *rest = page()
        text = "\n\n".join([title, "<!-- Generated by docs/generate.py; do not edit. -->", *rest]) + "\n"
        if not check:
            file.write_text(text)
        elif re.findall(r"\w+", file.read_text()) != re.findall(r"\w+", text):  # Layout varies with click's version.
            raise click.ClickException(f"docs/reference/{file.name} is stale: run `python docs/generate.py`")


if __name__ == "__main__":
    main()
