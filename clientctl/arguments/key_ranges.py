"""Converts keys and key ranges to the form used in etcd's requests."""

from raftd.shared.etcd.key_ranges import prefix_end

Data = bytes | str


def key_range(key: Data, range_end: Data | None, *, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return a request's `key` and `range_end`. An empty key with `prefix` or `from_key` means all keys."""
    if sum((range_end is not None, prefix, from_key)) > 1:
        raise ValueError("range_end, prefix and from_key are mutually exclusive")
    start = to_bytes(key)
    if prefix:
        return (start, prefix_end(start)) if start else (b"\0", b"\0")
    if from_key:
        return start or b"\0", b"\0"
    return start, to_bytes(range_end) if range_end is not None else b""


def to_bytes(data: Data) -> bytes:
    """Encode a str as UTF-8. Surrogate escapes, as in non-UTF-8 command line arguments, are restored to their
    original bytes."""
    if isinstance(data, str):
        return data.encode("utf-8", "surrogateescape")
    if not isinstance(data, bytes):
        raise TypeError(f"keys and values must be bytes or str, not {type(data).__name__}")
    return data


def name_of(name: Data) -> bytes:
    """Return the name of a lock, an election, a queue or a schedule. Raises ValueError if it is empty, which
    usually means that a variable was not set."""
    if not (encoded := to_bytes(name)):
        raise ValueError("the name is empty")
    return encoded
