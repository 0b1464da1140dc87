"""Finds the options on a command line before click processes them, including every value of a repeated option.

click parses the line for a stand-in of each command.  The stand-in's parameters are spelled like the real ones, but
only collect what is given, so no callback runs and no file is opened.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import click
from click.core import ParameterSource

_TARGET_OPTIONS: Final = frozenset({"--group", "--prefix", "--cluster", "--config", "--data-dir", "--id"})


class Given(NamedTuple):
    """An option on the command line, with one value for each occurrence."""

    option: click.Option
    values: tuple[Any, ...]


def find(command: click.Command, name: str, arguments: list[str], parent: click.Context) -> Iterator[Given]:
    """Yield the options that `arguments` give to a command and to its subcommands."""
    context = command.context_class(command, parent, name, **{**command.context_settings, "resilient_parsing": True})
    is_chained = isinstance(parent.command, click.Group) and parent.command.chain
    # A plugin's own --config or --cluster replaces the shared option of that name, which exposes no value.
    exposed = {spelling for each in command.params if each.expose_value for spelling in each.opts}
    parameters = [each for each in command.get_params(context) if each.expose_value or exposed.isdisjoint(each.opts)]
    stand_in = click.Command(name, params=[new for each in parameters for new in _stand_ins(each)])
    parsed = stand_in.make_context(
        name,
        list(arguments),
        context,
        resilient_parsing=True,
        help_option_names=[],
        allow_interspersed_args=context.allow_interspersed_args and not is_chained,
        ignore_unknown_options=context.ignore_unknown_options,
    )
    for each in parameters:
        key = each.name or ""
        if isinstance(each, click.Option) and parsed.get_parameter_source(key) is ParameterSource.COMMANDLINE:
            yield Given(each, parsed.params[key])
    outer = context if isinstance(command, click.Group) else parent
    if parsed.args and isinstance(outer.command, click.Group) and (outer is context or is_chained):
        following, *rest = parsed.args
        if (subcommand := outer.command.get_command(outer, following)) is not None:
            yield from find(subcommand, following, rest, outer)


def check_repeated(given: Iterable[Given]) -> None:
    """Report each single-valued option that has different values, since click silently keeps only the last.

    Most options only cause a warning, so that an alias or a wrapper can be overridden.  The messages omit the values,
    which may be secrets.

    Raises:
        click.UsageError: the option chooses what the command acts on.
    """
    for option, values in given:
        if not (option.multiple or option.count) and any(value != values[0] for value in values):
            names = "/".join([*option.opts, *option.secondary_opts])
            if _TARGET_OPTIONS.intersection(option.opts):
                raise click.UsageError(
                    f"{names} is given more than once, but this command takes one value: give it only once, and run "
                    "the command again for each other value"
                )
            click.echo(f"Warning: {names} is given more than once; the last value is used", err=True)


def _stand_ins(parameter: click.Parameter) -> Iterator[click.Parameter]:
    """Yield parameters that consume the same words as `parameter`.  A flag's value is its first spelling."""
    name = parameter.name or ""
    if not isinstance(parameter, click.Option):
        yield click.Argument([name], nargs=parameter.nargs, required=False)
    elif parameter.is_flag or parameter.count:
        for spellings in filter(None, [parameter.opts, parameter.secondary_opts]):
            yield click.Option([name, *spellings], multiple=True, is_flag=True, flag_value=spellings[0])
    elif parameter.to_info_dict()["flag_value"] is not None:  # The option's value may be omitted.
        yield click.Option([name, *parameter.opts], multiple=True, is_flag=False, flag_value=parameter.opts[0])
    else:
        yield click.Option([name, *parameter.opts], multiple=True, nargs=parameter.nargs)
