"""Decides who is sick mainly by one measure: how long has work been waiting?

Each member takes that measure (`waits`), and tells the others (`check`). The leader compares them, and each
member derives its actions from the result (`rule`).

Age alone is a suspicion, so it only moves work elsewhere. To turn its clients away, a member must know that
their calls cannot get through. That is why `waits` also counts bytes, which tell a dead path from a slow one.

A slow sync is judged in two more places, which must work when this package cannot:
- `raftd.core.leader` resigns if the others have overtaken its hung sync. The handover that is asked for here
  needs a healthy majority, and the vitals of the same term.
- `raftd.monitoring.liveness` has the process restarted. It needs no leader, and compares with nobody.

The comparison is with the majority, so shared trouble blames nobody. An idle cluster has no waits, and finds
a wrong MTU only with its first large write, or by `doctor`.
"""
