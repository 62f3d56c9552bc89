"""Simulates the whole path: the real clients, proxyd and raftd, from the call to LMDB, with faults.

    python -m tests.whole_path --seeds 0:100      histories; the first that fails is shrunk and printed
    python -m tests.whole_path --seed 17          the story of one; --log adds the servers' logs
    python -m tests.whole_path --replay FILE      a story is a script
    python -m tests.whole_path --bugs             puts bugs back, and says what catches each

Only the operating system is simulated (`system`). A seed makes a script (`generation`): what `clients`, the
`administrator` and `faults` do when. `play` runs it on a `cluster`, and `ending` heals that and judges it.
"""
