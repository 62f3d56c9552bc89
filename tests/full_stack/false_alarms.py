"""Sets off each automatic reaction at random although nothing has failed, like FoundationDB's BUGGIFY.

Only the suspicions are faked. The reactions are the product's own, and must fail no call.
"""

from collections.abc import Callable
from contextlib import ExitStack
from unittest.mock import patch

import trio

from clientctl.connection.pipeline_driver import PipelineDriver
from proxyd.cluster.leader_watch import LeaderWatch, Lost
from raftd.duties.health import check
from raftd.services.auth.authentication import Authenticator
from raftd.shared import errors
from raftd.shared.session.hedging import Hedging
from tests.full_stack.cluster import Cluster

CHANCE = 0.1
"""Of a false alarm at each call of the library, and at each update that a proxy receives."""
DELAY_S = 0.1
HASTY_S = 0.01
VERDICT_S = (0.3, 2.5)


class FalseAlarms(ExitStack):
    """`begin` fakes one of the `SUSPICIONS` in all programs, until `close`."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._world, self._story = cluster.world, cluster.story
        self._random = cluster.world.random("false alarms")

    def begin(self, suspicion: str) -> None:
        SUSPICIONS[suspicion](self)

    def _wrap(self, owner: object, name: str, wrapper: Callable[..., object]) -> None:
        real = getattr(owner, name)
        self.enter_context(patch.object(owner, name, lambda *arguments: wrapper(real, *arguments)))

    def _is_due(self, what: str) -> bool:
        if is_due := self._random.random() < CHANCE:
            self._story.tell(f"false alarm: {what}")
        return is_due

    def overdue_reads(self) -> None:
        self._story.tell("false alarm: all reads are overdue")
        self.enter_context(patch.object(Hedging, "overdue_after_s", HASTY_S))

    def silent_endpoint(self) -> None:
        def leave(driver: PipelineDriver) -> None:
            driver.link.failed(driver._current_link, errors.NO_ANSWER.status())

        def wake(real, driver: PipelineDriver) -> None:
            real(driver)
            if driver._current_link and self._is_due("the library leaves its endpoint"):
                process = self._world.running
                self._world.after(self._random.uniform(0, DELAY_S), lambda: process.call(leave, driver))

        self._wrap(PipelineDriver, "wake", wake)

    def silent_node(self) -> None:
        async def next_updates(real, watch: LeaderWatch, address: str, *arguments):
            if self._is_due("a proxy finds a node silent"):
                watch._table.on_silent(address)
                await trio.sleep(self._random.uniform(0, DELAY_S))
                if len(watch.links) > 2 and self._random.getrandbits(1):
                    raise Lost("a false alarm")
            return await real(watch, address, *arguments)

        self._wrap(LeaderWatch, "_next_updates", next_updates)

    def overdue_member(self) -> None:
        suspect, until = 0, 0.0

        def judge(real, reports, voters, *arguments):
            nonlocal suspect, until
            if self._world.now >= until:
                suspect = self._random.choice(sorted(voters))
                until = self._world.now + self._random.uniform(*VERDICT_S)
                self._story.tell(f"false alarm: the work of {suspect:x} is overdue")
            return real(reports, voters, *arguments)._replace(overdue=frozenset([suspect]))

        self._wrap(check, "judge", judge)

    def lost_leader(self) -> None:
        """A node loses its leader in the very turn in which a call has passed the gate."""
        next_at = 0.0

        def enter(real, authenticator: Authenticator, *arguments) -> None:
            nonlocal next_at
            real(authenticator, *arguments)
            node = authenticator._node
            if node.has_leader and self._world.now >= next_at and self._is_due("a node loses its leader"):
                if node.is_leader:
                    next_at = self._world.now + self._random.uniform(*VERDICT_S)
                    node.transfer_leadership()
                else:
                    node.raft._become_pre_candidate()
                node._turn_now()

        self._wrap(Authenticator, "_start_call", enter)


SUSPICIONS = {
    fake.__name__.replace("_", "-"): fake
    for fake in (
        FalseAlarms.overdue_reads,
        FalseAlarms.silent_endpoint,
        FalseAlarms.silent_node,
        FalseAlarms.overdue_member,
        FalseAlarms.lost_leader,
    )
}
