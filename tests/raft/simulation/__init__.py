"""Whole clusters of the real `raftd.core.Raft` on a fake network, disk and clock: one seed, one history.

No Trio, no thread, no clock: an event heap decides what happens next and one `random.Random` decides
everything else. `python -m tests.raft.simulation --seed N` replays a history;
`tests/raft/simulation/test_simulation.py` runs thousands.

    simulation.py   the event loop of one history: time, delivery, writes, clients
    convergence.py  the end phase: heals everything and demands liveness
    campaign.py     many histories: what they saw, and the report of a failure
    clients.py      writes and reads, and whether their answers may be true
    decisions.py    what the leader has evaluated before it proposes it, and its bugs
    changes.py      changes the members; who hears whom then
    members.py      how entries name the members
    node.py         what `raftd.node.node` is to the core: takes each Ready, writes, sends, applies
    disk.py         what survives a crash; writes complete in order, late
    snapshots.py    disks forget old entries; nodes that need these get the state of another
    journal.py      what happened last, in the syntax of the golden scripts
    nemesis.py      makes the faults happen, and ends them
    network.py      loss, duplication, delay, reordering, cut links
    faults.py       which faults a seed has, and how often
    checker.py      what must hold after every step
    notation.py     how events and messages read, here and in the golden scripts
    bug.py          what all broken variants of the core and of the disk share
    bugs.py         those that the simulation must catch
    member_bugs.py  those that change the members wrongly
"""
