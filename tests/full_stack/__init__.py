"""Simulates the whole path: the real clients, proxyd and raftd, from the call to LMDB, with faults.

    python -m tests.full_stack --seeds 0:100      histories; the first that fails is shrunk and printed
                                                  (--keep-going lists all that fail instead)
    python -m tests.full_stack --seed 17          the story of one; --log adds the servers' logs
    python -m tests.full_stack --replay FILE      a story is a script
    python -m tests.full_stack --bugs             puts bugs back, and says what catches each

Only the operating system is simulated (`system`). A seed draws features and makes a script (`generation`):
what `clients` (with `locks` and `recipes`), the `administrator`, the `user_admin`, the operator
(`maintenance`) and `faults` do when. `play` runs it on a `cluster`, `ending` heals that and judges it, and
`recoveries` restores, forces or bootstraps it again under load. `beliefs` checks the holders of locks.
The `uploader` of a continuous backup meets accidents of its `backup_storage`, and a `staging` cluster.
"""
