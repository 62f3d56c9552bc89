"""Lets a member that is behind serve its clients from the leader's state.

A read that waits for entries is sent to the leader too (`forwarder`), and the first answer counts. The leader
honours its read index, or obtains one (`answers`), so it stays linearizable even if that leader has been
deposed. `questions` has the request for each kind of read.

This exists because many programs know only the member on their own machine.
"""
