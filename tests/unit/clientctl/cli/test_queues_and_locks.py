"""The `queue` and `locks` commands, against a real server of either kind."""

import json
import os
import threading
from base64 import b64decode
from datetime import UTC, datetime

import pytest

from clientctl import Client
from clientctl.errors import LeaseLost
from clientctl.recipes.lock_listing import find_locks
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.recipes.workers import fail_for_good

THIS_PROCESS = f"(process {os.getpid()} on "


def test_an_operator_finds_and_repairs_jobs(at_either, either):
    queue = either.other.queue("q")
    queue.put("\x1b[2J" + "x" * 100, id="bad\nid")
    fail_for_good(either.other, "q")
    hung, ready = queue.put("hung"), queue.put("ready")

    def repair():
        with queue.take():
            status = json.loads(at_either("queue", "status", "q", "-wjson")[1])
            assert status.pop("oldest_ready_age") >= 0
            assert status == {"ready": 1, "delayed": 0, "running": 1, "failed": 1}
            assert at_either("queue", "status", "q")[1].splitlines()[1].split()[:4] == b"1 0 1 1".split()
            _, running, _, failed = at_either("queue", "list", "q")[1].decode().splitlines()
            assert THIS_PROCESS in running
            assert "LookupError: no such" in failed
            assert failed.isprintable()
            assert failed.endswith("x…")
            assert at_either("queue", "remove", "q", hung) == (0, f"removed {hung}\n".encode())

    with pytest.raises(LeaseLost):
        repair()
    status, printed = at_either("queue", "retry", "q", ready, "bad\nid", "-wjson")
    assert (status, json.loads(printed)) == (1, {"retried": ["bad\nid"], "not_found": [ready]})
    assert f"no failed job with the ID {ready}" in at_either.stderr
    listed = json.loads(at_either("queue", "list", "q", "--state=ready", "-wjson")[1])["jobs"]
    assert [(job["id"], len(b64decode(job["value"]))) for job in listed] == [(ready, 5), ("bad\nid", 104)]


def test_a_list_says_how_to_continue(at_either, either):
    ids = [either.other.queue("q").put("") for _ in range(3)]
    first = at_either("queue", "list", "q", "--limit=2")[1].decode()
    rest = at_either("queue", "list", "q", *at_either.stderr.split()[-2:])[1].decode()
    assert [(job_id in first, job_id in rest) for job_id in ids] == [(True, False)] * 2 + [(False, True)]
    assert not at_either.stderr


@pytest.mark.parametrize("arguments", [["", "id"], ["q", ""], ["q"], ["q", "id", ""]])
def test_an_unset_variable_removes_nothing(at_either, either, arguments):
    either.other.queue("q").put("job", id="id")
    assert at_either("queue", "remove", *arguments) == (2, b"")
    assert either.other.queue("q").length() == 1


def test_locks_shows_each_kind_with_its_holders_and_waiters(at_either, either):
    def wait():
        with client.lock("a/lock"):
            pass

    client, began = either.other, datetime.now(UTC).replace(microsecond=0)
    client.put("a/service/1f", "not a lock", ttl=600)
    pool, waiter = client.semaphore("a/pool", 3), threading.Thread(target=wait)
    with (
        client.lock("a/lock"),
        client.lock("b/lock"),
        pool.new_permit(),
        pool.new_permit(),
        client.election("a/office").campaign("\x1b[2Jann"),
    ):
        waiter.start()
        block_until(lambda: client.get("a/lock/", prefix=True).count == 2)
        locks = json.loads(at_either("locks", "a/", "-wjson")[1])["locks"]
        lines = at_either("locks")[1].decode().splitlines()
    waiter.join()
    assert [(b64decode(it["name"]), it["kind"], len(it["holders"]), it["waiters"]) for it in locks] == [
        (b"a/lock", "lock", 1, 1),
        (b"a/office", "election", 1, 0),
        (b"a/pool", "semaphore", 2, 0),
    ]
    for holder in (*locks[0]["holders"], *locks[2]["holders"]):
        assert THIS_PROCESS in holder["holder"]
        assert abs(datetime.fromisoformat(holder["since"]) - began).total_seconds() < 600
    assert len(lines) == 6
    assert all(line.isprintable() for line in lines)
    assert "ann" in lines[2]


async def test_a_holder_that_has_waited_holds_since_its_predecessor_left(either):
    leases = [either.other.lease_grant(600).ID for _ in range(3)]
    created = [either.other.put(f"L/{lease:x}", lease=lease).header.revision for lease in leases]
    async with Client(either.endpoints) as client:

        async def turn():
            ((holder,),) = (lock.holders for lock in await find_locks(client, b"L", BOUND_S))
            return holder.since_revision

        assert await turn() == created[0]
        await client.delete(f"L/{leases[1]:x}")  # a waiter gives up
        assert await turn() == created[0]
        released = (await client.delete(f"L/{leases[0]:x}")).header.revision
        assert await turn() == released
