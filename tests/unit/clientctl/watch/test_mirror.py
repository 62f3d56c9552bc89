"""Tests of `Mirror` with a scripted source, and a destination in memory that loses answers."""

import random
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from clientctl import sync
from clientctl.cli.backup import mirror as mirror_command
from clientctl.cli.command import race
from clientctl.client import Client
from clientctl.config import MirrorLimits
from clientctl.connection.watch_position import WatchPosition
from clientctl.errors import Compacted, InvalidRequest, NotDone
from clientctl.main import run
from clientctl.mirror import Mirror
from clientctl.recipes.mirror.writer import Writer, combined
from clientctl.requests import delete_request, put_request
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import (
    LeaseTimeToLiveResponse,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
    WatchCreateRequest,
    WatchResponse,
)
from raftd.testing import Cluster
from tests.support.processes.real_etcd import NEEDS_ETCD, Etcd
from tests.support.waiting import BOUND_S, until
from tests.unit.clientctl.command_line import CommandLine
from tests.unit.clientctl.servers import Network, Node, Store


class Source:
    """Answers with pages and with a watch's answers, or raises an exception that stands among them. At the
    end of the answers the test is over."""

    def __init__(self, pages: Sequence[Any], answers: Sequence[Any] = ()) -> None:
        self.pages = iter(pages)
        self.answers = iter(answers)
        self.watched_from: list[int] = []
        self.position = WatchPosition(WatchCreateRequest())
        self.is_over = trio.Event()

    async def get(self, key: bytes, **_: object) -> RangeResponse:
        return RangeResponse(header=ResponseHeader(cluster_id=(1 << 64) - 1))

    def get_pages(self, key: bytes, **_: object) -> Source:
        return self

    async def __anext__(self) -> RangeResponse:
        return self._next(self.pages, StopAsyncIteration())

    def watch(self, key: bytes, *, start_revision: int, **_: object) -> Source:
        self.watched_from.append(start_revision)
        return self

    async def receive_all(self) -> list[WatchResponse]:
        found = self._next(self.answers, None)
        if found is None:
            self.is_over.set()
            await trio.sleep_forever()
        return [found]

    @staticmethod
    def _next(script: Iterator[Any], end: Any) -> Any:
        found = next(script, end)
        if isinstance(found, Exception):
            raise found
        return found


def page(revision: int, **pairs: str) -> RangeResponse:
    kvs = [KeyValue(key=key.encode(), value=value.encode()) for key, value in pairs.items()]
    return RangeResponse(header=ResponseHeader(revision=revision), kvs=kvs)


def changed(revision: int, **pairs: str | None) -> WatchResponse:
    """The events of one revision; None deletes."""
    events = [
        Event(
            type=Event.DELETE if value is None else Event.PUT,
            kv=KeyValue(key=key.encode(), value=(value or "").encode(), mod_revision=revision),
        )
        for key, value in pairs.items()
    ]
    return WatchResponse(header=ResponseHeader(revision=revision), events=events)


async def mirrored(source: Source, node: Node, **options: Any) -> Mirror:
    """Mirror until the source has nothing more."""
    async with Client(["n:1"], dial=Network({"n:1": node}).dial, timeout=1) as destination:
        mirror = Mirror(source, destination, **options)
        await race(source.is_over.wait, mirror.run)
    return mirror


async def contents(node: Node) -> dict[str, tuple[str, int]]:
    """Value and version of each key."""
    async with Client(["n:1"], dial=Network({"n:1": node}).dial) as client:
        found = await client.get("", prefix=True)
    return {pair.key.decode(): (pair.value.decode(), pair.version) for pair in found.kvs}


@pytest.fixture(params=["sessions", "etcd"])
def node(request: pytest.FixtureRequest) -> Node:
    return Node(Store(), sessions=request.param == "sessions")


async def test_copies_and_follows(node: Node, autojump_clock: MockClock) -> None:
    source = Source([page(7, a="1", b="1"), page(9, c="1")], [changed(8, a="2", d="1"), changed(9, b=None)])
    mirror = await mirrored(source, node)
    assert await contents(node) == {"a": ("2", 2), "c": ("1", 1), "d": ("1", 1)}
    assert source.watched_from == [8], "behind the first page, whose revision all pages show"
    assert (mirror.count, mirror.next_revision) == (6, 10)


async def test_from_a_revision_on_nothing_is_copied(node: Node, autojump_clock: MockClock) -> None:
    source = Source([page(7, a="1")], [changed(8, b="2")])
    mirror = await mirrored(source, node, start_revision=8)
    assert await contents(node) == {"b": ("2", 1)}
    assert (source.watched_from, mirror.next_revision) == ([8], 9)


