"""`undelete` restores what was lost, whatever its size, and nothing else."""

import re
import time
from datetime import UTC, datetime

import pytest
import trio

from clientctl import Client
from clientctl.config import REVERT_KEYS_MAX, TXN_OPERATIONS
from clientctl.errors import NotDone
from clientctl.main import run
from clientctl.requests import put_request
from clientctl.tools.members.cluster_status import revision_times
from clientctl.undelete import Parts, Scope, Selection, take_back_part
from raftd.shared import errors
from raftd.shared.limits import REQUEST_BYTES_MAX
from tests.support.nodes.via import a_server
from tests.support.waiting import BOUND_S


class Session:
    def __init__(self, client, capsys):
        self.client, self._capsys = client, capsys

    async def undelete(self, *flags):
        """Return the status, and what was written to standard error by the command."""
        self._capsys.readouterr()
        line = [
            f"--endpoints={self.client.endpoints[0]}",
            f"--timeout={BOUND_S}s",
            "undelete",
            "a/",
            "--prefix",
        ]
        status = await trio.to_thread.run_sync(run, [*line, "--yes", *flags])
        return status, self._capsys.readouterr().err

    async def keys(self):
        return [pair.key.decode() for pair in (await self.client.get("a/", prefix=True, keys_only=True)).kvs]

    async def fill(self, count, value="v"):
        for at in range(0, count, TXN_OPERATIONS):
            numbers = range(at, min(count, at + TXN_OPERATIONS))
            await self.client.txn(success=[put_request(f"a/{number:05}", value) for number in numbers])

    async def delete(self, key, **options):
        return (await self.client.delete(key, **options)).header.revision


@pytest.fixture
async def session(tmp_path, capsys):
    async with a_server(tmp_path, "proxy") as (address, _), Client([address], timeout=BOUND_S) as client:
        yield Session(client, capsys)


async def test_keys_with_a_lease_come_back_only_on_request(session):
    lease = (await session.client.lease_grant(1000)).ID
    await session.client.put("a/kept", "v")
    await session.client.put("a/held", "v", lease=lease)
    revision = await session.delete("a/", prefix=True)
    await session.client.put("a/lock", "v", lease=lease)
    await session.client.lease_revoke(lease)
    status, said = await session.undelete()
    assert (status, "leaving out 1" in said, await session.keys()) == (0, True, ["a/kept"])
    assert (await session.undelete("--leased", f"--deletion={revision}"))[0] == 0
    assert await session.keys() == ["a/held", "a/kept"]


async def test_an_exact_restore_leaves_a_held_lock_alone(session):
    revision = (await session.client.put("a/old", "v")).header.revision
    await session.client.put("a/lock", "v", lease=(await session.client.lease_grant(1000)).ID)
    await session.client.put("a/new", "v")
    assert (await session.undelete("--exactly", f"--rev={revision}"))[0] == 0
    assert await session.keys() == ["a/lock", "a/old"]


async def test_several_deletions_are_listed_and_none_is_guessed(session):
    began_s = int(time.time())
    with trio.fail_after(BOUND_S):  # a node knows the times from its first sample with a leader on
        while not await revision_times(session.client, [(await session.client.put("b", "")).header.revision]):
            pass
    await session.fill(4)
    earlier, later = await session.delete("a/00000"), await session.delete("a/00001", range_end="a/00003")
    status, said = await session.undelete()
    assert (status, await session.keys()) == (1, ["a/00003"])
    rows = re.findall(r"^revision (\d+), (.+) UTC: deleted (.+)$", said, re.MULTILINE)
    assert [(int(at), what) for at, _, what in rows] == [
        (earlier, "a/00000"),
        (later, "2 keys, including a/00001"),
    ]
    assert began_s <= datetime.fromisoformat(rows[0][1]).replace(tzinfo=UTC).timestamp() <= time.time()
    assert (await session.undelete(f"--deletion={later}"))[0] == 0
    assert (await session.undelete())[0] == 1, "the remaining one is not the newest"
    await session.delete("a/00003")
    assert (await session.undelete(f"--deletion={earlier}"))[0] == 0
    assert await session.keys() == ["a/00000", "a/00001", "a/00002"]


@pytest.mark.parametrize(("count", "value_bytes"), [(REVERT_KEYS_MAX + 1, 1), (2000, 1000)])
@pytest.mark.sample(first=1)
async def test_a_large_deletion_comes_back_over_an_interruption(session, monkeypatch, count, value_bytes):
    async def interrupted(*_):
        raise NotDone(errors.UNAVAILABLE, "interrupted")

    await session.fill(count, "v" * value_bytes)
    await session.delete("a/", prefix=True)
    parts = [take_back_part, interrupted]
    with monkeypatch.context() as patch:
        patch.setattr(
            "clientctl.cli.keys.undelete.take_back_part", lambda *arguments: parts.pop(0)(*arguments)
        )
        status, said = await session.undelete()
    done = len(await session.keys())
    assert (status, f"{done} of {count} keys" in said) == (3, True)
    status, said = await session.undelete()
    assert (status, f"{count - done} still missing" in said, len(await session.keys())) == (0, True, count)


async def test_a_value_that_leaves_no_room_for_its_guard_is_refused(session):
    """Writing it without one could overwrite a newer value."""
    client = session.client
    largest = bytes(REQUEST_BYTES_MAX - put_request("a/large", bytes(1 << 20)).ByteSize() + (1 << 20))
    await client.put("a/large", largest)
    revision = await session.delete("a/", prefix=True)
    (part,) = [part async for part in Parts(client, Selection(b"a/", b"a0", revision - 1))]
    with pytest.raises(NotDone, match="too large"):
        await take_back_part(client, part)
    assert await client.get_value("a/large") is None


async def test_only_the_keys_that_are_written_meanwhile_are_left_alone(session):
    client = session.client
    await session.fill(300)
    revision = await session.delete("a/", prefix=True)
    (part,) = [part async for part in Parts(client, Selection(b"a/", b"a0", revision - 1, Scope.DELETION))]
    await client.put("a/00007", "newer")
    await client.put("a/00100-neighbour", "v")
    assert await take_back_part(client, part) == 1
    assert (len(await session.keys()), (await client.get("a/00007")).kvs[0].value) == (301, b"newer")


async def test_the_advice_for_several_deletions_brings_back_keys_that_were_created_between_them(session):
    for key in ("a/earlier", "a/later"):
        await session.client.put(key, "v")
        await session.delete(key)
    for _ in range(2):
        status, said = await session.undelete()
        advice = re.findall(r"--(?:rev|deletion) \d+", said)[0]
        assert (status, (await session.undelete(*advice.split()))[0]) == (1, 0)
    assert await session.keys() == ["a/earlier", "a/later"]


async def test_a_single_older_deletion_is_named_but_not_guessed(session):
    await session.fill(2)
    older = await session.delete("a/00000")
    await session.delete("a/00001")
    await session.client.put("a/00001", "again")
    status, said = await session.undelete()
    assert (status, "several" in said, await session.keys()) == (1, False, ["a/00001"])
    assert said.endswith(f"--deletion {older}\n")
