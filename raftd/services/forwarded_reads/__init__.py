"""Lets a member that is behind serve its clients from the leader's state.

A read that waits for entries is sent to the leader too (`forwarder`), and the first answer counts. It already
has its read index, which the leader honours (`answers`), so it stays linearizable even if that leader has
been deposed. `questions` has the request for each kind of read.
"""
