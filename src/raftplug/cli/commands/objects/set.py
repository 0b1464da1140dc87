"""`raftplug objects set`: shows a diff of one object's attributes, and then corrects them."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug import reading
from raftplug.cli import options, output
from raftplug.cli.commands.objects.confirmation import can_ask, confirm, yes
from raftplug.cli.commands.objects.show import show_secrets
from raftplug.errors import InvalidArgument, RaftplugError, TransitionFailed
from raftplug.outcomes import was_executed

if TYPE_CHECKING:
    from raftplug.client.client import Client
    from raftplug.client.objects.corrections import Preview

_MAX_REASON_LENGTH: Final = 1_000
_LARGEST_INPUT: Final = 16 << 20
_CHANGED_SINCE: Final = "the object has changed since it was seen, and nothing was corrected: look at it again"


@click.command("set")
@click.argument("arguments", nargs=-1, required=True, metavar="[KEY] ATTRIBUTES")
@click.option("--reason", metavar="TEXT", help="Reason for the correction, which is logged. Required unless --dry-run.")
@click.option("--dry-run", is_flag=True, help="Show the difference and the object's revision, and change nothing.")
@click.option("--revision", metavar="REVISION", help="Fail unless the object has this revision, as printed by `show`.")
@click.option(
    "--as-is",
    is_flag=True,
    help="Store a JSON value as it is if neither an annotation nor a stored value determines its type.",
)
@yes
@show_secrets
@options.request_options()
def command(
    target: options.Target,
    timeout: float,
    as_json: bool,
    arguments: tuple[str, ...],
    reason: str | None,
    dry_run: bool,
    revision: str | None,
    as_is: bool,
    yes: bool,
    show_secrets: bool,
) -> None:
    """Correct attributes of one object.

    ATTRIBUTES is a JSON object with the new values, in the format that `show` prints, or - to read it from standard
    input. Only the values that differ are changed, in place. Leave out KEY for a single instance.

    A new value takes the type of the stored value, unless a tag specifies another type, as in {"~decimal": "1.50"} or
    {"~str": "1.50"}.

    The command shows the difference and asks for confirmation. The correction is one log entry, which takes effect only
    if the object has not changed in the meantime. With --json the result has the fields key, revision, differences,
    type_changes, changed and index.

    \b
    Example:
      raftplug objects set alice '{"cents": 100}' --reason 'refund was lost' --group wallets
    """
    from raftplug.client.objects.corrections import preview

    if len(arguments) > 2:
        raise click.UsageError("expected a key and one JSON object of attributes")
    key = arguments[0] if len(arguments) == 2 else None
    if not dry_run and not (reason and reason.strip() and len(reason) <= _MAX_REASON_LENGTH):
        raise click.UsageError(f"--reason is required, with at most {_MAX_REASON_LENGTH:,} characters")
    text = _standard_input() if arguments[-1] == "-" else arguments[-1]

    index = None
    with target.connect() as client:
        seen = preview(client, key, text, as_is=as_is, secrets=show_secrets, timeout=timeout)
        # Ignore the revision if the values are already set: an earlier run may have succeeded but lost its response.
        if seen.values and revision not in (None, seen.revision):
            raise RaftplugError(_CHANGED_SINCE)
        is_changing = bool(seen.values) and not dry_run
        if not as_json:
            _print_differences(seen, to_stderr=False)
        if is_changing:
            assert reason is not None
            _ask(seen, yes, is_shown=output.is_terminal() and not as_json)
            index = _correct(client, seen, reason, timeout)
    if as_json:
        _report_as_json(seen, is_changing, index)
    else:
        _report(seen, is_changing, index)


def _ask(seen: Preview, is_confirmed: bool, is_shown: bool) -> None:
    """Ask for confirmation, and raise unless the user agrees.  `is_shown`: whether the diff is already on screen."""
    if not is_confirmed and can_ask() and not is_shown:
        _print_differences(seen, to_stderr=True)  # The prompt appears on stderr too.
    confirm("Make this correction?", is_confirmed)


def _correct(client: Client, seen: Preview, reason: str, timeout: float) -> int | None:
    """Propose the correction, and return its log index if known.  Errors are extended with what to do next."""
    from raftplug.client.objects.corrections import correct

    try:
        return correct(client, seen, reason, timeout)
    except TransitionFailed as error:
        if error.kind == "ObjectChanged":
            raise RaftplugError(_CHANGED_SINCE) from None
        raise
    except RaftplugError as error:
        if was_executed(error) is None:
            error.add_note(f"it is safe to run the command again with --revision {seen.revision}")
        raise


def _report(seen: Preview, is_changed: bool, index: int | None) -> None:
    if is_changed:
        output.say("corrected" if index is None else f"corrected by entry {index}")
    elif seen.values:
        output.say(f"nothing was changed; the object has revision {seen.revision}")
    else:
        output.say("the object already has these values: nothing was changed")


def _report_as_json(seen: Preview, is_changed: bool, index: int | None) -> None:
    output.emit_json(
        {
            "key": seen.key,
            "revision": seen.revision,
            "differences": [_as_data(difference) for difference in seen.differences],
            "type_changes": seen.type_changes,
            "changed": is_changed,
            "index": index,
        }
    )


def _standard_input() -> str:
    if sys.stdin is None:
        raise InvalidArgument("standard input is closed")
    data = sys.stdin.buffer.read(_LARGEST_INPUT + 1)
    if len(data) > _LARGEST_INPUT:
        raise InvalidArgument(f"the attributes exceed the limit of {_LARGEST_INPUT >> 20} MiB")
    return reading.decode(data, "the attributes are not valid JSON")


def _print_differences(seen: Preview, to_stderr: bool) -> None:
    """Print a line for each old and each new value, and for each change of type."""
    for difference in seen.differences:
        for sign, side in (("-", "before"), ("+", "after")):
            if side in difference:
                value = output.readable_json(json.loads(difference[side]))
                output.echo(f"{sign} {output.clean(difference['path'])}: {value}", err=to_stderr)
    for change in seen.type_changes:
        output.echo(output.clean("! {path} changes its type from {before} to {after}".format(**change)), err=to_stderr)


def _as_data(difference: dict[str, str]) -> dict[str, Any]:
    return {name: text if name == "path" else json.loads(text) for name, text in difference.items()}
