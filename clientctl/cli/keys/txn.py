"""The `txn` command, which reads a transaction in etcdctl's syntax from standard input."""

import sys

import click

from clientctl.cli.command import subcommand
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.input_lines import InputLines
from clientctl.cli.keys.kv import TXN_LINES
from clientctl.cli.limits import TXN_SCRIPT_BYTES_MAX
from clientctl.cli.output.formats import REPLY_FORMATS, write_reply
from clientctl.cli.output.streams import DONE, is_read_by_person, say, write
from clientctl.cli.parsing import InvalidInput
from clientctl.cli.passwords import password_of
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.files.standard_streams import input_so_far
lazy from clientctl.cli.keys.txn_parser import (
    ScriptError,
    check_end,
    excerpt,
    parse_comparison,
    read_section,
    split_words,
)
lazy from clientctl.cli.output import replies
lazy from clientctl.requests import Operation, txn_request


@subcommand(root, "txn", formats=REPLY_FORMATS)
@click.option("-i", "--interactive", is_flag=True, help="Prompt for each section.")
def _txn(settings: Settings, interactive: bool) -> int:
    """Standard input has three sections, each ended by an empty line: conditions such as value("k") = "v",
    the operations to run if all of them hold (put, get and del, as on the command line), and those to run
    otherwise.

    Exits with 1 if a condition is false.
    """
    password_of(settings)  # read it now: on standard input, the password precedes the transaction
    titles = ("compares:", "success requests (get, put, del):", "failure requests (get, put, del):")
    lines = InputLines(TXN_SCRIPT_BYTES_MAX, is_total=True)
    sections: list[list[str]] = []
    if (
        not interactive
        and is_read_by_person(as_etcdctl=settings.as_etcdctl)
        and sys.stdin is not None
        and sys.stdin.isatty()
    ):
        say('Type each section, such as value("k") = "v" or put k v, and end it with an empty line.')
        interactive = True
    try:
        for title in titles:
            if interactive and settings.as_etcdctl:
                write(f"{title}\n".encode())
            elif interactive:
                say(title)
            section = read_section(lines.read, is_last=title is titles[-1], as_etcdctl=settings.as_etcdctl)
            sections.append(list(section))
        if not (interactive or settings.as_etcdctl or sys.stdin.isatty()):
            with input_so_far():  # the calling program may keep its pipe open until it has the reply
                check_end(lines.read)
        conditions = [parse_comparison(line) for line in sections[0]]
        success, failure = ([_parse_operation(line) for line in section] for section in sections[1:])
    except ScriptError as error:
        raise InvalidInput(str(error)) from None
    request = txn_request(conditions, success, failure)
    reply = with_fast_start(settings, lambda client: client.execute_txn(request), writes=True)
    write_reply(settings, reply, lambda: replies.simple_txn(reply, replies.show_as(hex=settings.hex)))
    return DONE if reply.succeeded else settings.negative


def _parse_operation(line: str) -> Operation:
    name, *arguments = split_words(line)
    command = TXN_LINES.get(name)
    if command is None:
        raise ScriptError(f"not put, get or del: {excerpt(line)}")
    try:
        with command.make_context(name, arguments, parent=click.get_current_context()) as context:
            operation: Operation = command.invoke(context)
    except click.UsageError as error:
        raise ScriptError(f"{excerpt(line)}: {excerpt(error.format_message())}") from None
    return operation
