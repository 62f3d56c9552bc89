"""click commands that parse arguments as etcdctl does: boolean flags may take a value, and typos get a
suggestion."""

import re
from collections.abc import Iterable, Mapping, Sequence
from importlib import import_module
from itertools import islice
from typing import Any
lazy import difflib
lazy import textwrap

import click
lazy from click.shell_completion import CompletionItem

from clientctl.arguments.flags_and_toml import parse_boolean
from clientctl.cli.examples import EXAMPLES
from clientctl.cli.settings import ETCDCTL

_NOT_IN_ETCDCTL = frozenset(
    {
        *("history", "undelete", "export", "import", "doctor", "top", "du", "ls", "edit", "locks", "queue"),
        *("backup", "setup", "deliver", "restore", "teardown", "certs"),
    }
)
_SYNONYMS = {
    **dict.fromkeys(("delete", "rm"), ("del",)),
    **dict.fromkeys(("ls", "list", "keys"), ("list", "ls")),
    "set": ("put",),
    "status": ("endpoint status",),
    "health": ("endpoint health",),
    "members": ("member list",),
}
"""Command names from other stores, and the commands to suggest for each. The first one that the group has is
suggested. A suggestion by spelling would turn `delete` and `set` into `undelete` and `setup`."""
_INSTALLER_SYNONYMS = {
    **dict.fromkeys(("install", "deploy", "init"), ("setup and deliver",)),
    **dict.fromkeys(("upgrade", "update"), ("deliver --upgrade",)),
    **dict.fromkeys(("uninstall", "destroy"), ("teardown",)),
}
"""Likewise, for tasks that etcdctl does not have."""
_FLAG_SYNONYMS = {
    "--json": "--write-out json",
    **dict.fromkeys(("-o", "--output", "--format"), "--write-out"),
    **dict.fromkeys(("-r", "--recursive"), "--prefix"),
    **dict.fromkeys(("--host", "--url", "--server"), "--endpoints"),
}


class UnknownCommand(click.UsageError):
    """There is no command `name`. `nearest` is the closest match, or None."""

    def __init__(self, name: str, nearest: str | None, context: click.Context) -> None:
        super().__init__(f"no such command {name!r}{_hint(nearest)}", context)
        self.name = name
        self.nearest = nearest


class UnknownFlag(click.UsageError):
    """There is no flag `name`."""

    def __init__(self, name: str, advice: str, context: click.Context | None) -> None:
        super().__init__(f"no such option {name}{advice}", context)
        self.name = name


class InvalidInput(click.UsageError):
    """The user's input on standard input is invalid."""


