"""Tests of commands without a server, and of the path of lease and compaction requests."""

import os
import subprocess
import sys

import pytest
from click import UsageError
from trio.testing import MockClock

from clientctl.cli.keys.watch import quoted
from clientctl.cli.maintenance.member import find_member
from clientctl.cli.security.role import shown_keys
from clientctl.client import Client
from clientctl.errors import InvalidRequest
from clientctl.main import run
from raftd.shared import errors
from raftd.shared.pb.auth_pb2 import Permission
from raftd.shared.pb.rpc_pb2 import LeaseGrantRequest, LeaseGrantResponse, Member, MemberListResponse
from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session.codec import encode_reply, encode_request
from raftd.shared.session.messages import Batch, Kind, Outcome, Result
from tests.support.session_messages import answered, asked
from tests.unit.clientctl.servers import Network, Node, Store


@pytest.mark.parametrize(
    ("key", "end", "expected"),
    [
        (b"\0", b"\0", b"all keys"),
        (b"a", b"", b"a"),
        (b"a", b"\0", b"[a, <open ended>"),
        (b"a/", b"a0", b"[a/, a0) (prefix a/)"),
    ],
)
def test_keys_of_a_permission(key: bytes, end: bytes, expected: bytes) -> None:
    assert shown_keys(Permission(key=key, range_end=end)) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b"plain", '"plain"'),
        (b'"\\', r'"\"\\"'),
        (b"\a\b\t\n\v\f\r\x00\x7f", r'"\a\b\t\n\v\f\r\x00\x7f"'),
        ("é€😀".encode(), '"é€😀"'),
        (b"\xff\xc3", r'"\xff\xc3"'),
        ("\u00a0\u2028\U000e0001".encode(), r'"\u00a0\u2028\U000e0001"'),
    ],
)
def test_bytes_as_go_quotes_them(text: bytes, expected: str) -> None:
    assert quoted(text) == expected


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "powershell"])
def test_completion(shell: str, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    assert run(["completion", shell]) == 0
    assert b"_CLIENTCTL_COMPLETE" in capfdbinary.readouterr().out


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    ("shell", "shown"), [("bash", b"plain,keep-alive\n"), ("powershell", b"plain\nkeep-alive\n")]
)
def test_what_is_completed(shell: str, shown: bytes) -> None:
    variables = {
        "_CLIENTCTL_COMPLETE": f"{shell}_complete",
        "COMP_WORDS": "clientctl lease k",
        "COMP_CWORD": "2",
    }
    done = subprocess.run(
        [sys.executable, "-m", "clientctl"], env={**os.environ, **variables}, capture_output=True, check=False
    )
    assert done.stdout.startswith(shown)


@pytest.mark.parametrize(
    "arguments",
    [
        ["watch"],
        ["watch", "a", "b", "c"],
        ["watch", "a", "b", "--prefix"],
        ["watch", "a", "-w", "table"],
        ["watch", "a", "--rev=-1"],
        ["lease"],
        ["lease", "list", "-w", "table"],
        ["lease", "revoke", "0x12"],
        ["lease", "revoke", "8000000000000000"],
        ["put", "k", "v", "--ttl", "0"],
        ["put", "k", "v", "--ttl", "5", "--lease", "1"],
        ["put", "k", "v", "--ignore-lease", "--lease", "1"],
        ["compaction", "x"],
        ["completion", "tcsh"],
    ],
)
def test_wrong_usage(arguments: list[str], capfd: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == 2
    assert capfd.readouterr().out == ""


def client_of(node: Node) -> Client:
    return Client(["n1:1"], dial=Network({"n1:1": node}).dial)


async def test_leases_and_compaction_go_over_the_session_stream(autojump_clock: MockClock) -> None:
    """They are numbered, and so executed once however often they are sent (hazard 87)."""
    kinds: list[int] = []

    class Listening(Node):
        def answer(self, request: Request) -> Reply:
            for batch in asked(request).batches:
                kinds.extend(command.kind for command in batch.commands)
            return super().answer(request)

    node = Listening(Store())
    async with client_of(node) as client:
        await client.put("k", "v")
        grant = await client.lease_grant(60, lease_id=7)
        assert (grant.ID, grant.TTL) == (7, 60)
        await client.put("k", "w", lease=7)
        await client.compact(3)
        await client.lease_revoke(7)
        assert (await client.get("k")).count == 0
        with pytest.raises(InvalidRequest, match="requested lease not found"):
            await client.lease_revoke(7)
    for kind in (Kind.LEASE_GRANT, Kind.LEASE_REVOKE, Kind.COMPACT):
        assert kind in kinds


async def test_a_session_stream_without_leases(autojump_clock: MockClock) -> None:
    """Commands that the server's session stream does not know are sent as etcd's unary calls."""

    class Older(Node):
        def answer(self, request: Request) -> Reply:
            refused, others = list[Result](), list[Batch]()
            batches, reads = asked(request)
            for batch in batches:
                session, commands = batch.session, batch.commands
                known = [command for command in commands if command.kind != Kind.LEASE_GRANT]
                others.append(Batch.of(session, batch.first_outstanding, known))
                refused += [
                    Result(session, command.sequence, errors.UNIMPLEMENTED, outcome=Outcome.NOT_DONE)
                    for command in commands
                    if command.kind == Kind.LEASE_GRANT
                ]
            results, read_results = answered(super().answer(encode_request(others, reads)))
            return encode_reply([*refused, *results], read_results)

        def unary(self, method: str, request: object) -> LeaseGrantResponse:
            assert isinstance(request, LeaseGrantRequest)
            return LeaseGrantResponse(ID=request.ID, TTL=request.TTL)

    async with client_of(Older(Store())) as client:
        assert (await client.lease_grant(60, lease_id=7)).TTL == 60


def test_a_member_that_has_not_started_yet_is_known_by_its_id() -> None:
    """`member replace n4` may be given twice."""
    listed = MemberListResponse(members=[Member(ID=1, name="n1"), Member(ID=0xAB)])
    assert find_member(listed, "AB").ID == 0xAB
    with pytest.raises(UsageError, match=r"no member n4; the members are n1, ab \(not started yet\)"):
        find_member(listed, "n4")


def test_a_transaction_with_a_fourth_section_is_not_run(clientctl):
    assert clientctl("txn", stdin=b"\nput a 1\n\n\nput b 2\n\n") == (2, b"")
    assert "text after the third section: put b 2" in clientctl.stderr
    assert clientctl("get", "a") == (1, b"")
