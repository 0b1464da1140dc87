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
from raftplug import Settings, cli
from raftplug._base import constants
from raftplug.problems import CODES

DOCS = Path(__file__).resolve().parent
SOURCES = [DOCS.parent / "src", *sorted(DOCS.parent.glob("plugins/*/src"))]
PUBLIC = tomllib.loads((DOCS / "public.toml").read_text())
Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
CONVENTIONS = "See the [conventions](index.md#conventions) for asyncio and for common arguments."
# Descriptions that say no more than those conventions.
USUAL_ARGUMENT = re.compile(
    r"(?m)\n    (timeout: (the longest wait, in )?seconds; None (waits without|means no) limit"
    r"|group: the group's name(; by default the node's first group)?|node: a running node"
    r"|client: a client of the group|(transition|query): plain data)\.$(?!\n     )"
)
USUAL_TWIN = re.compile(
    r"(As )?`\w+`(,? for asyncio|, but returns a future|; the future gets the \w+)\.|The asyncio form of `\w+`\."
)
CONNECTION = ("--redis", "--prefix", "--cluster", "--key-file", "--config")


def paragraph(text: str) -> str:
    return textwrap.fill(" ".join(text.split()), 120, break_on_hyphens=False, break_long_words=False)


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ("---",) * len(head), *rows))


def amount(value: int, name: str) -> str:
    for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
        if name.endswith("bytes") and value % size == 0:
            return f"{value // size:,} {unit}"
    return f"{value:,}"


