"""The states of the cluster in which a leader refuses or delays the writes of clients."""

import trio


class WriteGates:
    """`raftd.duties.alarms` sets these attributes."""

    lacks_space = False
    """True if any member has the NOSPACE alarm, as far as this node knows. A leader then refuses commands
    that add data, before they enter the log."""
    is_corrupt = False
    """True if members have different data and no majority agrees. A leader then refuses all clients'
    writes."""
    write_stall: trio.Event | None = None
    """While a member is reclaiming space, or the alarms are not known yet: the event that a leader's session
    streams wait for."""

    def __init__(self) -> None:
        self.alarms_known = trio.Event()
        """Set once this node has learned the other members' alarms, which it forgets when it stops."""

    def stall_writes(self, is_stalled: bool) -> None:
        """Begin or end a write stall."""
        if is_stalled and self.write_stall is None:
            self.write_stall = trio.Event()
        elif not is_stalled and self.write_stall is not None:
            self.write_stall.set()
            self.write_stall = None