@pytest.mark.parametrize(
    ("prefix", "new_prefix", "key"), [(b"a/", b"b/", "b/k"), (b"a/", b"", "k"), (b"a/", None, "a/k")]
)
async def test_other_names(
    node: Node, autojump_clock: MockClock, prefix: bytes, new_prefix: bytes, key: str
) -> None:
    source = Source([page(7, **{"a/k": "1"})], [changed(8, **{"a/k": "2"})])
    await mirrored(source, node, prefix=prefix, new_prefix=new_prefix)
    assert await contents(node) == {key: ("2", 2)}


async def test_a_key_without_a_name_left(node: Node, autojump_clock: MockClock) -> None:
    with pytest.raises(InvalidRequest, match="the key a/ is the prefix itself"):
        await mirrored(Source([page(7, **{"a/": "1"})]), node, prefix=b"a/", new_prefix=b"")


class Losing(Node):
    """An etcd that loses answers and requests, and executes some of the lost requests late."""

    chance = random.Random(5)
    late: TxnRequest | None = None

    def unary(self, method: str, request: Any) -> Any:
        if method != "Txn":
            return super().unary(method, request)
        fate = self.chance.choice(["answered", "answer lost", "request lost", "late"])
        if fate in ("answered", "answer lost"):
            answer = super().unary(method, request)
            if self.late is not None:
                super().unary(method, self.late)
                self.late = None
            if fate == "answered":
                return answer
        elif fate == "late":
            self.late = request
        raise Status(errors.UNAVAILABLE, "the connection was lost")


@pytest.mark.slow
async def test_each_change_is_made_once_whatever_is_lost(autojump_clock: MockClock) -> None:
    chance = random.Random(1)
    expected: dict[str, tuple[str, int]] = {}
    answers = []
    for revision in range(8, 300):
        key = chance.choice("abcde")
        value = None if chance.random() < 0.3 else chance.choice("xy")
        answers.append(changed(revision, **{key: value}))
        if value is None:
            expected.pop(key, None)
        else:
            expected[key] = (value, expected.get(key, ("", 0))[1] + 1)
    node, said = Losing(Store(), sessions=False), list[str]()
    await mirrored(Source([page(7)], answers), node, say=said.append)
    assert await contents(node) == expected
    assert said[:2] == [
        "the destination is unavailable; retrying: the connection was lost",
        "the destination is available again",
    ]


async def test_a_source_that_fails_for_a_while(node: Node, autojump_clock: MockClock) -> None:
    lost = NotDone(errors.UNAVAILABLE, "gone")
    source = Source(
        [page(7, a="1"), lost, page(9, b="1")], [changed(8, a="2"), lost, lost, changed(9, a="3")]
    )
    await mirrored(source, node)
    assert await contents(node) == {"a": ("3", 3), "b": ("1", 1)}
    assert source.watched_from == [8, 9, 9]


async def test_clusters_that_do_not_answer_at_the_start(node: Node, autojump_clock: MockClock) -> None:
    with pytest.raises(NotDone, match="gone"):
        await mirrored(Source([NotDone(errors.UNAVAILABLE, "gone")]), node)
    node.kill()
    with pytest.raises(NotDone, match="refused"):
        await mirrored(Source([page(7, a="1")]), node)


async def test_a_value_without_room_for_its_guard_is_refused(
    node: Node, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def too_large(*_: object) -> None:
        raise InvalidRequest(*errors.REQUEST_TOO_LARGE)

    async with Client(["n:1"], dial=Network({"n:1": node}).dial) as client:
        monkeypatch.setattr(client, "execute_txn", too_large)
        destination = SimpleNamespace(client=client, retry=lambda call: call())
        with pytest.raises(InvalidRequest, match=r"cannot mirror .*large.*--max-request-bytes"):
            await Writer(destination, MirrorLimits()).write([put_request("large", "v")])
    assert await contents(node) == {}


async def test_a_compacted_source(node: Node, autojump_clock: MockClock) -> None:
    with pytest.raises(Compacted):
        await mirrored(Source([page(7)], [Compacted(20)]), node)


def test_revisions_that_wait_are_combined() -> None:
    def keys(*revisions: str, operations: int = 4, size: int = 1000) -> list[str]:
        changes = [[put_request(key, "v" * 10) for key in revision] for revision in revisions]
        limits = MirrorLimits(operations_max=operations, bytes_max=size)
        return [b"".join(change.key for change in batch).decode() for batch in combined(changes, limits)]

    assert keys("a", "b", "cd", "e") == ["abcd", "e"]
    assert keys("a", "b", "a", "a") == ["ab", "a", "a"], "no version is skipped"
    assert keys("abc", "de") == ["abc", "de"], "a revision stays whole"
    assert keys("a", "bcdefg") == ["a", "bcde", "fg"], "unless it is too large"
    assert keys("a", "b", "c", size=40) == ["ab", "c"]
    assert keys("abc", size=1) == ["a", "b", "c"]
    assert keys() == []
    assert list(combined([[delete_request("a")]], MirrorLimits())) == [[delete_request("a")]]


async def test_the_count_is_shown_every_half_minute(
    autojump_clock: MockClock, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    mirror = Mirror(None, None)
    mirror.count = 5
    with trio.move_on_after(61):
        await mirror_command._report_count_periodically(mirror)
    assert capfdbinary.readouterr().out == b"5\n5\n"


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["nowhere"], "expected HOST:PORT"),
        (["127.0.1.1:1", "--dest-prefix", "a", "--no-dest-prefix"], "are mutually exclusive"),
        (
            ["http://127.0.1.1:1", "--dest-insecure-transport=false"],
            "--dest-insecure-transport=false cannot be used with",
        ),
        (["127.0.1.1:1", "--dest-insecure-transport=x"], "neither true nor false"),
        (["https://127.0.1.1:1"], "give --dest-cacert, --dest-cert and --dest-key"),
        (["127.0.1.1:1", "--dest-cacert=absent--cert.pem"], "absent--cert.pem"),
        (["https://127.0.1.1:1", "--insecure-skip-tls-verify"], ": --insecure-skip-tls-verify is not"),
        ([], "missing argument DESTINATION"),
    ],
)
def test_wrong_usage(clientctl: CommandLine, arguments: Sequence[str], complaint: str) -> None:
    assert clientctl("make-mirror", *arguments) == (2, b"")
    assert complaint in clientctl.stderr
    assert clientctl.stderr.count("\n") == 1


