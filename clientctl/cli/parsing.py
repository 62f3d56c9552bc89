"""click commands that parse arguments as etcdctl does: boolean flags may take a value, and typos get a
suggestion."""

import difflib
import re
from collections.abc import Iterable

import click

from clientctl.arguments.flags_and_toml import parse_boolean

_SYNONYMS = {"delete": "del", "set": "put"}
"""The verbs of other stores. By spelling alone, they would lead to `undelete` and `setup`."""


class UnknownCommand(click.UsageError):
    """There is no command `name`. `nearest` is the closest match, or None."""

    def __init__(self, name: str, nearest: str | None, context: click.Context) -> None:
        super().__init__(f"no such command {name!r}{_hint(nearest)}", context)
        self.name = name
        self.nearest = nearest


class UnknownFlag(click.UsageError):
    """There is no flag `name`."""

    def __init__(self, name: str, nearest: str | None, context: click.Context | None) -> None:
        super().__init__(f"no such option {name}{_hint(nearest)}", context)
        self.name = name


class InvalidInput(click.UsageError):
    """The user's input on standard input is invalid."""


class Command(click.Command):
    """A command whose boolean flags may take a value, such as `--prefix=false`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        rest, switches = self._extract_boolean_values(ctx, args)
        try:
            left = super().parse_args(ctx, rest)
        except click.NoSuchOption as error:
            name = error.option_name
            raise UnknownFlag(name, nearest(name, self._visible_flags(ctx)), error.ctx or ctx) from None
        for option, text in switches.items():
            value = option.type_cast_value(ctx, text)
            if option.callback is not None:
                value = option.callback(ctx, option, value)
            if option.expose_value:
                ctx.params[str(option.name)] = value
        return left

    def get_short_help_str(self, limit: int = 0) -> str:
        """Return the whole summary, which a list of commands wraps; click would cut it off at `limit`."""
        return summary(self)

    def _extract_boolean_values(
        self, context: click.Context, arguments: Iterable[str]
    ) -> tuple[list[str], dict[click.Option, str]]:
        """Split off the boolean flags that have a value from the other arguments. Raises click's
        BadParameter."""
        known = {
            spelling: parameter
            for parameter in self.get_params(context)
            if isinstance(parameter, click.Option) and parameter.is_flag
            for spelling in parameter.opts
        }
        rest: list[str] = []
        switches: dict[click.Option, str] = {}
        remaining = iter(arguments)
        for argument in remaining:
            name, equals, value = argument.partition("=")
            if argument == "--":
                rest += [argument, *remaining]
            elif equals and name in known and not context.resilient_parsing:
                try:
                    switches[known[name]] = str(parse_boolean(value)).lower()
                except ValueError as error:
                    raise click.BadParameter(str(error), context, known[name]) from None
            else:
                rest.append(argument)
        return rest, switches

    def _visible_flags(self, context: click.Context) -> list[str]:
        """Return the long flags of this command, and the global ones."""
        parameters = [*self.get_params(context), *context.find_root().command.params]
        return [
            spelling
            for parameter in parameters
            if isinstance(parameter, click.Option) and not parameter.hidden
            for spelling in parameter.opts
            if spelling.startswith("--")
        ]


class CommandGroup(Command, click.Group):
    """A command group. As in etcdctl, any unambiguous prefix selects a command."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            known = self.list_commands(ctx)
            if (meant := _SYNONYMS.get(args[0])) in known:
                raise UnknownCommand(args[0], meant, ctx)
            matches = [name for name in known if args[0] and name.startswith(args[0])]
            if len(matches) != 1:
                raise UnknownCommand(args[0], nearest(args[0], known), ctx)
            args = [*matches, *args[1:]]
        return super().resolve_command(ctx, args)


def summary(command: click.Command) -> str:
    """Return the first sentence of a command's help."""
    return re.split(r"(?<=\.) ", " ".join((command.help or "").split()), maxsplit=1)[0]


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the closest match for `word` among `known`, or None if none is close."""
    return next(iter(difflib.get_close_matches(word, list(known), n=1)), None)


def _hint(nearest: str | None) -> str:
    return f" (did you mean {nearest}?)" if nearest else ""
