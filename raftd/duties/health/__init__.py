"""Decides which members are sick, mainly from how long their work has been waiting.

Each member measures its own waiting times (`waits`), and reports them to the others (`check`). The leader
compares the reports, and each member derives its actions from the result (`rule`).

A long wait alone is only grounds for suspicion, so it merely causes work to be moved elsewhere. To turn its
clients away, a member must know that their calls cannot get through. That is why `waits` also counts bytes,
which distinguishes a dead network path from a slow one.

Slow syncs are also detected in two other places, which have to work even when this package cannot:
- `raftd.core.leader` steps down if the other members have overtaken its hung sync. By contrast, the
  leadership transfer that this package requests needs a healthy majority, and health reports from the same
  term.
- `raftd.monitoring.liveness` gets the process restarted. It needs neither a leader nor a comparison with
  other members.

Each member is compared with the majority, so a problem that affects all members makes none of them sick. An
idle cluster has no waiting work, so a wrong MTU is only noticed at the first large write, or by `doctor`.
"""