def test_a_mirror_into_its_source_is_refused_at_any_address(capfd: pytest.CaptureFixture[str]) -> None:
    with Cluster(3) as cluster:
        first, second, _ = cluster.endpoints
        for flags in (
            [],
            ["--prefix=a/", "--dest-prefix=a/b/"],
            ["--prefix=a/", "--no-dest-prefix", "--rev=2"],
        ):
            assert run([f"--endpoints={first}", f"--timeout={BOUND_S}", "make-mirror", second, *flags]) == 2
            assert "DESTINATION is the source itself" in capfd.readouterr().err


def test_a_restarted_mirror_names_the_ways_on(capfd: pytest.CaptureFixture[str]) -> None:
    with Cluster() as cluster, sync.Client(cluster.endpoints, timeout=BOUND_S) as client:
        for key in "from/a", "from/c", "from/new", "to/a", "to/b", "to/c", "to/z", "unrelated":
            revision = client.put(key, "").header.revision
        mirror = "make-mirror", cluster.endpoint, "--prefix=from/", "--dest-prefix=to/"
        assert run([f"--endpoints={cluster.endpoint}", f"--timeout={BOUND_S}", *mirror]) == 3
        said = capfd.readouterr().err
        assert "has 2 keys that the source lacks, such as to/b;" in said
        assert "--keep-other-keys" in said
        assert client.get("to/a").header.revision == revision


async def test_a_refused_renewal_ends_the_mirror_with_that_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """No change is mirrored, so only a renewal can notice that the permission is gone."""

    async def short(lease: int) -> LeaseTimeToLiveResponse:
        return LeaseTimeToLiveResponse(grantedTTL=1)

    with Cluster() as first, Cluster() as second:
        first.client(timeout=BOUND_S).put("held", "", ttl=600)
        async with Client(second.endpoints, timeout=BOUND_S) as anybody:
            for name in "root", "mirror":
                await anybody.call_auth("UserAdd", name=name, password="secret")
                await anybody.call_auth("UserGrantRole", user=name, role="root")
            await anybody.call_auth("AuthEnable")
        async with (
            Client(first.endpoints, timeout=BOUND_S) as source,
            Client(second.endpoints, timeout=BOUND_S, user="mirror", password="secret") as destination,
        ):
            monkeypatch.setattr(source, "lease_time_to_live", short)
            mirror = Mirror(source, destination)

            async def withdraw() -> None:
                await until(lambda: mirror.next_revision)
                await destination.call_auth("UserRevokeRole", name="mirror", role="root")
                await trio.sleep_forever()

            with trio.fail_after(BOUND_S), pytest.raises(InvalidRequest, match="permission denied"):
                await race(withdraw, mirror.run)


@NEEDS_ETCD
def test_a_compacted_etcd_is_one_line_with_what_to_do(both: tuple[Etcd, Etcd]) -> None:
    first, second = both
    for value in "123":
        second("put", "k", value)
    second("compaction", "4")
    done = second("make-mirror", "--rev", "2", first.endpoint)
    assert (done.returncode, done.stdout) == (3, b"")
    assert done.stderr.startswith(
        b"Error: the source has compacted revision 2, which the mirror needs next: start again"
    )
    assert done.stderr.count(b"\n") == 1
