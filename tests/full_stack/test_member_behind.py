"""What each kind of client keeps while its member, n1, is behind.

A stock client loses nothing that it keeps on an etcd in the same state. With three endpoints, our clients and
a proxy's see no error.
"""

import re

import pytest

from tests.full_stack.running import simulate

THIN = [f"3 n1 finds the path {node}>n1:2380 trickling for 10 s" for node in ("n2", "n3")]
SHORT_LOG = ["set TRIM_BATCH_ENTRIES 2", "set log_cache_bytes 0", "set FLUSH_DELAY_MS 200"]
CRASH = ["2.98 root-at-p1 puts b", "3 n1 is killed for 1 s"]


def imported(count):
    return [f"{3.01 + number / 100:.2f} root-at-p1 puts a with 10 KiB" for number in range(count)]


STATES = {
    "lags a little": [*THIN, *imported(5)],
    "lags far": [*THIN, *imported(14)],
    "replays its log": [*CRASH, "3 n1 applies nothing for 10 s", *imported(2)],
    "fetches a snapshot": [
        *(*SHORT_LOG, *CRASH, *THIN),
        *(f"3 n1 finds the path n1<{node}:2380 thin for 10 s" for node in ("n2", "n3")),
        *imported(40),
    ],
    "has no leader": ["3 n1 is cut off from nodes for 10 s", *imported(2)],
}
REPLIES = {"first-reply", "later-reply"}
WRITES = {"first-write", "later-write", *REPLIES}


def allowed_losses(state, compacts, kind, endpoints, login):
    """A "write" is lost if it is not executed promptly, and a "stream" if Go has to open another."""
    is_stock = kind == "go" and endpoints != "proxy"
    must_sign_in_there = (endpoints, login) == ("one", "password")
    if state.startswith("lags"):
        if must_sign_in_there and kind == "clientctl":
            return WRITES
        return REPLIES if is_stock and state == "lags far" else set()
    # No member can tell any more whether the compacted revisions had events for the watch.
    losses = {"watch"} if compacts else set()
    if is_stock:
        losses |= {"stream", *WRITES}
    if state == "has no leader":
        return losses | ({"lock", *WRITES} if is_stock or endpoints == "one" else set())
    if must_sign_in_there:
        losses |= {"go": {"lock"}, "library": set(), "clientctl": WRITES}[kind]
    return losses


@pytest.mark.sample("lags a little-anonymous-compaction", "replays its log-anonymous-none")
@pytest.mark.parametrize("compacts", [False, True], ids=["none", "compaction"])
@pytest.mark.parametrize("users", [0, 1], ids=["anonymous", "users"])
@pytest.mark.parametrize("state", STATES)
def test_clients_keep_what_they_have(tmp_path, state, users, compacts):
    check(tmp_path, state, users, 3.45 if compacts else None)


@pytest.mark.slow
@pytest.mark.parametrize("compacts_at", [3.3, 3.35, 3.4, 3.9])
def test_a_compaction_may_coincide_with_the_move(tmp_path, compacts_at):
    check(tmp_path, "lags a little", 0, compacts_at)


def check(tmp_path, state, users, compacts_at):
    compacts = compacts_at is not None
    lines = [
        *(f"set users {users}", "set proxies 1", "0 administrator lets n3 lead"),
        "0 n2 is cut off from proxies for 2.9 s",  # so that the proxy watches at n1
        "2 root-at-p1 holds watches, leases and locks for 13 s",
        *STATES[state],
        *([f"{compacts_at} root-at-p1 compacts all but 0 revisions"] if compacts else []),
        "19 root-at-p1 reads b",
    ]
    (tmp_path / "story").write_text("\n".join(lines))
    story = simulate("--replay", tmp_path / "story")
    told = re.findall(r"holder (\w+ \w+ \w+) loses:(.*)", story)
    assert len(told) == (15 if users else 9)
    assert ("n1: restarting from the snapshot" in story) == (state == "fetches a snapshot")
    losses = {name: set(lost.split()) - allowed_losses(state, compacts, *name.split()) for name, lost in told}
    assert not any(losses.values()), "\n".join(f"{name}: {lost}" for name, lost in losses.items() if lost)
