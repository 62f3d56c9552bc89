"""Logs the entries and reads that take longer than --warning-apply-duration."""

from typing import Any

from raftd.core.messages import Entry, EntryKind
from raftd.kv.auth.policy import Policy
from raftd.kv.schema.payload_codec import decode_payload
from raftd.node.read import Read
from raftd.serving.usage.operations import OF_KIND, Keys, first_keys, logged_range
from raftd.serving.usage.slow_log import APPLY_S, SlowLog


class SlowWork:
    """Collects the durations of slow entries and reads, and logs them. The log lines begin with the same
    words as etcd's."""

    def __init__(self, threshold_s: float = APPLY_S) -> None:
        self.log = SlowLog("apply request took too long", threshold_s)
        self._slow_entries: dict[int, float] = {}

    def note(self, entry: Entry, took_s: float) -> None:
        """Record how long an entry took, on the thread that has applied it."""
        if took_s > self.log.threshold_s:
            self._slow_entries[entry.index] = took_s

    def on_applied(self, entry: Entry, policy: Policy) -> None:
        """If an entry was slow, log it. The line describes its largest deferred command, or else its first
        changed key."""
        took_s = self._slow_entries.pop(entry.index, 0.0)
        if not took_s or entry.kind is not EntryKind.COMMANDS or not self.log.is_due(""):
            return
        payload = decode_payload(entry.payload)
        commands = [
            (len(request), kind, key, request, payload.users[index] if payload.users else "")
            for index, group in enumerate(payload.groups)
            for kind, key, request in zip(group.kinds, group.keys, group.requests, strict=True)
        ]
        changed = [key for write_set in payload.write_sets for key in write_set.keys]
        fields: dict[str, object] = {"index": entry.index, "entry_bytes": len(entry.payload)}
        fields["commands"] = len(commands) + sum(
            [len(write_set.sequences) for write_set in payload.write_sets]
        )
        if commands:
            _, kind, key, request, user = max(commands)
            fields["operation"] = operation = OF_KIND.get(kind, "internal")
            fields.update(logged_range(Keys(operation, key) if key else first_keys(operation, request)))
            if user:
                fields["user"] = policy.name_of(user)
        elif changed:
            fields.update(logged_range(Keys("", changed[0])))
        self.log.write(took_s, fields)

    def on_read(self, read: Read[Any]) -> None:
        """Log a range or a transaction, if it has taken too long."""
        if read.running_s > self.log.threshold_s and read.origin is not None:
            client, operation, request = read.origin
            if self.log.is_due(client):
                keys = logged_range(first_keys(operation, request.SerializeToString()))
                self.log.write(read.running_s, {"client": client, "operation": operation, **keys})