def names_of(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def is_decorated(node: Definition, ending: str) -> bool:
    return any(ast.unparse(each).endswith(ending) for each in node.decorator_list)


def definitions(body: list[ast.stmt]) -> dict[str, Definition]:
    found = (each for each in body if isinstance(each, Definition))
    return {each.name: each for each in found if not is_decorated(each, ".setter")}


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


@cache
def places() -> dict[tuple[str, str], tuple[str, str]]:
    """For each public definition, by its module and name: the page and the public module that describe it."""
    found = {}
    for page, modules in PUBLIC["pages"].items():
        for public in modules:
            for name in importlib.import_module(public).__all__:
                found.setdefault((home_of(public, name), name), (page, public))
    return found


def link(module: str, name: str) -> str:
    page, public = places()[module, name]
    anchor = name if page == "errors" else public.replace(".", "") + name
    return f"[`{name}`]({page}.md#{anchor.lower()})"


def bases_of(module: str, name: str) -> list[tuple[str, str]]:
    """The module and name of each direct base class that raftplug defines, except those for deprecated uses."""
    names = [ast.unparse(base).partition("[")[0] for base in getattr(defined(module).get(name), "bases", ())]
    bases = ((home_of(module, each), each) for each in names)
    return [(home, each) for home, each in bases if each in defined(home) and not home.endswith("._compat")]


def public_bases(module: str, name: str) -> Iterator[tuple[str, str]]:
    for base in bases_of(module, name):
        yield from [base] if base in places() else public_bases(*base)


def assignments(body: list[ast.stmt]) -> Iterator[tuple[ast.expr, ast.expr]]:
    for statement in body:
        for target in statement.targets if isinstance(statement, ast.Assign) else ():
            yield from zip(*(getattr(each, "elts", [each]) for each in (target, statement.value)), strict=False)


@cache
def members_of(module: str, name: str) -> dict[str, Definition]:
    """The methods of a class, with those of its bases and those made by `raftplug.facade`."""
    members, body = {}, defined(module)[name].body
    for base in reversed(bases_of(module, name)):
        members |= members_of(*base)
    members |= definitions(body)
    for target, value in assignments(body):
        is_guarded = isinstance(value, ast.Call) and ast.unparse(value.func) == "guarded"
        match target, value.args[0] if is_guarded else value:
            case ast.Name(key), ast.Call(ast.Name("sync" | "coroutine" as form), [steps]):
                if method := members.get(ast.unparse(steps).rpartition(".")[2].rstrip(")")):  # Or guarded(…).
                    kind = ast.FunctionDef if form == "sync" else ast.AsyncFunctionDef
                    returns = getattr(method.returns, "slice", None)  # The T of Steps[T].
                    members[key] = kind(key, method.args, method.body, [], returns)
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


def signature(name: str, function: Definition, arguments: str = "") -> str:
    arguments = arguments or re.sub(r"^(self|cls)(, )?", "", ast.unparse(function.args))
    is_property = is_decorated(function, "property")
    text = name if is_property else f"{name}({arguments})"
    if function.returns and function.name != "__init__":
        text += f"{':' if is_property else ' ->'} {ast.unparse(function.returns)}"
    if isinstance(function, ast.AsyncFunctionDef):
        text = f"async {text}"
    text = re.sub(r"(?<!,) ", "\0", text)  # Lines break only after commas.
    return textwrap.fill(text, 120, subsequent_indent="    ").replace("\0", " ")


def docstring(node: Definition) -> str:
    text = re.sub(r"\n\nArgs:(?!\n    )", "", USUAL_ARGUMENT.sub("", ast.get_docstring(node) or ""))
    return text.replace("\n\n::\n", "\n").replace("::\n", ":\n")


def block(heading: str, *texts: str) -> str:
    return f"{heading}\n\n```text\n" + "\n\n".join(filter(None, texts)) + "\n```"


def entry(heading: str, calls: list[str], text: str) -> str:
    """A list item if the text is one paragraph, and otherwise a section."""
    if "\n\n" in text:
        return block(heading, "\n".join(calls), text)
    return "- " + paragraph(names_of(calls) + (text and f": {text}")).replace("\n", "\n  ")


def list_first(entries: list[str]) -> Iterator[str]:
    if items := [each for each in entries if each.startswith("- ")]:
        yield "\n".join(items)
    yield from (each for each in entries if each not in items)


def methods(module: str, name: str, owners: dict[ast.stmt, str]) -> Iterator[str]:
    """What a class adds to its public bases.  `owners` has the class under which a method was described."""
    members = members_of(module, name)
    inherited = {key: each for base in public_bases(module, name) for key, each in members_of(*base).items()}
    private = PUBLIC["private_members"]["*"] + PUBLIC["private_members"].get(name, [])
    members = {key: each for key, each in members.items() if key[0] != "_" and key not in private}
    calls, texts, shared = {}, {}, defaultdict(list)
    for key, each in sorted(members.items(), key=lambda item: item[0].endswith("_async")):
        text, blocking = docstring(each), key.removesuffix("_async")
        if each is inherited.get(key) or (not text and (key in inherited or not module.startswith("raftplug_"))):
            continue
        original = next(other for other in members if members[other].body is each.body)
        is_twin = blocking != key and blocking in calls and ast.dump(each.args) == ast.dump(members[blocking].args)
        if is_twin and (text == texts[blocking] or USUAL_TWIN.fullmatch(text)):
            calls[blocking].append(signature(key, each, "…"))
        elif owners.setdefault(each.body[0], link(module, name)) != link(module, name) and original not in inherited:
            shared[owners[each.body[0]]].append(key)
        elif original != key:
            calls[key], texts[key] = [key], f"The same as `{original}`."
        else:
            calls[key], texts[key] = [signature(key, each, "…" if is_twin else "")], text
    for owner, keys in shared.items():
        yield paragraph(f"As in {owner}: {names_of(keys)}.")
    yield from list_first([entry(f"#### {name}.{key}", calls[key], texts[key]) for key in members if key in calls])


def described(public: str, module: str, name: str, owners: dict[ast.stmt, str]) -> Iterator[str]:
    node, heading = defined(module).get(name), f"### {public}.{name}"
    if node is None:
        value = getattr(importlib.import_module(public), name)
        if getattr(value, "__qualname__", None) == name and str(value.__module__).startswith("raftplug"):
            raise click.ClickException(f"cannot find the definition of {public}.{name}")
        if text := dict(attributes(parsed(module))).get(name):
            yield entry(heading, [name], paragraph(text))
    elif not isinstance(node, ast.ClassDef):
        call, text = signature(name, node), docstring(node)
        yield entry(heading, [call], text) if "." in public else block(heading, call, text)
    elif name.startswith("Async"):
        if not USUAL_TWIN.fullmatch(docstring(node)):
            yield f"{heading}\n\n{docstring(node)}"
    else:
        bases, init = list(public_bases(module, name)), members_of(module, name).get("__init__")
        is_own = init and all(init is not members_of(*base).get("__init__") for base in bases)
        texts = [signature(name, init) if is_own else "", docstring(node)]
        if name != "Settings":  # They have their own page.
            texts += [paragraph(f"{key}: {text}") for key, text in attributes(node.body) if key[0] != "_"]
        is_prose = not is_own and "\n" not in "\n".join(texts[1:])
        yield f"{heading}\n\n{texts[1]}" if is_prose else block(heading, *texts)
        if bases:
            yield f"Subclass of {', '.join(link(*base) for base in bases)}."
        if public not in PUBLIC["without_members"]:
            yield from methods(module, name, owners)


def listing(page: str) -> Iterator[str]:
    """Describe the `__all__` of each module of a page.  A name that two modules export is described once."""
    yield CONVENTIONS
    owners = {}
    for public, summary in PUBLIC["pages"][page].items():
        names = [(home_of(public, name), name) for name in importlib.import_module(public).__all__]
        bases = {base for each in names for base in public_bases(*each)}
        entries, others = [], []
        for home, name in sorted(names, key=lambda each: (each[1].startswith("Async"), each not in bases)):
            is_hook = name.startswith("raftplug_") and public.startswith("raftplug_")
            if places()[home, name] != (page, public):
                others.append(f"`{name}`" if name.startswith("Async") else link(home, name))
            elif not is_hook and (texts := list(described(public, home, name, owners))):
                entries.append("\n\n".join(texts))
            else:
                others.append(f"`{name}`")
        exports = f" It {'also ' * bool(entries)}exports {', '.join(others)}." if others else ""
        yield f"## {public}"
        yield paragraph(f"Provides {summary}.{exports}")
        yield from list_first(entries)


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
    yield "## Conventions"
    yield paragraph("""A class named `Async…` is the asyncio form of the class without that prefix, and has the same
        arguments. `name_async(…)` takes the arguments of `name`, and its result can be awaited. A subclass lists only
        what it adds to its base class, or changes.""")
    yield "Unless a description says otherwise, these arguments mean the same everywhere:"
    yield table(
        ("argument", "meaning"),
        [
            ("`timeout`", "the longest wait, in seconds; None waits without limit"),
            ("`group`", "the group's name; in a method of `Node`, by default the node's first group"),
            ("`client`", "a client of the group"),
            ("`node`", "a running node"),
            ("`transition`, `query`", "[plain data](../plugins/machines.md#rules)"),
        ],
    )
    yield "## Public modules"
    yield paragraph("""The public API consists of the names in `__all__` of the modules below, and their documented
        members. Later releases keep these names and their arguments. **Every other module and name is private**, with
        or without a leading underscore, and may change in any release. Import paths that an earlier release documented
        keep working, some with a DeprecationWarning.""")
    uses = {"api": "applications", "errors": "exceptions", "kit": "plugin authors", "testing": "tests"}
    for page, modules in PUBLIC["pages"].items():
        links = (f"[`{each}`]({page}.md{'' if page == 'errors' else '#' + each.replace('.', '')})" for each in modules)
        yield f"- {f'For {uses[page]}' if page in uses else 'In the plugin packages'}: {', '.join(links)}"


def api() -> Iterator[str]:
    yield "# API"
    yield "See also the [other public modules](index.md#public-modules) and the [hooks](../plugins/hooks.md)."
    yield from listing("api")


def packages() -> Iterator[str]:
    yield "# Plugin packages API"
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
    yield paragraph("""A problem disappears within 10 seconds after its cause ends. `digest_failed` lasts until
        the node restarts, as does `group_failed` unless a disk was full; `snapshot_failed` and `reload_failed` last
        until an attempt succeeds, and `diverged` until the replica has copied a state.""")
    sections = {
        code: f"[{heading}](../{page}.md#{heading.lower().replace(' ', '-')})"
        for page, headings in tomllib.loads((DOCS / "remedies.toml").read_text()).items()
        for heading, codes in headings.items()
        for code in codes
    }
    if unmatched := sorted(CODES.keys() ^ sections.keys()):
        raise click.ClickException(f"docs/remedies.toml and raftplug.problems differ in {names_of(unmatched)}")
    for code, (meaning, remedy) in CODES.items():
        yield f"## {code}"
        yield paragraph(meaning)
        yield paragraph(f"**Remedy:** {remedy}") + f"\nSee {sections[code]}."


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


def common_options(context: click.Context, usual: dict[str, tuple[str, str]]) -> dict[click.Parameter, str]:
    """The name of each option that has its usual description, with its default if only that differs."""
    found = {}
    for each in context.command.params:
        record = each.get_help_record(context)
        for name, other in usual.items():
            if record == other:
                found[each] = name
            elif record and name == "--timeout" and record[1].partition("[")[0] == other[1].partition("[")[0]:
                found[each] = f"{name} (default {each.default:g} s)"
    return found


def commands() -> Iterator[str]:
    contexts = list(all_commands())
    counts = Counter(each.get_help_record(context) for context in contexts for each in context.command.params)
    # Of the descriptions that an option has, the most frequent one.
    usual = {
        record[0].split()[0].rstrip(","): record
        for record, count in counts.most_common()[::-1]
        if record and record[0].startswith("-") and count >= 4
    }
    formatter = contexts[0].make_formatter()
    formatter.write_dl([usual[name] for name in sorted(usual)])
    yield "# Commands"
    yield "Exit codes, unless a command says otherwise: 0 success, 1 failure, 2 invalid usage, 130 Ctrl-C."
    yield "## Common options"
    yield paragraph(f"""Every command has `--help`, and lists which of these options it takes. The *connection options*
        are {names_of(CONNECTION)}.""")
    yield f"```text\n{formatter.getvalue()}```"
    taken = {context: common_options(context, usual) for context in contexts}
    stated = defaultdict(list)  # For all subcommands of a command.
    for context in contexts:
        command, path = copy(context.command), context.command_path
        command.params = [each for each in command.params if each not in taken[context]]
        text = command.get_help(context).partition("\n\nCommands:\n")[0]  # They have their own sections.
        text = re.sub(rf"Usage: {path} \[OPTIONS\]( COMMAND \[ARGS\]\.\.\.)?\n\n", "", text)
        yield block(f"{'#' * len(path.split())} {path}", textwrap.dedent(text))
        leaves = (each for each in contexts if not isinstance(each.command, click.Group))
        below = [taken[each].values() for each in leaves if each.command_path.startswith(f"{path} ")]
        options, *others = below or [taken[context].values()]
        stated[context] = [name for name in options if all(name in each for each in others)]
        if below and not set(CONNECTION) <= set(stated[context]):
            stated[context] = []
        if new := [name for name in stated[context] if name not in stated[context.parent]]:
            words = [re.sub(r"--\S+", r"`\g<0>`", name) for name in new]
            if set(CONNECTION) <= set(new):
                words = ["the connection options", *(each for each in words if each.strip("`") not in CONNECTION)]
            yield paragraph(f"{'All subcommands take' if below else 'Takes'} {', '.join(words)}.").replace(
                "connection options", "[connection options](#common-options)"
            )


def settings() -> Iterator[str]:
    yield "# Settings"
    yield paragraph("""`raftplug node` reads settings from the table `[raftplug]` of the TOML file given by `--config`,
        and from the environment, which takes precedence. Both accept units, such as `"500ms"`, `"10s"` and `"4MB"`.
        In Python, pass `settings=Settings(…)` or `Settings.load(file)`. Use the same values on every node, except
        `lead_reluctance`. `lease_ms`, `accept_changed_outcomes` and `strict_outcomes` affect safety.""")
    yield "A variable is `RAFTPLUG_` and the setting's name in capitals, such as `RAFTPLUG_ELECTION_TIMEOUT_MS`."
    yield "See [Failover](../failover.md#timeouts-and-lock-ttls) for how to choose timeouts."
    texts = dict(attributes(defined("raftplug._base.settings")["Settings"].body))
    for name, value in asdict(Settings()).items():
        yield f"## {name}\n\nDefault: {amount(value, name)}."
        yield paragraph(texts[name])


def limits() -> Iterator[str]:
    hour_us = 3_600 * 10**6
    yield "# Limits"
    yield "Names such as `max_pending` are [settings](settings.md); that page has their defaults."
    yield "## Fixed"
    yield table(
        ("limit", "value", "beyond it"),
        [
            ("message", amount(constants.LARGEST_MESSAGE, "bytes"), "not delivered"),
            ("result or answer", amount(constants.LARGEST_RESULT, "bytes"), "`TooLarge`"),
            ("writes, and reads, in flight per process and group", f"{constants.WINDOW:,}", "they queue"),
            ("idle time of an anonymous session", f"{constants.SESSION_TIMEOUT_US // hour_us} h", "it expires"),
            ("idle time of a named session", f"{constants.NAMED_SESSION_TIMEOUT_US // hour_us} h", "it expires"),
            ("results kept per session", f"{constants.MAX_RESULTS:,}", "see [Sessions](#sessions)"),
            ("size of those results", amount(constants.MAX_RESULT_BYTES, "bytes"), "a retry gets `OutcomeUnknown`"),
        ],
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
