"""The verb completion, which prints a script that has a shell complete verbs and flags."""

import click

from clientctl.cli.command import verb
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.settings import Settings

PROGRAM = "clientctl"


def add_verbs(group: click.Group) -> None:
    """Add the verb completion to the root command."""
    shell = click.argument("shell", type=click.Choice(["bash", "zsh", "fish", "powershell"]))
    plain = click.option("--no-descriptions", is_flag=True, hidden=True, expose_value=False)
    verb(group, "completion")(shell(plain(_completion)))


def _completion(settings: Settings, shell: str) -> int:
    """Print a completion script for SHELL. For bash add to ~/.bashrc: eval "$(clientctl completion bash)".

    For PowerShell add to $PROFILE: clientctl completion powershell | Out-String | Invoke-Expression
    """
    from click.shell_completion import get_completion_class

    found = get_completion_class(shell)
    if found is None:
        raise click.UsageError(f"for {shell} click 8.5 or later is needed; update it: pip install -U click")
    context = click.get_current_context().find_root()
    program = context.info_name or PROGRAM
    # Not `complete.source()`: it runs the first bash on the PATH to check its version, which need not be the
    # user's.
    complete = found(context.command, {}, program, f"_{program.upper()}_COMPLETE")
    write((complete.source_template % complete.source_vars()).encode() + b"\n")
    return DONE
