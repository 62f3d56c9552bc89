"""Checks the replies that clients received: linearizability, exactly-once writes, lease durations, gapless
watches, mutual exclusion of locks, and permissions.

    history = History()
    call = history.begin("c1", PutRequest(key=b"a", value=b"c1-1"), now)
    call.answer(response, now)          # or call.refuse(now); without either its outcome is unknown
    verdict = check(history, events)    # all events of the store, from its first revision to its last
    assert not verdict.problems

Revisions say in which order the store claims to have worked. So the check verifies one order instead of
searching for one, and always comes to a verdict. `events` need no trust: each must have its cause in a call.

All times are seconds of one clock. No two puts may have the same value, and no two leases the same ID.
`records` has what clients note, `check` the entry point. Nothing here does I/O.
"""
