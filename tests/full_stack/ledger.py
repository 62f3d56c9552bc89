"""The guarantees of updates, semaphores and queues, judged by the events of the store.

Every update, put and finished job writes a token of its own.
"""

from collections import Counter
from collections.abc import Callable, Iterator

from clientctl.recipes.queue.positions import DELAYED_START
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from tests.full_stack.story import Story
from tests.full_stack.vocabulary import COORDINATED
from tests.harness.histories.revisions import Keys, Revisions, apply

LIST, SEMAPHORE, QUEUE, RESULT = map(str.encode, COORDINATED)
JOBS, CLAIMS = QUEUE + b"/jobs/", QUEUE + b"/claims/"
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
0.030 clientctl-at-p1 runs a worker for {seconds} s with a timeout of {ms} ms
0.040 clientctl-at-n1 removes {size} jobs
0.600 clientctl-at-n2 retries the failed jobs
"""
"""A plot in which three clients compete in all three recipes."""


class Ledger:
    def __init__(self, story: Story, events: Callable[[], list[Event]]) -> None:
        self.outcomes: dict[bytes, bool | None] = {}
        """Whether each token was written, as far as its client was told."""
        self.attempts: dict[int, int] = {}
        """The count of attempts that a worker was given, by the revision of its claim."""
        self.removals: dict[bytes, bool] = {}
        """The jobs that an operator has tried to remove, and whether that is known to have succeeded."""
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
        taken, cancelled = Counter[bytes](), set[bytes]()
        for revision, changes in revisions.changes.items():
            before = revisions.keys[revision - 1]
            of_jobs = [event for event in changes if event.kv.key.startswith(JOBS)]
            if len(of_jobs) == 2:  # a retry moves a job, with its attempts
                old, new = sorted((event.kv for event in of_jobs), key=lambda pair: pair.version)
                if old.version or new.value != before[old.key].value:
                    yield f"a retry changes its job: revision {revision}"
                # Only an operator's retry makes a job ready at once, and its count starts again.
                for counts in (claims, taken) if new.key >= JOBS + DELAYED_START else ():
                    counts[new.key.removeprefix(JOBS)] = counts[old.key.removeprefix(JOBS)]
                changes = [event for event in changes if event not in of_jobs]
            for pair in (event.kv for event in changes):
                if pair.key == LIST:
                    *earlier, last = pair.value.split()
                    written[last] += 1
                    if earlier != before.get(LIST, KeyValue()).value.split():
                        yield f"an update overwrites another: revision {revision}"
                elif pair.key == RESULT or (pair.key.startswith(JOBS) and pair.version):
                    written[pair.value] += 1
                elif pair.key.startswith(CLAIMS) and pair.lease:
                    position = pair.key.removeprefix(CLAIMS)
                    if revision in self.attempts:
                        taken[position] += 1
                        # A claim also counts if its worker was cut off before it could learn of it.
                        if not taken[position] <= self.attempts[revision] <= claims[position] + 1:
                            yield f"the attempts of a job are miscounted: revision {revision}"
                    claims[position] += 1
                    if pair.version > 1 or JOBS + position not in before:
                        yield f"a job is claimed that is not free: revision {revision}"
            removed = [before[it.kv.key].value for it in changes if _is_removal(it)]
            results = sum(event.kv.key == RESULT for event in changes)
            if not results and all(job in self.removals for job in removed):
                cancelled.update(removed)
            elif len(removed) != results:
                yield f"a job and its result do not go together: revision {revision}"
        for job, is_removed in self.removals.items():
            if is_removed and job not in cancelled:
                yield f"a removed job has run to its end: {job!r}"
        for token, outcome in self.outcomes.items():
            if written[token] not in ((0, 1) if outcome is None else (outcome,)):
                yield f"a recipe misreports its write: {written[token]} times {token!r}, told {outcome}"


def _is_removal(event: Event) -> bool:
    return event.type == Event.DELETE and event.kv.key.startswith(JOBS)


def _below(keys: Keys, prefix: bytes) -> list[KeyValue]:
    return [pair for key, pair in keys.items() if key.startswith(prefix)]
