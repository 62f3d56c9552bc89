"""The `endpoint caught-up` command, for waiting between the steps of a rolling restart."""

from collections.abc import Sequence
from typing import Final

import click
lazy import trio

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.diagnosis.endpoint import GROUP
from clientctl.cli.output.streams import DONE, NOT_DONE, say, say_error, write
from clientctl.cli.settings import Settings
from clientctl.config import CATCH_UP_REQUEST_S
lazy from clientctl.cli.connecting import CommandClient
lazy from clientctl.cli.output import replies
lazy from clientctl.errors import KeyValueError
lazy from raftd.shared.pb.rpc_pb2 import StatusResponse

CATCH_UP_RETRY_S: Final = 0.1
"""The pause between polling rounds of `endpoint caught-up`."""

_Answers = Sequence[tuple[str, "StatusResponse | str"]]
"""Endpoints with their status or error message. This is no dict, because members behind one load balancer
have the same endpoint."""


@subcommand(GROUP, "caught-up")
@click.option("--cluster", is_flag=True, help="Use all members, not just the endpoints.")
def _caught_up(settings: Settings, cluster: bool) -> int:
    """Wait until each server has applied all entries that the leader had committed when the command started.

    In a rolling restart, run it before restarting each server, and after the last one. Exits with 3 if a
    server has not caught up within --timeout. It does not require a user, even if authentication is enabled.
    """
    progress = _Progress()

    async def wait(client: CommandClient) -> None:
        with trio.move_on_after(settings.timeout):
            endpoints = await client.member_urls() if cluster else settings.endpoints
            while not progress.is_reached:
                progress.update(await _poll(client, endpoints))
                if not progress.is_reached:
                    await trio.sleep(CATCH_UP_RETRY_S)

    with_client(settings, wait)
    write(replies.simple_lines([[line] for line in progress.lines()]))
    if progress.is_reached:
        return DONE
    for problem in progress.problems():
        say(problem)
    say_error("not all servers caught up in time")
    return NOT_DONE


class _Progress:
    """The servers' progress towards `target`: the commit index in the leader's first response, or None until
    then."""

    def __init__(self) -> None:
        self.target: int | None = None
        self._answers: _Answers = ()

    def update(self, answers: _Answers) -> None:
        self._answers = answers
        if self.target is None:
            commit_indexes = [
                answer.raftIndex
                for _, answer in answers
                if not isinstance(answer, str) and answer.leader == answer.header.member_id
            ]
            self.target = max(commit_indexes, default=None)

    @property
    def is_reached(self) -> bool:
        return bool(self._answers) and not self.problems()

    def lines(self) -> Sequence[str]:
        return [
            f"{endpoint} has caught up: applied {answer.raftAppliedIndex}, wanted {self.target}"
            for endpoint, answer in self._answers
            if not isinstance(answer, str)
            and self.target is not None
            and answer.raftAppliedIndex >= self.target
        ]

    def problems(self) -> Sequence[str]:
        problems = [] if self.target is not None else ["none of the servers queried is the leader"]
        for endpoint, answer in self._answers:
            if isinstance(answer, str):
                problems.append(f"{endpoint} is not responding: {answer}")
            elif self.target is not None and answer.raftAppliedIndex < self.target:
                problems.append(f"{endpoint} has applied {answer.raftAppliedIndex}, wanted {self.target}")
        return problems


async def _poll(client: CommandClient, endpoints: Sequence[str]) -> _Answers:
    """Return each server's status, or its error message."""
    answers: dict[int, StatusResponse | str] = {}

    async def poll_server(position: int, endpoint: str) -> None:
        try:
            answers[position] = await client.progress(endpoint, CATCH_UP_REQUEST_S)
        except KeyValueError as error:
            answers[position] = str(error)

    async with trio.open_nursery() as nursery:
        for position, endpoint in enumerate(endpoints):
            nursery.start_soon(poll_server, position, endpoint)
    return [(endpoint, answers[position]) for position, endpoint in enumerate(endpoints)]
