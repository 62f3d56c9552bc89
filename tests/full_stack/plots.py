"""Steps that rarely come together by chance. A random script may have one such plot among its other steps.

Within a plot each blank has one value; `writer` and `proxied` are clients, the latter of p1.
"""

RETURN_TO_OFFICE = """
0.000 {writer} updates {key} 3 times if unchanged
0.100 administrator lets a follower lead
0.250 {writer} replaces {key}
0.400 administrator lets the former leader lead
0.600 {writer} updates {key} 3 times if unchanged
"""
RETURN_AFTER_LOST_ENTRIES = """
0.000 {proxied} updates {key} 3 times if unchanged
0.100 leader is cut off from nodes for 0.7 s
0.105 {proxied} puts {key} and gives up after 20 ms
0.110 {proxied} puts {key} and gives up after 20 ms
0.115 {proxied} puts {key} and gives up after 20 ms
1.100 administrator lets the former leader lead
1.250 {writer} updates {key} 3 times if unchanged
"""
COMPACTION_BEHIND_A_PROXY = """
0.000 {proxied} watches a..z
0.100 p1 is cut off from nodes for 0.4 s
0.110 clientctl-at-n1 puts {key} {count} times at once
0.300 clientctl-at-n1 compacts all but 0 revisions
0.450 p1 is cut off from nodes for 1.0 s
"""
LATE_WATCH = """
0.000 {proxied} watches a..z
0.050 {writer} updates {key} 13 times if unchanged
0.300 {proxied} watches a..z from 10 revisions ago
0.350 {proxied} watches a..z with previous values for {seconds} s
0.300 {writer} updates {key} {count} times if unchanged
0.355 {node} loses its connections
"""
CATCHING_UP_WITH_FAULTS = """
0.000 follower is killed for 0.5 s
0.010 {writer} updates {key} 13 times if unchanged
0.300 {writer} updates {key} 13 times if unchanged
0.500 leader has up to 20 ms to nodes for 0.4 s
0.620 {node} loses power for {seconds} s
"""
REPLACEMENT = """
0.000 administrator adds a member
0.300 administrator removes {node}
0.320 {node} is cut off from {others} for {seconds} s
"""
NEWCOMER_LEADS = """
0.000 follower is cut off from all for 2.5 s
0.010 administrator adds a member
0.600 administrator lets n4 lead
0.700 administrator removes {node}
0.800 administrator adds a member
"""
RESTART_ALONE = """
0.000 n1 runs store-flush 400 ms late for 0.5 s
0.010 user-admin takes a..c from {user}
0.250 n1 is killed for 0.05 s
0.250 n2 is killed for 1.5 s
0.250 n3 is killed for 1.5 s
0.400 plain-at-n1 reads a without asking the leader
0.400 clientctl-at-n1 reads b without asking the leader
"""

PLOTS = (
    RETURN_TO_OFFICE,
    RETURN_AFTER_LOST_ENTRIES,
    COMPACTION_BEHIND_A_PROXY,
    LATE_WATCH,
    CATCHING_UP_WITH_FAULTS,
    REPLACEMENT,
    NEWCOMER_LEADS,
    RESTART_ALONE,
)

SCALING_ONTO_A_HUNG_DISK = """
0.000 n1 has a disk that hangs for 4 s
1.100 administrator declares 1 members
2.500 {proxied} reads {key}
"""
"""Only for histories with declared members."""

SLOW_REVISION = "\n".join(
    [
        *(f"0.{number:02} worker-at-n1 puts a/{number} with 40 KiB" for number in range(14)),
        "2 root-at-p1 demands the next 14 events of a/..a0 within 48 s",
        *(f"3 p1 finds the path p1<n{number}:2379 trickling for 47 s" for number in range(1, 6)),
        "3.1 worker-at-n1 deletes a/..a0",
        "7 worker-at-n1 puts b",
        "8 worker-at-n1 compacts all but {back} revisions",
        *(f"{5 + 5 * number} administrator lets n{number} lead" for number in range(1, 6)),
        "51 worker-at-n1 reads b",
    ]
)
"""A deletion takes longer to reach a proxy than any move delay lasts, while the leader changes. It
comes before all faults, which could excuse a cancelled watch."""
SLOW_REVISION_FRAGMENT_BYTES = 20_000

MOVES = (
    """
    0.000 n1 moves to a new address
    0.500 n2 moves to a new address
    1.000 n3 moves to a new address
    1.100 {proxied} puts {key}
    """,
    """
    0.000 {node} moves to a new address
    0.400 leader swaps addresses with follower
    0.500 {proxied} puts {key}
    0.900 follower moves to a new address
    """,
)
"""Only for histories with moves."""
