"""Every state that a small cluster of the real `raftd.core.Raft` can reach, with crashes, and with messages
lost, repeated and reordered.

`python -m tests.raft.exhaustive` searches one scope; `tests/raft/exhaustive/test_exhaustive.py` has those of
`make test` and of `make campaign`. After each step the properties of the paper's Figure 3 must hold.

    scope.py        the bounds: terms, entries, heartbeats, the logs at the start
    subjects.py     the scopes for reads, learned commits, transfers and member changes
    node.py         all states of one node; computes each of its steps once, by the core
    images.py       tells when two cores are in the same state
    messages.py     the set of all messages that were sent
    moves.py        what a node can do with the messages that it may get
    search.py       all states of the cluster, breadth first
    properties.py   what must hold
    story.py        the path to a fault, as a golden script

A state is left out only if another one that is visited allows all that it does:

- A message stays deliverable for ever. So a state with more messages allows all that one with fewer does.
- A step that only sends, and changes no node, is therefore taken at once.
- Replies that their receiver ignores from now on are forgotten.

Two nodes are never taken for each other: the core prefers the greater id of two equal candidates.

No log is trimmed here: `tests/raft/simulation` does that.
"""
