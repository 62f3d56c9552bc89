"""Translates keys between the source and the destination of a mirror."""

from dataclasses import dataclass

from clientctl.errors import InvalidRequest
from raftd.shared import errors


@dataclass(frozen=True, slots=True)
class Prefixes:
    """The prefix that the mirrored keys have in each cluster."""

    source: bytes
    destination: bytes

    @property
    def overlap(self) -> bool:
        return self.source.startswith(self.destination) or self.destination.startswith(self.source)

    def at_destination(self, source_key: bytes) -> bytes:
        """Return the name that a key of the source has at the destination. Raises `InvalidRequest` if the
        result would be empty."""
        key = self.destination + source_key.removeprefix(self.source)
        if not key:
            name = printable(source_key)
            text = f"the key {name} is the prefix itself, and would have no name at the destination"
            raise InvalidRequest(errors.INVALID_ARGUMENT, text)
        return key

    def at_source(self, destination_key: bytes) -> bytes:
        return self.source + destination_key.removeprefix(self.destination)


def printable(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")
