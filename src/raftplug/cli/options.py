"""The options that commands share, and the JSON that they take.  Invalid input is refused before anything else."""

from __future__ import annotations

import functools
import json
import math
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

import click

from raftplug import reading
from raftplug.errors import InvalidArgument
from raftplug.foreign import short
from raftplug.ids import Id, check_group, check_id, parse_id
from raftplug.transport.cluster_key import read_key_file

_Command = TypeVar("_Command", bound=Callable[..., Any])
_LONGEST_S = 86_400.0
DISCOVERY_S = 10.0
"""How long a command with a long timeout looks for its group, so that a misspelt name fails early."""
KeyOption = tuple[str, ...] | None
"""The value of --key-file: the keys in the file, or None without the option."""
if TYPE_CHECKING:
    from raftplug.client.client import Client

    _ParamType = click.ParamType[Any]
else:
    _ParamType = click.ParamType  # Generic only in newer versions of click.


class _Seconds(_ParamType):
    """A duration above 0, such as 2.5, 500ms or 5m; the value is in seconds."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            seconds = reading.duration(str(value))
        except InvalidArgument:
            seconds = math.nan
        if not 0 < seconds <= _LONGEST_S:  # Also refuses NaN.
            self.fail(
                f"{short(value)} is not a duration above 0 and up to 24h: use seconds, or a unit as in 500ms",
                param,
                ctx,
            )
        return seconds


class _Id(_ParamType):
    """A node's id, as `raftplug members list` prints it."""

    name = "id"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Id:
        return parse_id(value) if isinstance(value, str) else check_id(value)


class _Group(_ParamType):
    """A group's name."""

    name = "name"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return check_group(value)


class _Names(_ParamType):
    """Node ids with commas between them."""

    name = "ids"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[Id, ...]:
        if isinstance(value, tuple):  # The default.
            return value
        ids = [part.strip() for part in str(value).split(",")]
        if not all(ids):
            self.fail(f"an id is missing in {value!r}: expected comma-separated ids, such as n1,n2,n3", param, ctx)
        return tuple(parse_id(id) for id in ids)


class _KeyFile(_ParamType):
    """The path of a key file; the value is the keys in it."""

    name = "file"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        return value if isinstance(value, tuple) else read_key_file(value)


class NamedPath(click.Path):
    """A path that is not empty, since pathlib takes an empty one as the working directory."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not os.fspath(value):
            self.fail("the path is empty: name a file or directory", param, ctx)
        return super().convert(value, param, ctx)


SECONDS = _Seconds()
NODE_ID = _Id()
NODE_IDS = _Names()
GROUP = _Group()


def url(text: str, **more: Any) -> Callable[[_Command], _Command]:
    """The option --redis, which is also --url; `text` is its help, `more` is what `click.option` takes."""
    return click.option("--redis", "--url", "url", metavar="URL", help=text, **more)


redis = url(
    "URL of the Redis or Valkey server, such as redis://localhost:6379, or of another installed transport. "
    "Environment: RAFTPLUG_REDIS.",
    envvar="RAFTPLUG_REDIS",
    required=True,
)
group = click.option(
    "--group", type=GROUP, metavar="NAME", default="default", show_default=True, help="Name of the Raft group."
)
prefix = click.option(
    "--prefix", metavar="TEXT", default="raftplug", show_default=True, help="Prefix of raftplug's keys in Redis."
)
key = click.option(
    "--key-file",
    "key",
    type=_KeyFile(),
    metavar="FILE",
    help="File with the cluster key that all nodes and clients share, or with two keys during a rotation. "
    "Alternatively, put the key itself in RAFTPLUG_CLUSTER_KEY.",
)
as_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON object, as the last line of stdout.")


def timeout(default: float) -> Callable[[_Command], _Command]:
    """The option --timeout, in seconds."""
    return click.option(
        "--timeout",
        type=SECONDS,
        metavar="DURATION",
        default=default,
        show_default=True,
        help="Request timeout, in seconds or with a unit (500ms, 2m).",
    )


@dataclass(frozen=True, slots=True)
class Target:
    """The group that a command sends its requests to."""

    url: str
    group: str
    prefix: str
    key: KeyOption

    def connect(self, session: str | None = None) -> Client:
        """Open a client of the group, with the settings of the environment, which are the nodes' as well.

        Raises: as `Client`.
        """
        from raftplug.client.client import Client
        from raftplug.settings import Settings

        return Client(self.url, self.group, prefix=self.prefix, settings=Settings.load(), key=self.key, session=session)


def target(function: Callable[..., None]) -> Callable[..., None]:
    """The options --redis, --group, --prefix and --key-file; the command gets them as one argument, `target`."""

    @functools.wraps(function)
    def command(*, url: str, group: str, prefix: str, key: KeyOption, **others: Any) -> None:
        function(target=Target(url, group, prefix, key), **others)

    for option in (key, prefix, group, redis):
        command = option(command)
    return command


def request_options(timeout_s: float = 10.0) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """The options of a command that sends requests to a group.

    They are --redis, --group, --prefix, --key-file, --timeout and --json.  The command gets three arguments for them:
    `target`, a `Target`; `timeout`, seconds; and `as_json`, a bool.

    Args:
        timeout_s: the default of --timeout, seconds.
    """
    return lambda function: target(timeout(timeout_s)(as_json(function)))


def parse_json(text: str | bytes, what: str) -> Any:
    """Parse JSON into plain data.

    Args:
        text: JSON; bytes are read by `reading.decode`.
        what: the noun of the error message, such as "the transition".

    Raises:
        InvalidArgument: the text is not JSON; the message names the position.
    """
    text = reading.decode(text, f"{what} is not JSON") if isinstance(text, bytes) else text.removeprefix("\ufeff")
    try:
        return json.loads(text, parse_constant=_no_constant, parse_float=_finite)
    except json.JSONDecodeError as error:
        where = f"column {error.colno}" if error.lineno == 1 else f"line {error.lineno}, column {error.colno}"
        raise InvalidArgument(f"{what} is not JSON: {error.msg.rstrip(':').removesuffix(' at')} at {where}") from None
    except RecursionError:
        raise InvalidArgument(f"{what} is nested too deep") from None
    except ValueError as error:  # A constant, or a number with thousands of digits.
        raise InvalidArgument(f"{what} is not JSON that raftplug supports: {error}") from None


def _no_constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON number")


def _finite(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):  # JSON has no infinity, so the value could not be printed.
        raise ValueError(f"{short(digits, 20)} is out of range for a float")
    return number


def machine_options(given: Iterable[str], first_group: str = "default") -> dict[str, dict[str, str]]:
    """The values of --machine-option [GROUP:]NAME=VALUE, by group.  Errors quote no value: it may be a secret."""
    found: dict[str, dict[str, str]] = {}
    for each in given:
        key, equals, value = each.partition("=")
        group, _, name = key.rpartition(":")
        if not (name and equals):
            raise InvalidArgument("invalid --machine-option: expected NAME=VALUE")
        options = found.setdefault(group or first_group, {})
        if name in options:
            raise InvalidArgument(f"--machine-option {key} is given twice")
        options[name] = value
    return found
