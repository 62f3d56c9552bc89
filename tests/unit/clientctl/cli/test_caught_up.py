"""Tests of `clientctl endpoint caught-up`, which a rolling restart runs before the next server."""

import os
from typing import Any

import pytest
from google.protobuf.message import Message

from clientctl.connection import link
from clientctl.main import run
from raftd.shared.pb import rpc_pb2
from tests.unit.clientctl.servers import Network, Node, Store


class Member(Node):
    """Member 1 leads. Each question finds `commit` and `applied` one further, up to `reaches`."""

    commit = 100
    applied = 100
    reaches = 100
    leader = 1

    def unary(self, method: str, request: Any) -> Message:
        if method == "MemberList":
            members = [
                rpc_pb2.Member(ID=number, name=f"n{number}", clientURLs=[f"http://127.0.0.{number}:1"])
                for number in (1, 2, 3)
            ]
            return rpc_pb2.MemberListResponse(header=self.header().header, members=members)
        if method != "Status":
            return super().unary(method, request)
        self.applied = min(self.applied + 1, self.reaches)
        self.commit += 1
        return rpc_pb2.StatusResponse(
            header=self.header().header,
            leader=self.leader,
            raftIndex=self.commit,
            raftAppliedIndex=self.applied,
        )


@pytest.fixture
def members(monkeypatch: pytest.MonkeyPatch) -> list[Member]:
    for name in os.environ:
        if name.startswith("CLIENTCTL_"):
            monkeypatch.delenv(name)
    made = [Member(Store(), member_id=number) for number in (1, 2, 3)]
    made[0].commit, made[0].reaches = 109, 10_000
    network = Network({f"127.0.0.{member.member_id}:1": member for member in made})
    monkeypatch.setattr(link, "dial", network.dial)
    return made


def caught_up(*arguments: str, timeout: str = "30s") -> int:
    settings = ["--endpoints=127.0.0.1:1,127.0.0.2:1", f"--timeout={timeout}"]
    return run([*settings, "endpoint", "caught-up", *arguments])


def test_it_waits_for_the_commit_index_of_the_beginning(
    members: list[Member], capsys: pytest.CaptureFixture[str]
) -> None:
    for member in members:
        member.reaches = 10_000
    assert caught_up() == 0
    # The leader's keeps growing, and is not chased.
    assert capsys.readouterr().out.splitlines() == [
        "127.0.0.1:1 has caught up: applied 110, wanted 110",
        "127.0.0.2:1 has caught up: applied 110, wanted 110",
    ]


def test_a_lagging_member_is_named(members: list[Member], capsys: pytest.CaptureFixture[str]) -> None:
    members[0].applied, members[1].reaches, members[2].up = 200, 105, False
    assert caught_up("--cluster", timeout="500ms") == 3
    written = capsys.readouterr()
    assert written.out.startswith("http://127.0.0.1:1 has caught up: applied ")
    assert "http://127.0.0.2:1 has applied 10" in written.err
    assert "http://127.0.0.3:1 is not responding: " in written.err
    assert written.err.endswith("Error: not all servers caught up in time\n")


def test_without_a_leader_nobody_has_caught_up(
    members: list[Member], capsys: pytest.CaptureFixture[str]
) -> None:
    for member in members:
        member.leader = 0
    assert caught_up(timeout="300ms") == 3
    assert "none of the servers queried is the leader" in capsys.readouterr().err
