"""The click application: runs a command, and turns its errors into messages and exit statuses."""

import os
from collections.abc import Sequence

import click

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
from clientctl.cli.root import root
from clientctl.cli.settings import ETCDCTL
lazy from clientctl.cli.hints import cause_first, hint_for
lazy from clientctl.cli.output.etcdctl_messages import usage_error
lazy from clientctl.errors import NotDone, OutcomeUnknown
lazy from clientctl.tools.failures import describe
lazy from clientctl.user import SignInFailed


def run(arguments: Sequence[str], *, as_etcdctl: bool = False) -> int:
    """Run one command, and return its exit status.

    Raises `Interrupted`, `NotShown` and KeyboardInterrupt.
    """
    if as_etcdctl and (api := os.environ.get("ETCDCTL_API")) not in (None, "", "3"):
        say_error(f"ETCDCTL_API={api}: only API version 3 is supported")
        return ETCDCTL_BAD_ARGUMENTS
    name = ETCDCTL if as_etcdctl else "clientctl"
    try:
        status = root.main(list(arguments), prog_name=name, standalone_mode=False)
    except click.ClickException as error:
        if as_etcdctl:
            return _report_as_etcdctl(error)
        if arguments:
            say(_usage_line(error))
        else:  # checked only now, because shell completion also calls `main` without arguments
            say(click.Context(root, info_name=name, **root.context_settings).get_help())
        return USAGE
    except click.Abort:
        raise KeyboardInterrupt from None
    except Interrupted, NotShown:
        raise
    except Exception as error:
        return _report_failure(error, as_etcdctl=as_etcdctl)
    # A command that returns no status has succeeded.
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
    return ETCDCTL_BAD_CONNECTION if isinstance(error, SignInFailed) else ETCDCTL_ERROR


def _report_failure(error: Exception, *, as_etcdctl: bool) -> int:
    if not isinstance(error, NotDone | OutcomeUnknown):
        raise error
    if as_etcdctl:
        say_error(describe(error))
        return _etcdctl_status(error)
    say_error(cause_first(error))
    if hint := hint_for(error):
        say(hint)
    return UNKNOWN if isinstance(error, OutcomeUnknown) else NOT_DONE
