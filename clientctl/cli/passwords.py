"""Asks for passwords on the terminal or, as etcdctl does without one, reads them from standard input."""

import sys
from typing import Any

import click

from clientctl.arguments.flags_and_toml import is_text, name_and_password
from clientctl.cli.input_lines import InputLines
from clientctl.cli.limits import PASSWORD_BYTES_MAX
from clientctl.cli.settings import Settings


def password_of(settings: Settings) -> str:
    """Return the password of --user, or "" if there is no need to log in. A command asks only once. Raises
    click's UsageError."""
    name, password = name_and_password(settings.user, settings.password)
    if not name or password is not None:
        return password or ""
    answers: dict[object, str] = _command_state().setdefault("clientctl.passwords", {})
    account = name, frozenset(settings.endpoints)  # the fast start may reorder the endpoints
    if account not in answers:
        answers[account] = ask(f"Password of {name}")
    if not answers[account]:
        raise click.UsageError("--user needs a password: give --user NAME:PASSWORD, or --password")
    return checked(answers[account])


def ask(prompt: str) -> str:
    """Return the answer, which is empty at the end of the input."""
    if sys.stdin is not None and sys.stdin.isatty():
        return str(click.prompt(prompt, hide_input=True, err=True))
    return read_line() if sys.stdin is not None and sys.stdin.readable() else ""


def read_line() -> str:
    """Return a line of standard input without its ending, and leave the rest to the next reader."""
    lines: InputLines = _command_state().setdefault(
        "clientctl.password_lines", InputLines(PASSWORD_BYTES_MAX, reads_ahead=False)
    )
    return lines.read().rstrip("\r\n")


def checked(password: str) -> str:
    """Raise click's UsageError if a password seems to have been saved in the wrong encoding."""
    # Text in a wider encoding can be valid UTF-8, but then contains control characters.
    if not is_text(password) or min(password.expandtabs()) < " ":
        raise click.UsageError("the password is not UTF-8 text, or has control characters; save it as UTF-8")
    return password


def _command_state() -> dict[str, Any]:
    context = click.get_current_context(silent=True)
    return {} if context is None else context.meta