class Command(click.Command):
    """A command whose boolean flags may take a value, such as `--prefix=false`. If the command's arguments
    may begin with a dash, and would then be taken for flags, `dash_advice` is added to the resulting
    error."""

    def __init__(self, *arguments: Any, dash_advice: str = "", **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._dash_advice = dash_advice

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not (ctx.resilient_parsing or follows_etcdctl(ctx)):
            self._refuse_swallowed_flags(ctx, args)
        other_arguments, boolean_values = self._extract_boolean_values(ctx, args)
        try:
            unparsed = super().parse_args(ctx, other_arguments)
        except click.NoSuchOption as error:
            name = error.option_name
            raise UnknownFlag(name, self._advice_on(name, ctx, args), error.ctx or ctx) from None
        for option, text in boolean_values.items():
            value = option.type_cast_value(ctx, text)
            if option.callback is not None:
                value = option.callback(ctx, option, value)
            if option.expose_value:
                ctx.params[str(option.name)] = value
        return unparsed

    def _refuse_swallowed_flags(self, context: click.Context, arguments: Sequence[str]) -> None:
        """Raise click's UsageError if a flag would become the value of another, or if this command would take
        a flag away from the program that it runs."""
        spellings = {
            spelling
            for parameter in self.get_params(context)
            if isinstance(parameter, click.Option)
            for spelling in (*parameter.opts, *parameter.secondary_opts)
        }
        positional_names = [
            parameter.name for parameter in self.params if isinstance(parameter, click.Argument)
        ]
        positional_count = 0
        remaining = iter(arguments)
        for argument in remaining:
            if argument == "-" or not argument.startswith("-"):
                if isinstance(self, click.Group):
                    return
                positional_count += 1
            elif "command" in positional_names[:positional_count]:
                raise click.UsageError(f"{_flag_in(argument)} follows COMMAND; {self._dash_advice}", context)
            elif argument == "--":
                return
            elif self._needs_value(argument) and (flag := _flag_in(next(remaining, ""))) in spellings:
                raise click.UsageError(
                    f"{argument} needs a value, but {flag} follows; if that is the value, join them with =",
                    context,
                )

    def _needs_value(self, argument: str) -> bool:
        """Like `_takes_value`, but false if the flag may also stand alone."""
        return self._takes_value(argument) and not any(
            argument in parameter.opts and getattr(parameter, "_flag_needs_value", False)
            for parameter in self.params
        )

    def _advice_on(self, flag: str, context: click.Context, arguments: Sequence[str]) -> str:
        """Return what the person may have meant by an unknown flag, as the end of a message."""
        visible_flags = self._visible_flags(context)
        synonym = _FLAG_SYNONYMS.get(flag, "")
        suggestion = synonym if synonym.partition(" ")[0] in visible_flags else nearest(flag, visible_flags)
        takes_command = any(parameter.nargs < 0 for parameter in self.params)
        if self._dash_advice and (takes_command or suggestion is None):
            return f"{_hint(suggestion)}; {self._dash_advice}"
        return _hint(suggestion)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Offer the global flags too, which only the root command lists in its help."""
        completions = super().shell_complete(ctx, incomplete)
        if ctx.parent is None or not incomplete.startswith("-"):
            return completions
        hidden_flags = {
            spelling for parameter in self.params if _is_hidden(parameter) for spelling in parameter.opts
        }
        root = ctx.find_root()
        root_completions = click.Command.shell_complete(root.command, root, incomplete)
        return completions + [item for item in root_completions if item.value in hidden_flags]

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_help_text(ctx, formatter)
        if not is_etcdctl(ctx):
            self.format_examples(ctx, formatter)

    def format_examples(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the command's examples without wrapping them, so that they can be pasted."""
        if examples := EXAMPLES.get(context.command_path.partition(" ")[2]):
            with formatter.section("Examples"):
                formatter.write(textwrap.indent(textwrap.dedent(examples).strip(), "  ") + "\n")

    def get_short_help_str(self, limit: int = 0) -> str:
        """Return the whole summary, which a list of commands wraps; click would cut it off at `limit`."""
        return summary(self)

    def _extract_boolean_values(
        self, context: click.Context, arguments: Iterable[str]
    ) -> tuple[list[str], dict[click.Option, str]]:
        """Split off the boolean flags that have a value from the other arguments. Raises click's
        BadParameter."""
        boolean_options = {
            spelling: parameter
            for parameter in self.get_params(context)
            if isinstance(parameter, click.Option) and parameter.is_flag
            for spelling in parameter.opts
        }
        other_arguments: list[str] = []
        boolean_values: dict[click.Option, str] = {}
        remaining = iter(arguments)
        for argument in remaining:
            name, equals, value = argument.partition("=")
            # What follows a group's first word belongs to that command.
            if argument == "--" or (isinstance(self, click.Group) and not argument.startswith("-")):
                other_arguments += [argument, *remaining]
            elif self._takes_value(argument):
                other_arguments += [argument, *islice(remaining, 1)]
            elif equals and name in boolean_options and not context.resilient_parsing:
                try:
                    boolean_values[boolean_options[name]] = str(parse_boolean(value)).lower()
                except ValueError as error:
                    raise click.BadParameter(str(error), context, boolean_options[name]) from None
            else:
                other_arguments.append(argument)
        return other_arguments, boolean_values

    def _takes_value(self, argument: str) -> bool:
        """True for a flag whose value is the next argument, whatever that looks like."""
        return any(
            isinstance(parameter, click.Option) and not parameter.is_flag and argument in parameter.opts
            for parameter in self.params
        )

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
    """A command group. As in etcdctl, any unambiguous prefix selects a command.

    `modules` names the module of `clientctl.cli` that adds a command, which is imported only when needed.
    """

    def __init__(self, *arguments: Any, modules: Mapping[str, str] | None = None, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._modules = modules or {}

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self._modules:
            import_module(f"clientctl.cli.{self._modules[cmd_name]}")
        return super().get_command(ctx, cmd_name)

    def list_commands(self, ctx: click.Context) -> list[str]:
        for name in self._modules:
            self.get_command(ctx, name)
        return super().list_commands(ctx)

    def _advice_on(self, flag: str, context: click.Context, arguments: Sequence[str]) -> str:
        command: click.Command = self
        names = []
        for argument in arguments:
            if isinstance(command, click.Group) and (subcommand := command.get_command(context, argument)):
                command = subcommand
                names.append(argument)
        if any(flag in parameter.opts for parameter in command.params):
            return f" here; give it after the command: {' '.join(names)} {flag}"
        return super()._advice_on(flag, context, arguments)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            command_names = self.list_commands(ctx)
            synonyms = _SYNONYMS if is_etcdctl(ctx) else _SYNONYMS | _INSTALLER_SYNONYMS
            for suggestion in synonyms.get(args[0], ()):
                if suggestion.partition(" ")[0] in command_names and not suggestion.startswith(args[0]):
                    raise UnknownCommand(args[0], suggestion, ctx)
            matches = [name for name in command_names if args[0] and name.startswith(args[0])]
            matches = [name for name in matches if not self.commands[name].hidden] or matches
            # `loc` is short for `lock`, although there is `locks` too.
            matches = [name for name in matches if all(other.startswith(name) for other in matches)]
            if len(matches) != 1:
                raise UnknownCommand(args[0], nearest(args[0], command_names), ctx)
            args = [*matches, *args[1:]]
        return super().resolve_command(ctx, args)


def is_etcdctl(context: click.Context) -> bool:
    """True if the program was invoked as etcdctl."""
    return context.find_root().info_name == ETCDCTL


def follows_etcdctl(context: click.Context) -> bool:
    """True if the program was invoked as etcdctl, for a command that etcdctl has. It then accepts the
    questionable arguments that etcdctl accepts, such as an empty key."""
    return is_etcdctl(context) and context.find_root().invoked_subcommand not in _NOT_IN_ETCDCTL


def summary(command: click.Command) -> str:
    """Return the first sentence of a command's help."""
    return re.split(r"(?<=\.) ", " ".join((command.help or "").split()), maxsplit=1)[0]


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the closest match for `word` among `known`, or None if none is close."""
    return next(iter(difflib.get_close_matches(word, list(known), n=1)), None)


def _flag_in(argument: str) -> str:
    """Return the flag without a value that is attached, as in `--limit=1` or `-wjson`."""
    return argument.partition("=")[0] if argument.startswith("--") else argument[:2]


def _is_hidden(parameter: click.Parameter) -> bool:
    return isinstance(parameter, click.Option) and parameter.hidden


def _hint(nearest: str | None) -> str:
    return f" (did you mean {nearest}?)" if nearest else ""
