"""What a proxy knows about one node."""

import math
from dataclasses import dataclass, field

from raftd.shared.pb.table_pb2 import TableAlarms


@dataclass(slots=True, eq=False)
class NodeView:
    """The last reported state of the node at one address. `live` is True while its stream is open. `heard_at`
    is the time of the last update, on Trio's clock. `led_term` is the last term in which the node reported
    itself as leader. `alarms` is None if the node's last update had no alarms field."""

    address: str
    member_id: int = 0
    term: int = 0
    leader: int = 0
    led_term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    revision: int = 0
    policy: int = 0
    alarms: TableAlarms | None = None
    heard_at: float = -math.inf
    pause_s: float = 0.0
    """How long after its last update the next one is due."""
    live: bool = False
    leaving: bool = False
    silent: bool = False
    is_path_broken: bool = False
    """True if its updates arrive, but calls do not get through."""
    lag_s: float = 0.0
    """How far the node was behind at its last update: the time since another node applied the first entry
    that this node lacked."""
    avoided_until: float = -math.inf
    """Until this time, the node gets reads only as a last resort, because another node has answered a hedged
    read first."""
    was_usable: bool = False
    round_trip_s: float | None = None
    """From this proxy; None until it has been measured."""
    quorum_round_trip_s: float = 0.0
    """From the node to the leader or, if it leads, to a majority."""
    reads_in_flight: dict[object, float] = field(default_factory=dict)
    """When each unanswered batch of reads was sent, oldest first."""

    @property
    def network_s(self) -> float:
        """The network's share of the time for a linearizable read at this node, or for a write if it
        leads."""
        return (self.round_trip_s or 0.0) + self.quorum_round_trip_s
