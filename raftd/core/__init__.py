"""The Raft consensus algorithm, as a pure state machine.

This package has no side effects. It imports only the standard library, and has no clock, randomness, disk,
network or logging of its own. Time comes in as ticks, randomness as a `random.Random`, and all work to be
done goes out in a `Ready`. One seed therefore gives one history, and a whole cluster can run in a test.

THE PROTOCOL IN ONE PAGE

Nodes keep a *log* of entries. An entry is *committed* when a majority has it on disk, and is then *applied*,
in order, by each node. Time is divided into *terms*; each term has at most one *leader*, and only the leader
appends.

Elections (§5.2). The followers of a silent leader campaign after one election timeout, each in its own slot,
the highest id first. The first election and all retries use the paper's random timers. A node first asks
whether it would win (PreVote, thesis §9.6); if two equally qualified candidates make their first attempt at
the same time, the one with the lower id yields. Only if a majority agrees does it increment its term, vote
for itself, persist both and request votes.

A voter rejects candidates while it has a live leader, votes once per term, and only for a log at least as
up-to-date as its own (§5.4.1). When its stream from the leader breaks, a follower starts a PreVote within
milliseconds, and voters whose own stream broke agree at once. So a new leader may be elected in less than an
election timeout, which rules out leader leases.

Replication (§5.3). Each AppendEntries identifies the entry that precedes it. A follower whose log differs
there rejects it and reports where its conflicting term begins, so the leader backs up by whole terms. Once
the logs match, appends are pipelined. The leader sends entries while it is still writing them to its own
disk, and counts itself only when that write is done.

Commitment (§5.4.2). A leader commits by counting replicas only for entries of its own term, which commits all
earlier entries too. It therefore begins its term with a no-op entry. Followers are notified at once.

Lost entries. The leader broadcasts how far each member's log is known to reach. If a member comes back with a
shorter log, say from an old disk image, any later leader can therefore tell it that it has lost entries.
Until then it gets no votes, and its vote does not count for a candidate whose log lacks those entries.

Snapshots (§7). Each node trims old entries once its state machine has flushed them. A follower that needs
trimmed entries is told where the leader's log begins; it fetches a snapshot and restarts from that.

Membership (thesis §4). A membership entry takes effect as soon as it is appended. Each change adds, removes
or promotes one member, so the old and new majorities overlap. A learner receives entries but is part of no
quorum.

Reads (thesis §6.4). A read is safe at the leader's commit index once a majority has confirmed the leadership
after the read arrived. The reader then waits until that index is applied. Followers ask the leader for it.

Stepping down. A leader steps down when a majority has been silent for an election timeout (CheckQuorum), when
it sees a newer term, or when its disk hangs while a majority's disks make progress. It can also transfer
leadership (thesis §3.10).

A WRITE, STEP BY STEP

    leader                                              follower
    propose() ── log.append_new
    ready()   ── messages: AppendEntries ─────────────▶ step() ── log.merge
                 entries ──▶ disk                        ready() ── entries ──▶ disk
                                                                   messages_after_write: AppendEntriesReply
    step()    ◀───────────────────────────────────────────────────────┘
    on_written() ── advance_commit: a majority holds it
    ready()   ── committed ──▶ apply
                 messages: Heartbeat (commit) ────────▶ step() ── ready() ── committed ──▶ apply

THE FILES, IN READING ORDER

    messages.py            the messages between nodes
    ready.py               what the caller must do, and in what order
    config.py              limits and timers
    quorum.py              majority arithmetic
    members.py             the membership according to the log
    log.py                 the in-memory part of the log, and its applied, commit and durable indexes
    lost_entries.py        how far each member's log is known to reach
    replica.py             state shared by all roles: term, vote, log, clock, pending writes, outbox
    progress.py            a leader's view of one follower
    send_delay.py          batching for followers that the quorum does not need
    read_index.py          ReadIndex, at the leader and at a follower
    follower.py            the three roles, each with the state that only it needs
    candidate.py
    leader.py
    proposal.py            the results of a proposal
    message_validation.py  detecting malformed messages
    stale_messages.py      replies to messages of an older term
    status.py              a node's status report
    raft.py                the entry point: dispatch and role transitions

Roles change their own state, the log and the outbox; only `Raft` changes the role. An invalid call by the
node fails an assertion; an invalid message from a peer is counted and dropped.
"""
