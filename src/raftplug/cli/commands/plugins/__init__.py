"""`raftplug plugins`: lists the installed plugins and their problems, checks plugins, and creates new ones."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from difflib import get_close_matches
from functools import partial
from itertools import zip_longest
from pathlib import Path
from textwrap import wrap
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug.cli import options, output
from raftplug.cli.commands.plugins import new_plugin
from raftplug.cli.commands.plugins.check_titles import title
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.inspection.faults import located
from raftplug.inspection.libraries import OWN_CODE_RULE, own_packages
from raftplug.machine.adapters import driven, is_adapter, subject_of
from raftplug.plugins import Plugins, default
from raftplug.urls import scheme_of

if TYPE_CHECKING:
    from raftplug.testing.kits import Check

_KINDS: Final = ("machines", "transports", "services", "commands", "events")


@click.group("plugins", invoke_without_command=True)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.pass_context
def command(ctx: click.Context, as_json: bool) -> None:
    """List, check and create plugins.

    Without a subcommand, lists the installed plugins, what each provides, and any errors in loading them.

    \b
    Example:
      raftplug plugins
      raftplug plugins new raftplug-counter
      raftplug plugins check raftplug-counter
    """
    if ctx.invoked_subcommand is not None:
        return
    listing = _listing(default())
    if as_json:
        output.emit_json({"plugins": listing})
        return
    if output.is_terminal():  # A terminal is too narrow for one column per kind.
        output.table(("name", "version", "provides"), [row for plugin in listing for row in _by_kind(plugin)])
    else:
        columns = ("name", "version", *_KINDS)
        output.table(columns, [row for plugin in listing for row in _wrapped([plugin[column] for column in columns])])
    for plugin in listing:
        for error in plugin["errors"]:
            _say_lines(f"{plugin['name']}: {error}")


def _say_lines(text: str) -> None:
    first, *details = text.split("\n")
    output.say(first)
    output.details(details)


def _print_checks(rows: list[list[str]]) -> None:
    """Print the table of checks.  Multi-line reasons do not fit in a cell, so they are printed below the table."""
    cells = [[part, title(check), result, "see below" if "\n" in why else why] for part, check, result, why in rows]
    output.table(("part", "check", "result", "why"), cells)
    for part, *_, why in rows:
        if "\n" in why:
            _say_lines(f"{part}: {why}")


def _print_verdict(rows: list[list[str]]) -> None:
    """Repeat the failures and warnings at the end, so that they are not overlooked in a long table."""
    from raftplug.testing.kits import FAILED, WARNING

    warnings = [(title(check), why) for _, check, _, why in rows if why.startswith(WARNING)]
    if warnings:
        text = f"warning: see the rows above for {', '.join(check for check, _ in warnings)}"
        if any("@raftplug.replicated" in why for _, why in warnings):
            text += (
                ". A method that changes the state needs @raftplug.replicated, unless only replicated methods call it; "
                "in that case, start its name with _ to silence this warning"
            )
        output.say(text)
    if failures := sum(result == FAILED for _, _, result, _ in rows):
        output.say(f"failed checks: {failures} of {len(rows)}")


def _by_kind(plugin: dict[str, Any]) -> Iterator[tuple[Any, ...]]:
    """The rows of a plugin: one for each kind of thing that it provides."""
    provided = [f"{kind}: {', '.join(plugin[kind])}" for kind in _KINDS if plugin[kind]]
    return zip_longest([plugin["name"]], [plugin["version"]], provided or [output.MISSING], fillvalue=output.BLANK)


def _wrapped(cells: list[Any]) -> Iterator[tuple[Any, ...]]:
    """Split a row into several lines, wrapping each long list within its column."""
    columns = [
        wrap(", ".join(cell), 30, break_long_words=False, break_on_hyphens=False)
        if cell and isinstance(cell, list)
        else [cell]
        for cell in cells
    ]
    return zip_longest(*columns, fillvalue=output.BLANK)


@command.command("check")
@click.argument("name", required=False)
@click.option(
    "--url",
    "urls",
    multiple=True,
    help="URL that a transport connects to or a service listens on, one per scheme. Services default to a free port "
    "on 127.0.0.1.",
)
@click.option(
    "--machine",
    help="Without NAME: the state machine to check, such as MODULE:CLASS. With NAME: the state machine to test the "
    "plugin's services with; by default the plugin's first one. A later entry point that has a state machine uses "
    "its own.",
)
@click.option(
    "--machine-option",
    multiple=True,
    metavar="[MACHINE:]NAME=VALUE",
    help="Option for a state machine. MACHINE defaults to that of --machine. Repeatable.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def check(
    name: str | None, urls: tuple[str, ...], machine: str | None, machine_option: tuple[str, ...], as_json: bool
) -> None:
    """Run the conformance checks on an installed plugin, or on a class.

    NAME is a name listed by `raftplug plugins`. A package's name covers all of its entry points, each of which is
    checked separately. The exit code is 1 if a check fails. For a Replicated class, the command also prints which
    packages count as its own code. Own code gets all of the determinism checks; other packages are checked only for
    clocks, randomness and heapq.

    State machines are checked in scratch directories. A state machine that stores its applied index anywhere else is
    skipped, since the checks would write to its real storage.

    \b
    Example:
      raftplug plugins check raftplug-kv
      raftplug plugins check --machine bank:Bank
      raftplug plugins check raftplug-files --url files:///tmp/files
    """
    plugins = default()
    listing = {plugin["name"]: plugin for plugin in _listing(plugins)}
    if name is None:
        if machine is None:
            raise click.UsageError("give the NAME of a plugin, or --machine MODULE:CLASS")
        plugins.machine_factory(machine)  # An unknown name is a usage error, not a failed check.
        name = machine
        listing = {name: {"name": name, "machines": [machine], "transports": [], "services": [], "errors": []}}
    if name not in listing:
        near = get_close_matches(name, listing, 1)
        known = f"did you mean {near[0]!r}?" if near else f"installed: {', '.join(listing)}"
        raise InvalidArgument(
            f"there is no plugin {name!r}: {known} (to check a new plugin, install it with pip first)"
        )
    # A package's second and later entry points are listed as PACKAGE:ENTRY_POINT.
    first, later = listing[name], [plugin for listed, plugin in listing.items() if listed.startswith(f"{name}:")]
    chosen = _machine_options(machine_option, machine, [first, *later])
    rows: list[list[str]] = []
    own_code: dict[str, list[str]] = {}
    for plugin in (first, *later):
        label = "plugin" if plugin is first else f"plugin {plugin['name']}"
        rows += [[label, "it loads", "failed", error] for error in plugin["errors"]]
        # --machine does not displace a later entry point's own state machine, which its services may need.
        takes_machine = machine and (plugin is first or machine in plugin["machines"])
        beside = machine if takes_machine else next(iter(plugin["machines"]), machine)
        for part, make in _parts(plugins, plugin, urls, beside, chosen, own_code):
            rows += _run(part, make)
    if as_json:
        columns = ("part", "check", "result", "why")
        checks = [dict(zip(columns, row, strict=True)) for row in rows]
        output.emit_json({"plugin": name, "checks": checks, "own_packages": own_code})
    else:
        _print_checks(rows)
        for machine_name, packages in own_code.items():
            output.say(f"own code of machine {machine_name}: {', '.join(packages)}")
        if own_code:
            output.say(OWN_CODE_RULE)
        _print_verdict(rows)
    if all(result == "skipped" for _, _, result, _ in rows):
        reason = "see the reason in each row" if rows else "it has no state machine, transport or service"
        output.note(f"warning: no checks ran for {name}: {reason}")
    if any(result == "failed" for _, _, result, _ in rows):
        raise click.exceptions.Exit(1)


def _machine_options(
    pairs: tuple[str, ...], machine: str | None, entry_points: list[dict[str, Any]]
) -> dict[str, dict[str, str]]:
    """Parse --machine-option into options by state machine.  An option without MACHINE: goes to only one of them."""
    machines = [machine] if machine else []
    machines += [name for plugin in entry_points for name in plugin["machines"]]
    chosen = options.machine_options(pairs, next(iter(machines), ""))
    if unknown := chosen.keys() - set(machines):
        raise InvalidArgument(f"--machine-option: no state machine {min(unknown)!r} is being checked")
    return chosen


def _parts(
    plugins: Plugins,
    plugin: dict[str, Any],
    urls: tuple[str, ...],
    beside: str | None,
    chosen: dict[str, dict[str, str]],
    own_code: dict[str, list[str]],
) -> Iterator[tuple[str, Callable[[], list[Check] | str] | str]]:
    """Yield each part of a plugin that has a test kit, with a function that builds its checks or the reason to skip it.

    The services run with the state machine `beside`, and `chosen` has each state machine's options.  Building the
    checks for a `Replicated` class also records in `own_code` which packages count as its own code.
    """
    from raftplug.testing.kits import transport  # Imported late, because the kits are slow to import.

    given = {scheme_of(url): url for url in urls}
    for name in plugin["machines"]:
        yield f"machine {name}", partial(_machine_checks, name, chosen.get(name), own_code)
    for scheme in plugin["transports"]:
        url = given.get(scheme)
        yield f"transport {scheme}", partial(transport.checks, url) if url else f"give --url {scheme}://…"
    for scheme in plugin["services"]:
        url = given.get(scheme, f"{scheme}://127.0.0.1:0")
        make = partial(_service_checks, plugins, url, beside, chosen.get(beside)) if beside else "give --machine"
        yield f"service {scheme}", make


def _machine_checks(name: str, chosen: dict[str, str] | None, own_code: dict[str, list[str]]) -> list[Check]:
    from raftplug.classes.base import Replicated
    from raftplug.testing.kits import machine
    from raftplug.testing.kits.factory import Factory

    checks = machine.checks(name, options=chosen)
    with closing(Factory(name, chosen)) as factory:
        subject = None if factory.refusal() else subject_of(factory())
        if is_adapter(adapter := driven(subject)):
            adapter.check_new_group()
        if isinstance(subject, Replicated):
            own_code[name] = sorted(own_packages(type(subject)))
    return checks


def _service_checks(plugins: Plugins, url: str, machine: str, chosen: dict[str, str] | None) -> list[Check] | str:
    from raftplug.testing.kits import service
    from raftplug.testing.kits.factory import Factory

    if refusal := Factory(machine, chosen).refusal():
        return f"machine {machine}: {refusal}"

    def configured(node_id: str, group: str, directory: Path) -> Any:
        return plugins.machine(machine, node_id=node_id, group=group, directory=directory, options=chosen)

    make: Callable[..., Any] | str = configured if chosen else machine
    return service.checks(plugins.service(scheme_of(url)), make, url)


def _run(part: str, make: Callable[[], list[Check] | str] | str) -> Iterator[list[str]]:
    from raftplug.testing.kits import FAILED, WARNING, run

    try:
        checks = make if isinstance(make, str) else make()
    except RaftplugError as error:
        yield [part, "it can be checked", "failed", located(error)]
        return
    if isinstance(checks, str):
        yield [part, "it can be checked", "skipped", checks]
        return
    for outcome in run(checks):
        if outcome.result == FAILED:  # Report it now: the table comes last, and further checks may take minutes.
            output.note(f"{part}: {title(outcome.check)}: failed: {outcome.why}")
        elif outcome.why.startswith(WARNING):
            output.note(f"{part}: {title(outcome.check)}: {outcome.why}")
        yield [part, *outcome]


@command.command("new")
@click.argument("name")
@click.option(
    "--kind",
    type=click.Choice(new_plugin.KINDS),
    default="machine",
    show_default=True,
    help="Kind of plugin to create.",
)
def new(name: str, kind: str) -> None:
    """Create a plugin package from a template.

    Writes a working plugin and its test to the directory NAME, which must not exist. The directory's name becomes the
    package's name, and must start with raftplug-.

    \b
    Example:
      raftplug plugins new raftplug-counter
      pip install -e './raftplug-counter[test]' && pytest raftplug-counter
    """
    directory = Path(name)
    new_plugin.write(directory, kind)
    # Without "./", pip would look for a package of that name.  `join` leaves an absolute path unchanged.
    requirement = shlex.quote(f"{os.path.join('.', directory)}[test]")
    output.echo(f"created {directory}; next: pip install -e {requirement} && pytest {shlex.quote(str(directory))}")


def _listing(plugins: Plugins) -> list[dict[str, Any]]:
    from raftplug.cli import reserved_commands

    plugins.commands(reserved_commands())  # Records an error for each command that uses a built-in name.
    return plugins.listing()
