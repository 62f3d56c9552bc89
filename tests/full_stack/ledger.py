"""The guarantees of updates, semaphores and queues, judged by the events of the store.

Every update, put and finished job writes a token of its own.
"""

from collections import Counter
from collections.abc import Callable, Iterator

from raftd.shared.pb.kv_pb2 import Event, KeyValue
from tests.full_stack.story import Story
from tests.full_stack.vocabulary import COORDINATED
from tests.histories.revisions import Keys, Revisions, apply

LIST, SEMAPHORE, QUEUE, RESULT = map(str.encode, COORDINATED)
JOBS, CLAIMS, WORKERS = (QUEUE + part for part in (b"/jobs/", b"/claims/", b"/workers/"))
PERMITS = 2
CONTENTION = """
0.000 clientctl-at-p1 appends to the list {size} times at once
0.000 clientctl-at-n1 works on 3 jobs for {ms} ms
0.000 clientctl-at-n2 holds 2 permits for {seconds} s
0.002 clientctl-at-n1 appends to the list {size} times at once
0.005 clientctl-at-n2 fails at a job after {ms} ms
0.010 clientctl-at-n1 holds {size} permits for 0.05 s
0.010 clientctl-at-p1 works on {size} jobs for 5 ms
0.020 clientctl-at-n2 queues 5 jobs
"""
"""A plot in which three clients compete in all three recipes."""


class Ledger:
    def __init__(self, story: Story, events: Callable[[], list[Event]]) -> None:
        self.outcomes: dict[bytes, bool | None] = {}
        """Whether each token was written, as far as its client was told."""
        self.attempts: dict[int, int] = {}
        """The count of attempts that a worker was given, by the revision of its claim."""
        self._story, self._events = story, events

    def stored(self, prefix: bytes) -> list[KeyValue]:
        """Return the keys below `prefix` at the replica that is furthest ahead."""
        found: dict[bytes, KeyValue] = {}
        for event in self._events():
            apply(event, found)
        return _below(found, prefix)

    def admitted(self, revision: int) -> None:
        """Check the order when the key created at `revision` gets a permit."""
        older = [pair for pair in self.stored(SEMAPHORE) if pair.create_revision < revision]
        if len(older) >= PERMITS:
            self._story.fail(
                "a permit is granted out of turn", f"{len(older)} keys precede revision {revision}"
            )

    def problems(self) -> Iterator[str]:
        revisions, written, claims = Revisions(self._events()), Counter[bytes](), Counter[bytes]()
        for revision, changes in revisions.changes.items():
            before = revisions.keys[revision - 1]
            for pair in (event.kv for event in changes):
                if pair.key == LIST:
                    *earlier, last = pair.value.split()
                    written[last] += 1
                    if earlier != before.get(LIST, KeyValue()).value.split():
                        yield f"an update overwrites another: revision {revision}"
                elif pair.key == RESULT or (pair.key.startswith(JOBS) and pair.version == 1):
                    written[pair.value] += 1
                elif pair.key.startswith(CLAIMS) and pair.version:
                    claims[pair.key] += 1
                    if self.attempts.get(revision, claims[pair.key]) != claims[pair.key]:
                        yield f"the attempts of a job are miscounted: revision {revision}"
                    if pair.version > 1 or not _is_its_turn(pair, revisions):
                        yield f"a job is claimed out of turn: revision {revision}"
            removed = sum(event.type == Event.DELETE and event.kv.key.startswith(JOBS) for event in changes)
            if removed != sum(event.kv.key == RESULT for event in changes):
                yield f"a job and its result do not go together: revision {revision}"
        for token, outcome in self.outcomes.items():
            if written[token] not in ((0, 1) if outcome is None else (outcome,)):
                yield f"a recipe misreports its write: {written[token]} times {token!r}, told {outcome}"


def _below(keys: Keys, prefix: bytes) -> list[KeyValue]:
    return [pair for key, pair in keys.items() if key.startswith(prefix)]


def _is_its_turn(claim: KeyValue, revisions: Revisions) -> bool:
    """True if, at some time during the worker's wait, each free job before its own had a worker ahead."""
    job = JOBS + claim.key.removeprefix(CLAIMS)
    joined = revisions.keys[claim.mod_revision - 1][b"%b%x" % (WORKERS, claim.lease)].create_revision
    for keys in (revisions.keys[revision] for revision in range(joined, claim.mod_revision)):
        free = [pair.key for pair in _below(keys, JOBS) if CLAIMS + pair.key.removeprefix(JOBS) not in keys]
        ahead = sum(worker.create_revision < joined for worker in _below(keys, WORKERS))
        if job in free and sum(key < job for key in free) <= ahead:
            return True
    return False
