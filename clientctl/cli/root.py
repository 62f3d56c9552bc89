"""The root command. A module adds its commands to it when it is imported, which happens on demand."""

import inspect

import click

from clientctl.cli.commands import COMMANDS, SUBJECTS
from clientctl.cli.global_flags import directory_option, global_options
from clientctl.cli.output.streams import write_line
from clientctl.cli.parsing import CommandGroup, is_etcdctl
lazy from raftd.shared.settings.installed_version import installed_version

_PURPOSE = "Use, install and operate raftd, a replicated key-value store with etcd's API."


def _show_version(context: click.Context, parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        write_line(f"clientctl {installed_version()}")
        context.exit()


class _Root(CommandGroup):
    def add_command(self, cmd: click.Command, name: str | None = None) -> None:
        cmd.help = "\n\n".join(filter(None, (COMMANDS[str(cmd.name)].summary, cmd.help)))
        super().add_command(cmd, name)

    def format_help(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """Put the examples and the commands before the flags and the details."""
        if is_etcdctl(context):
            super().format_help(context, formatter)
            return
        self.format_usage(context, formatter)
        formatter.write_paragraph()
        formatter.write_text(_PURPOSE)
        self.format_examples(context, formatter)
        self.format_commands(context, formatter)
        _, _, details = inspect.cleandoc(self.help or "").partition("\n\n")
        formatter.write_paragraph()
        formatter.write_text(details)
        click.Command.format_options(self, context, formatter)  # a group's method would repeat the commands

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by subject. They stay in one indented section, as scripts that read the help
        expect."""
        rows = []
        for subject, entries in SUBJECTS.items():
            rows += [
                ("", ""),
                (f"[{subject}]", ""),
                *((name, entry.summary) for name, entry in entries.items()),
            ]
        with formatter.section("Commands"):
            # Skip the blank row before the first subject.
            formatter.write_dl(rows[1:], col_max=max(map(len, COMMANDS)))


@click.group(
    cls=_Root,
    modules={name: entry.module for name, entry in COMMANDS.items()},
    context_settings={"auto_envvar_prefix": "CLIENTCTL", "help_option_names": ["-h", "--help"]},
    no_args_is_help=False,
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
def root() -> None:
    """Read, write and watch keys, hold locks and elections, and inspect the servers.

    The flags below may also follow the command, or come from the environment (CLIENTCTL_ENDPOINTS, …, or
    ETCDCTL_ENDPOINTS, …) or from a TOML file. The order of precedence is: flags, the file named by
    --config-file, variables, the file in CLIENTCTL_CONFIG_FILE, and /etc/raftd/clientctl.toml. With --dir, or
    a --config-file that has endpoints, the variables that select a cluster or a user are ignored.

    Invoked as etcdctl (through a symbolic link, or as `clientctl etcdctl …`), it uses etcdctl's exit
    statuses.

    Exit status: 0 done, 1 key absent, condition false or check failed, 2 usage error, 3 not done, 4 outcome
    unknown, 5 done, but the output could not be written, 75 --wait has expired, 130 interrupted.
    """


root.params += (*global_options(is_root=True), directory_option(is_root=True))
