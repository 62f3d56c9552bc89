"""The fast start of `get`: one call, without click, Trio or protobuf."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.fast_start.arguments import Arguments, read_arguments
from clientctl.cli.fast_start.call import call
from clientctl.cli.fast_start.limits import FAST_START_READ_KEYS_MAX
from clientctl.cli.fast_start.plain_messages import PlainRange, PlainRangeRequest
from clientctl.cli.output.ranges import range_output, whole
from clientctl.cli.output.streams import DONE, NEGATIVE, is_read_by_person, write

if TYPE_CHECKING:
    from clientctl.cli.settings import Settings


def _number(text: str) -> int:
    number = int(text)
    if not 0 <= number < 1 << 63:
        raise ValueError(text)
    return number


_VALUES: Final[Mapping[str, tuple[str, Callable[[str], int]]]] = {
    "--limit": ("limit", _number),
    "--rev": ("revision", _number),
    "--order": ("sort_order", {"ascend": 1, "descend": 2}.__getitem__),
    "--sort-by": (
        "sort_target",
        {"key": 0, "version": 1, "create": 2, "modify": 3, "value": 4}.__getitem__,
    ),
    "--consistency": (
        "serializable",
        {"l": False, "linearizable": False, "s": True, "serializable": True}.__getitem__,
    ),
}
"""For each flag, the request field that it sets and its value parser."""
_SWITCHES: Final = ("--prefix", "--from-key", "--keys-only", "--count-only", "--print-value-only")
_FLAGS: Final = {**dict.fromkeys(_VALUES, True), **dict.fromkeys(_SWITCHES, False)}


def get(arguments: Sequence[str], variables: Mapping[str, str]) -> int | None:
    """Run the command if it is a `get` that one call can answer, and return its exit status.

    Otherwise return None without printing anything. Raises `Unanswered` and `NotShown`.
    """
    given = read_arguments(arguments, variables, "get", _FLAGS)
    request = None if given is None else range_request(given)
    if given is None or request is None:
        return None
    reply = _read(given.settings, request)
    if reply is None:
        return None
    is_absent = not request.range_end and reply.count == 0
    if is_absent and is_read_by_person(as_etcdctl=given.settings.as_etcdctl):
        return None  # the full client looks for keys with this prefix
    values_only = "--print-value-only" in given.flags
    write(whole(range_output(given.settings, values_only=values_only, count_only=request.count_only), reply))
    return NEGATIVE if is_absent else DONE


def range_request(given: Arguments) -> PlainRangeRequest | None:
    """Return the request, or None if the arguments are invalid or unsupported and click must handle them."""
    settings, words, flags = given
    if len(words) not in (1, 2) or {"--keys-only", "--count-only"} <= flags.keys():
        return None
    if "--print-value-only" in flags and settings.write_out != "simple":
        return None
    if settings.write_out in ("fields", "protobuf"):
        return None
    try:
        key, range_end = key_range(
            words[0],
            words[1] if len(words) == 2 else None,
            prefix="--prefix" in flags,
            from_key="--from-key" in flags,
        )
        values: dict[str, Any] = {
            field: parse(flags[flag]) for flag, (field, parse) in _VALUES.items() if flag in flags
        }
    except (ValueError, KeyError):
        return None
    return PlainRangeRequest(
        key, range_end, **values, keys_only="--keys-only" in flags, count_only="--count-only" in flags
    )


def _read(settings: "Settings", request: PlainRangeRequest) -> PlainRange | None:
    """Return the reply, or None if the full client must read the range."""
    limit = request.limit
    if request.range_end and not request.sort_order and not request.sort_target:
        limit = min(limit or FAST_START_READ_KEYS_MAX, FAST_START_READ_KEYS_MAX)
    message = call(settings, "/etcdserverpb.KV/Range", request._replace(limit=limit).serialized())
    try:
        reply = None if message is None else PlainRange(message)
    except ValueError:
        return None
    return None if reply is None or (reply.more and limit != request.limit) else reply
