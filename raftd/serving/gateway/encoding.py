"""protobuf's JSON mapping as etcd's gateway uses it.

Field names are as in the .proto files, 64-bit numbers are strings, bytes are base64, and enums are names.
Unset fields are omitted, and unknown ones are ignored.
"""

import json
import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.shared import errors
from raftd.shared.errors import Status

VALUES_MAX: Final = 1 << 18
"""The most objects, lists and items in one request body. So many take about 50 ms to decode."""
NUMBER_CHARACTERS_MAX: Final = 64
"""The time to convert a number grows faster than its length, and no field has more than 20 digits."""
DEPTH_MAX: Final = 100
"""protobuf neither encodes nor decodes messages that are nested more deeply."""
REASON_CHARACTERS_MAX: Final = 200
_NOT_SPACE: Final = re.compile(r"\S")
_LONG_TYPES: Final = (FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64)


def parse(body: bytes, kind: type[Message], *, is_stream: bool = False) -> list[bytes]:
    """Return the request in a body, in protobuf's encoding. With `is_stream`, the body may have several, one
    after the other. An empty body stands for one empty request. Raises Status."""
    # Decoding a value cannot be interrupted, even on a thread, so its parts are counted first. Base64 has
    # none of these characters.
    values_left = VALUES_MAX - sum(map(body.count, (b",", b"[", b"{")))
    requests: list[bytes] = []
    try:
        text = body.decode()
        position = _after_spaces(text, 0)
        while position < len(text):
            if requests and not is_stream:
                raise ValueError("this method takes only one JSON object")
            if len(requests) > values_left:
                raise errors.REQUEST_TOO_LARGE.status()
            value, end = _DECODER.raw_decode(text, position)
            # A message takes far more memory than its encoding, so only one exists at a time.
            requests.append(_message_from_json(value, kind).SerializeToString())
            position = _after_spaces(text, end)
    except (ValueError, TypeError, OverflowError, json_format.ParseError, RecursionError) as error:
        # json_format quotes the whole value, which may be megabytes long, or half of a surrogate pair.
        reason = str(error)[:REASON_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
        raise Status(errors.INVALID_ARGUMENT, f"malformed request: {reason}") from None
    return requests or [b""]


def _after_spaces(text: str, position: int) -> int:
    found = _NOT_SPACE.search(text, position)
    return found.start() if found else len(text)


def render(message: Message) -> str:
    """Return what `json_format` would, several times as fast."""
    members = [_WRITERS[field](value) for field, value in message.ListFields()]
    return f"{{{','.join(members)}}}"


class _Writers(dict[Any, Callable[[Any], str]]):
    """For each field, the function that turns a value into a member of a JSON object."""

    def __missing__(self, field: Any) -> Callable[[Any], str]:
        return self.setdefault(field, _member_writer(field))


_WRITERS: Final = _Writers()


def _member_writer(field: Any) -> Callable[[Any], str]:
    kind = GetMessageClass(field.containing_type)
    name = f'"{field.name}":'
    write = _value_writer(field)
    if write is None:
        as_dict = partial(json_format.MessageToDict, preserving_proto_field_name=True)
        return lambda value: compact(as_dict(kind(**{field.name: value})))[1:-1]  # without the braces
    if hasattr(getattr(kind(), field.name), "append"):  # repeated
        return lambda values: f"{name}[{','.join(map(write, values))}]"
    if field.cpp_type in _LONG_TYPES:  # the most common types, so avoid a Python function call
        return f'{name}"%d"'.__mod__
    return lambda value: name + write(value)


def _value_writer(field: Any) -> Callable[[Any], str] | None:
    """Return None for maps and floating-point numbers, which are rare, and have rules of their own."""
    if field.message_type is not None:
        return None if field.message_type.GetOptions().map_entry else render
    if field.enum_type is not None:
        names = {value.number: f'"{value.name}"' for value in field.enum_type.values}
        return lambda number: names.get(number) or str(number)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return lambda data: f'"{b2a_base64(data, newline=False).decode()}"'
    if field.cpp_type in _LONG_TYPES:
        return '"%d"'.__mod__
    is_float = field.cpp_type in (FieldDescriptor.CPPTYPE_DOUBLE, FieldDescriptor.CPPTYPE_FLOAT)
    return None if is_float else json.dumps


def compact(value: object) -> str:
    """Return JSON without spaces, as Go writes it: scripts grep etcd's responses for `"health":"true"`."""
    return json.dumps(value, separators=(",", ":"))


def _parse_number(convert: Callable[[str], float], literal: str) -> float:
    if len(literal) > NUMBER_CHARACTERS_MAX:
        raise ValueError(f"a number has more than {NUMBER_CHARACTERS_MAX} characters")
    return convert(literal)


_DECODER: Final = json.JSONDecoder(
    parse_int=partial(_parse_number, int), parse_float=partial(_parse_number, float)
)


def _message_from_json(value: Any, kind: type[Message]) -> Message:
    if value is None:
        return kind()
    if not isinstance(value, dict):
        raise ValueError("expected a JSON object")
    message = kind()
    _fill(message, value, 1)
    return message


def _fill(message: Message, members: dict[str, Any], depth: int) -> None:
    """Set a message's fields from a JSON object.

    Bytes and nested messages are converted here, and the other fields by json_format. json_format's own
    base64 decoder drops invalid characters, which would write to the wrong key, and it is slow for a large
    transaction.
    """
    if depth > DEPTH_MAX:
        raise ValueError(f"objects are nested more than {DEPTH_MAX} levels deep")
    fields = _fields_by_json_name(message.DESCRIPTOR)
    for_json_format: dict[str, Any] = {}
    used_oneofs: set[str] = set()
    for name, content in members.items():
        field = fields.get(name)
        if field is None or content is None:
            continue
        if (oneof := field.containing_oneof) is not None:
            if oneof.name in used_oneofs:
                raise ValueError(f"{name}: only one field of {oneof.name} may be set")
            used_oneofs.add(oneof.name)
        if field.type == FieldDescriptor.TYPE_BYTES and not field.is_repeated:
            setattr(message, field.name, _base64_decoded(name, content))
        elif field.type == FieldDescriptor.TYPE_BYTES:
            getattr(message, field.name).extend(
                [_base64_decoded(name, item) for item in _checked_list(name, content)]
            )
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            _fill_nested(getattr(message, field.name), field, content, depth + 1)
        else:
            _check_enum_names(field, content)
            _check_booleans(field, content)
            for_json_format[name] = content
    if for_json_format:
        json_format.ParseDict(for_json_format, message, ignore_unknown_fields=True)


def _fill_nested(container: Any, field: Any, content: Any, depth: int) -> None:
    objects = _checked_list(field.name, content) if field.is_repeated else [content]
    for members in objects:
        if not isinstance(members, dict):
            raise ValueError(f"{field.name}: expected a JSON object")
        nested = container.add() if field.is_repeated else container
        nested.SetInParent()
        _fill(nested, members, depth)


@cache
def _fields_by_json_name(descriptor: Any) -> dict[str, Any]:
    """A field is accepted under its own name, and under that name in camel case."""
    return {name: field for field in descriptor.fields for name in (field.json_name, field.name)}


def _checked_list(name: str, content: Any) -> list[Any]:
    if not isinstance(content, list):
        raise ValueError(f"{name}: expected a list")
    return content


def _check_enum_names(field: Any, content: Any) -> None:
    """json_format maps an unknown name to the default, which would compare or sort by the wrong field."""
    if field.enum_type is None:
        return
    items = content if isinstance(content, list) else [content]
    for item in items:
        if isinstance(item, str) and item not in field.enum_type.values_by_name:
            raise ValueError(f"{field.name}: no such {field.enum_type.name}: {item[:40]!r}")


def _check_booleans(field: Any, content: Any) -> None:
    """json_format takes true for the number 1, and prints a warning."""
    items = content if isinstance(content, list) else [content]
    if field.type != FieldDescriptor.TYPE_BOOL and any(isinstance(item, bool) for item in items):
        raise ValueError(f"{field.name}: expected no boolean")


def _base64_decoded(name: str, item: Any) -> bytes:
    """Decode base64 in the standard or the URL-safe alphabet, with or without padding."""
    if not isinstance(item, str):
        raise ValueError(f"{name}: expected a base64 string")
    digits = item.removesuffix("=").removesuffix("=").replace("-", "+").replace("_", "/")
    try:
        return a2b_base64(digits, strict_mode=True, padded=False)
    except ValueError:
        raise ValueError(f"{name}: not base64: {item[:40]!r}") from None
