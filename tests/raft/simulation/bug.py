"""What all bugs share: the real core, or the simulated disk, with one part replaced by a broken one."""

from collections.abc import Mapping
from typing import Any, ClassVar

from raftd.core.follower import Follower
from raftd.core.leader import Leader
from raftd.core.log import Log
from raftd.core.progress import Progress
from raftd.core.raft import Raft
from raftd.core.replica import Replica
from raftd.kv.evaluate.evaluator import Evaluator
from tests.raft.simulation.campaign import run_seed
from tests.raft.simulation.disk import Disk
from tests.raft.simulation.simulation import Simulation


class Bug(Raft):
    """The real core, into which a subclass puts broken parts, or which it puts on a broken disk."""

    first_seed: ClassVar[int] = 10_000
    """Where `make test` begins to search."""
    seeds_max: ClassVar[int] = 60
    focus: ClassVar[Mapping[str, Any]] = {}
    """The settings with which the bug shows often."""
    leader_class: ClassVar[type[Leader]] = Leader
    follower_class: ClassVar[type[Follower]] = Follower
    replica_class: ClassVar[type[Replica]] = Replica
    log_class: ClassVar[type[Log]] = Log
    progress_class: ClassVar[type[Progress]] = Progress
    disk_class: ClassVar[type[Disk]] = Disk
    decisions_class: ClassVar[type[Evaluator]] = Evaluator

    @classmethod
    def run_seed(cls, seed: int) -> Simulation:
        """One history of a cluster of such nodes. Raises HistoryFailed when the bug shows."""
        return run_seed(
            seed,
            make_raft=cls,
            make_disk=cls.disk_class,
            make_decisions=cls.decisions_class,
            focus=cls.focus,
        )

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._replica.__class__ = self.replica_class
        self._replica.log.__class__ = self.log_class
        self._role.__class__ = self.follower_class

    def _become_follower(self, term: int, leader: int | None, wait_ticks: int | None = None) -> None:
        super()._become_follower(term, leader, wait_ticks)
        self._role.__class__ = self.follower_class

    def _become_leader(self, election) -> None:
        super()._become_leader(election)
        assert isinstance(self._role, Leader)
        self._role.__class__ = self.leader_class
        for progress in self._role.progress.values():
            progress.__class__ = self.progress_class
