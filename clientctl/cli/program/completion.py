"""The `completion` command, which prints a shell completion script."""

import click
lazy from click.shell_completion import get_completion_class

from clientctl.cli.command import subcommand
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings

PROGRAM = "clientctl"


@subcommand(root, "completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish", "powershell"]))
@click.option("--no-descriptions", is_flag=True, hidden=True, expose_value=False)
def _completion(settings: Settings, shell: str) -> int:
    """For bash, add this to ~/.bashrc: eval "$(clientctl completion bash)".

    For PowerShell, add this to $PROFILE: clientctl completion powershell | Out-String | Invoke-Expression
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    context = click.get_current_context().find_root()
    program = context.info_name or PROGRAM
    # Not `complete.source()`, which checks the version of the first bash on the PATH. That may not be the
    # user's shell.
    complete = completion_class(context.command, {}, program, f"_{program.upper()}_COMPLETE")
    write((complete.source_template % complete.source_vars()).encode() + b"\n")
    return DONE
