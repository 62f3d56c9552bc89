"""Adds the global flags to click commands, and collects their values."""

import os
from functools import cache, partial
from typing import Any, Final

import click
from click.core import ParameterSource

from clientctl.arguments.flags_and_toml import FLAGS, INSTALLED_FILE, read_config_file
from clientctl.arguments.precedence import choose_settings, find_sources
from clientctl.cli.settings import ETCDCTL, Settings, settings_from
lazy from clientctl.cli.over_ssh import operator_values

_NAME_A_CLUSTER: Final = frozenset({"endpoints", "cacert", "cert"})


class _CommandLine:
    """The global flags on a command line."""

    def __init__(self) -> None:
        self.typed: dict[str, Any] = {}
        self.directory = ""


def _command_line(context: click.Context) -> _CommandLine:
    command_line: _CommandLine = context.meta.setdefault(
        __name__, _CommandLine()
    )  # all nested contexts share `meta`
    return command_line


@cache
def global_options(*, is_root: bool) -> tuple[click.Option, ...]:
    """Return the global flags, which every command accepts, so that they may appear anywhere.

    Only the root command lists them in its help.
    """
    switch: dict[str, Any] = {"is_flag": True, "flag_value": "true"}
    return tuple(
        click.Option(
            [*flag.spellings, f"_{name}"],
            default=None,
            **(switch if flag.metavar is None else {}),
            type=str,
            metavar=flag.metavar,
            help=flag.help,
            expose_value=False,
            allow_from_autoenv=False,
            hidden=not is_root or not flag.help,
            callback=partial(_store_value, name),
        )
        for name, flag in FLAGS.items()
    )


@cache
def directory_option(*, is_root: bool) -> click.Option:
    """Return the option --dir. It cannot be set by a variable or a file, so that a command never reaches a
    production cluster without the command line showing it."""
    return click.Option(
        ["--dir", "_directory"],
        metavar="DIR",
        help="Connect over SSH, as root, to the cluster described in this `setup` directory.",
        expose_value=False,
        allow_from_autoenv=False,
        hidden=not is_root,
        callback=_store_directory,
    )


def _store_directory(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value == "":
        raise click.BadParameter("must name a directory", context, parameter)
    if value is not None:
        _command_line(context).directory = value


def directory_of(context: click.Context) -> str:
    """Return the last --dir, which may be the command's own; empty if there is none."""
    for option in context.command.params:
        is_typed = context.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE
        if "--dir" in option.opts and option.expose_value and is_typed:
            return str(context.params[str(option.name)])
    return _command_line(context).directory


def forget_directory(context: click.Context) -> None:
    """Keep --dir out of the settings, for a command that has its own."""
    _command_line(context).directory = ""


def typed_flags(context: click.Context) -> dict[str, object]:
    """Return the values of the global flags on the command line, by their names in `FLAGS`."""
    return dict(_command_line(context).typed)


def _store_value(name: str, context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    """Store a flag's value. Parsing starts at the root, so a flag after the command overrides one before
    it."""
    if value is None:
        return
    try:
        _command_line(context).typed[name] = FLAGS[name].parse(value)
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None


def settings_of(context: click.Context, default_file: str = "", *, only_nodes: bool = False) -> Settings:
    """Return the effective settings for a command. `default_file` is read if the user has named no cluster.
    With `only_nodes`, --dir selects no proxy."""
    command_line = _command_line(context)
    base = operator_values(command_line.directory, only_nodes=only_nodes) if command_line.directory else {}
    try:
        if default_file and not names_cluster(context):
            base = read_config_file(default_file)
        values = choose_settings(find_sources(command_line.typed, FLAGS, base))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return settings_from(values, as_etcdctl=context.find_root().info_name == ETCDCTL)


def names_cluster(context: click.Context) -> bool:
    """True if --dir is given, or if any source except the machine's file has endpoints or certificates."""
    command_line = _command_line(context)
    sources = find_sources(command_line.typed, FLAGS)
    if command_line.directory or not _NAME_A_CLUSTER.isdisjoint(
        [*sources.flags, *sources.config_file, *sources.variables]
    ):
        return True
    if os.environ.get("CLIENTCTL_CONFIG_FILE") == INSTALLED_FILE:  # a delivery sets it for all login shells
        return False
    try:
        return not _NAME_A_CLUSTER.isdisjoint(sources.read_variable_file())
    except ValueError as error:
        raise click.UsageError(str(error)) from None
