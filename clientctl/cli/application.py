"""The click application: registers all commands, and turns their errors into messages and exit statuses."""

import inspect
import os
from collections.abc import Sequence

import click

from clientctl.cli.global_flags import global_options
from clientctl.cli.keys import kv
from clientctl.cli.output.streams import (
    DONE,
    ETCDCTL_BAD_ARGUMENTS,
    ETCDCTL_BAD_CONNECTION,
    ETCDCTL_ERROR,
    NOT_DONE,
    UNKNOWN,
    USAGE,
    Interrupted,
    NotShown,
    say,
    say_error,
    write_line,
)
from clientctl.cli.parsing import CommandGroup, is_etcdctl, summary
from clientctl.cli.settings import ETCDCTL

_PURPOSE = "Use, install and operate raftd, a replicated key-value store with etcd's API."
_SUBJECTS = {
    "Keys": ("get", "put", "del", "txn", "watch", "history", "undelete", "export", "import"),
    "Leases and locks": ("lease", "lock", "elect"),
    "Diagnosis": ("doctor", "endpoint", "top", "du", "check"),
    "Maintenance": ("member", "move-leader", "alarm", "compaction", "defrag", "downgrade"),
    "Backup": ("backup", "snapshot", "make-mirror"),
    "Machines": ("setup", "deliver", "restore", "teardown"),
    "Security": ("certs", "auth", "user", "role"),
    "This program": ("help", "version", "completion", "etcdctl"),
}
"""The commands in the order of the help."""


def _show_version(context: click.Context, parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        from raftd.shared.settings.installed_version import installed_version

        write_line(f"clientctl {installed_version()}")
        context.exit()


class _LazyGroup(CommandGroup):
    """The root group. put, get and del, which scripts call in loops, are always loaded; other commands load
    lazily."""

    _is_loaded = False

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        if name not in self.commands:
            self._load_all()
        return super().get_command(context, name)

    def list_commands(self, context: click.Context) -> list[str]:
        self._load_all()
        return super().list_commands(context)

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
        self._load_all()
        rows = []
        for subject, names in _SUBJECTS.items():
            rows += [
                ("", ""),
                (f"[{subject}]", ""),
                *((name, summary(self.commands[name])) for name in names),
            ]
        with formatter.section("Commands"):
            formatter.write_dl(rows[1:], col_max=max(map(len, self.commands)))

    def _load_all(self) -> None:
        if self._is_loaded:
            return
        self._is_loaded = True
        from clientctl.cli import completion, help
        from clientctl.cli.admin import (
            alarm,
            backup,
            check,
            defrag,
            doctor,
            downgrade,
            endpoint,
            member,
            move_leader,
            setup,
            snapshot,
            usage,
        )
        from clientctl.cli.auth import certs, enable, role, user
        from clientctl.cli.bulk import export, importing
        from clientctl.cli.keys import history, lease, lock, mirror, txn, undelete, watch

        for module in (
            txn,
            watch,
            history,
            undelete,
            export,
            importing,
            lease,
            lock,
            endpoint,
            member,
            move_leader,
            usage,
            alarm,
            defrag,
            check,
            doctor,
            snapshot,
            backup,
            mirror,
            enable,
            user,
            role,
            certs,
            setup,
            downgrade,
            completion,
            help,
        ):
            module.add_commands(self)


@click.group(
    cls=_LazyGroup,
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
@global_options(root=True)
def root() -> None:
    """Read, write and watch keys, hold locks and elections, and inspect the servers.

    The flags below may also follow the command, or come from the environment (CLIENTCTL_ENDPOINTS, …, or
    ETCDCTL_ENDPOINTS, …) or from the TOML file named by --config-file. Flags take precedence over variables,
    and variables over the file.

    Invoked as etcdctl (through a symbolic link, or as `clientctl etcdctl …`), it uses etcdctl's exit
    statuses.

    Exit status: 0 done, 1 key absent, condition false or check failed, 2 usage error, 3 not done, 4 outcome
    unknown, 5 done, but the output could not be written, 130 interrupted.
    """


kv.add_commands(root)


def run(arguments: Sequence[str], session: int | None = None, *, as_etcdctl: bool = False) -> int:
    """Run one command, and return its exit status. If the fast start has raised `Unanswered` for it,
    `session` is the one in that exception.

    Raises `Interrupted`, `NotShown` and KeyboardInterrupt.
    """
    if as_etcdctl and (api := os.environ.get("ETCDCTL_API")) not in (None, "", "3"):
        say_error(f"ETCDCTL_API={api}: only API version 3 is supported")
        return ETCDCTL_BAD_ARGUMENTS
    name = ETCDCTL if as_etcdctl else "clientctl"
    try:
        status = root.main(list(arguments), prog_name=name, standalone_mode=False, obj=session)
    except click.ClickException as error:
        if as_etcdctl:
            return _report_as_etcdctl(error)
        if arguments:
            say(_usage_line(error))
        else:  # not before `main`, which shell completion also calls without arguments
            say(click.Context(root, info_name=name, **root.context_settings).get_help())
        return USAGE
    except click.Abort:
        raise KeyboardInterrupt from None
    except (Interrupted, NotShown):
        raise
    except Exception as error:
        return _report_failure(error, as_etcdctl=as_etcdctl)
    return status if isinstance(status, int) else 0


def _usage_line(error: click.ClickException) -> str:
    """Format a usage error on one line: `clientctl: put: missing argument KEY; see …`."""
    context = error.ctx if isinstance(error, click.UsageError) else None
    path = context.command_path if context is not None else "clientctl"
    program, _, name = path.partition(" ")
    text = " ".join(error.format_message().split()).rstrip(".")
    if isinstance(error, click.MissingParameter):
        text = text.replace("'", "")
    if text[1:2].islower():  # names such as RANGE_END keep their capitals
        text = text[0].lower() + text[1:]
    where = f"{program}: {name}" if name else program
    return f"{where}: {text.removeprefix(f'{name} ')}; see {path} --help"


def _report_as_etcdctl(error: click.ClickException) -> int:
    """Report a usage error as etcdctl does, and return the exit status. A bare command group prints its
    help."""
    from clientctl.cli.output.etcdctl_messages import usage_error

    if (
        type(error) is click.UsageError
        and error.ctx is not None
        and isinstance(error.ctx.command, click.Group)
    ):
        write_line(f"{error.ctx.get_help()}")
        return DONE
    status, text = usage_error(error)
    say_error(text)
    return status


def _etcdctl_status(error: Exception) -> int:
    from clientctl.user import SignInFailed

    return ETCDCTL_BAD_CONNECTION if isinstance(error, SignInFailed) else ETCDCTL_ERROR


def _report_failure(error: Exception, *, as_etcdctl: bool) -> int:
    # Imported lazily: they load protobuf, which usage errors do not need.
    from clientctl.cli.hints import cause_first, hint_for
    from clientctl.cli.output.failures import describe
    from clientctl.errors import NotDone, OutcomeUnknown

    if not isinstance(error, NotDone | OutcomeUnknown):
        raise error
    if as_etcdctl:
        say_error(describe(error))
        return _etcdctl_status(error)
    say_error(cause_first(error))
    if hint := hint_for(error):
        say(hint)
    return UNKNOWN if isinstance(error, OutcomeUnknown) else NOT_DONE
