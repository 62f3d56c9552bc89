"""The faults that are injected into a leader, and how they are healed."""

import signal
from typing import Final, Literal, Protocol, get_args

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest

FaultName = Literal["kill", "term", "pause", "partition"]
FAULTS: tuple[str, ...] = get_args(FaultName)
_DISPLAY_NAMES = {"term": "stop", "pause": "freeze"}


def display_name(fault: str) -> str:
    """Return a fault's name in flags and messages, given its name in saved results."""
    return _DISPLAY_NAMES.get(fault, fault)


def check_voters(voters: int) -> None:
    """Raise ClusterFailed if this many members cannot replace their leader."""
    if voters < config.FAILOVER_VOTERS_MIN:
        raise ClusterFailed(
            f"a failover needs three voting members, and this cluster has {voters}; "
            "`raftd-bench failover --local` starts three on this machine"
        )


class Fault(Protocol):
    """A fault. `inject` returns immediately; `heal` brings the node back, waiting as necessary."""

    def inject(self, cluster: ClusterUnderTest, leader: str) -> None:
        """Inject the fault. Raises ClusterFailed if the leader's process is gone."""

    async def heal(self, cluster: ClusterUnderTest, leader: str) -> None:
        """Undo the fault. Raises ClusterFailed."""


class Kill:
    """SIGKILL: the process is gone, its connections break, its memory is lost."""

    sent = signal.SIGKILL

    def inject(self, cluster: ClusterUnderTest, leader: str) -> None:
        cluster.signal(leader, self.sent)

    async def heal(self, cluster: ClusterUnderTest, leader: str) -> None:
        await cluster.until_gone(leader)
        cluster.restart(leader)


class Term(Kill):
    """SIGTERM: a graceful stop, as in an upgrade. The leader should transfer leadership first."""

    sent = signal.SIGTERM


class Pause:
    """SIGSTOP: the process goes silent but its connections stay open, and it wakes up believing that it still
    leads."""

    def inject(self, cluster: ClusterUnderTest, leader: str) -> None:
        cluster.signal(leader, signal.SIGSTOP)

    async def heal(self, cluster: ClusterUnderTest, leader: str) -> None:
        cluster.signal(leader, signal.SIGCONT)


SIGNAL_FAULTS: Final[dict[str, Fault]] = {"kill": Kill(), "pause": Pause(), "term": Term()}
