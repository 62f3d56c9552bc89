"""Watches: which client watches which keys, how far each watch has progressed, and where the events come
from.

`hub` is the synchronous core, and `publisher` feeds it events. `raftd.services.watch` speaks etcd's protocol
with the clients.
"""
