"""A log entry together with its decoded payload."""

from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.log_entry import Payload
from raftd.kv.schema.payload_codec import decode_payload


class DecodedEntry:
    """Lets the applier decode an entry only once, both to estimate its cost and to apply it."""

    def __init__(self, entry: Entry) -> None:
        """Raises NewerFormat."""
        self.entry = entry
        self.payload: Payload | None = None
        """None unless the entry holds commands."""
        if entry.kind is EntryKind.COMMANDS:
            self.payload = decode_payload(entry.payload)
