"""protobuf's JSON mapping as etcd's gateway uses it.

Field names are as in the .proto files, 64-bit numbers are strings, bytes are base64, and enums are names.
Unset fields are omitted, and unknown ones are ignored.
"""

import json
import string
from binascii import b2a_base64
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.shared import errors
from raftd.shared.errors import Status

VALUES_MAX: Final = 1 << 18
"""Objects, lists and their items in one request body. They take about 50 ms to decode."""
NUMBER_CHARACTERS_MAX: Final = 64
"""The time to convert a number grows faster than its length, and no field has more than 20 digits."""
_LONG_TYPES: Final = (FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64)
_BASE64_DIGITS: Final = f"{string.ascii_letters}{string.digits}+/_-".encode()


def parse(body: bytes, kind: type[Message]) -> list[Message]:
    """Parse the concatenated JSON objects in a request body. An empty body yields one empty message. Raises
    Status."""
    # Decoding cannot be interrupted, even on a thread. Base64 has none of these characters.
    if sum(map(body.count, (b",", b"[", b"{"))) > VALUES_MAX:
        raise errors.REQUEST_TOO_LARGE.status()
    try:
        text = body.decode().strip()
        if not text:
            return [kind()]
        messages = []
        position = 0
        decoder = json.JSONDecoder(parse_int=partial(_number, int), parse_float=partial(_number, float))
        while position < len(text):
            value, position = decoder.raw_decode(text, position)
            messages.append(_message(value, kind))
            while position < len(text) and text[position].isspace():
                position += 1
    except (ValueError, TypeError, json_format.ParseError, RecursionError) as error:
        raise Status(errors.INVALID_ARGUMENT, f"malformed request: {error}") from error
    return messages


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
    kind, name, write = GetMessageClass(field.containing_type), f'"{field.name}":', _value_writer(field)
    if write is None:
        as_dict = partial(json_format.MessageToDict, preserving_proto_field_name=True)
        return lambda value: compact(as_dict(kind(**{field.name: value})))[1:-1]
    if hasattr(getattr(kind(), field.name), "append"):  # repeated
        return lambda values: f"{name}[{','.join(map(write, values))}]"
    if field.cpp_type in _LONG_TYPES:  # the commonest, so it gets no Python function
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


def _number(convert: Callable[[str], float], literal: str) -> float:
    if len(literal) > NUMBER_CHARACTERS_MAX:
        raise ValueError(f"a number has more than {NUMBER_CHARACTERS_MAX} characters")
    return convert(literal)


def _message(value: Any, kind: type[Message]) -> Message:
    if value is None:
        return kind()
    if not isinstance(value, dict):
        raise ValueError("a JSON object is expected")
    _prepare(value, kind.DESCRIPTOR)
    return json_format.ParseDict(value, kind(), ignore_unknown_fields=True)


def _prepare(value: dict[str, Any], descriptor: Any) -> None:
    """Reject values that json_format wrongly accepts. Its base64 decoder drops invalid characters, which
    would write to the wrong key. It maps an unknown enum name to the default, which would compare or sort by
    the wrong field. Also rewrite base64 in the URL-safe alphabet: Python 3.15 warns that json_format's
    decoder will drop the other digits."""
    for name, content in value.items():
        field = descriptor.fields_by_name.get(name) or descriptor.fields_by_camelcase_name.get(name)
        if field is None or content is None:
            continue
        for item in content if isinstance(content, list) else [content]:
            if field.type == FieldDescriptor.TYPE_BYTES:
                _check_base64(name, item)
            elif field.type == FieldDescriptor.TYPE_ENUM:
                if isinstance(item, str) and item not in field.enum_type.values_by_name:
                    raise ValueError(f"{name}: no such {field.enum_type.name}: {item[:40]!r}")
            elif field.message_type is not None and isinstance(item, dict):
                _prepare(item, field.message_type)
        if field.type == FieldDescriptor.TYPE_BYTES:
            value[name] = list(map(_url_safe, content)) if isinstance(content, list) else _url_safe(content)


def _url_safe(digits: str) -> str:
    return digits.replace("+", "-").replace("/", "_")


def _check_base64(name: str, item: Any) -> None:
    if not isinstance(item, str):
        raise ValueError(f"{name}: a string in base64 is expected")
    digits = item.removesuffix("=").removesuffix("=")
    if digits.encode("ascii", "replace").translate(None, _BASE64_DIGITS) or len(digits) % 4 == 1:
        raise ValueError(f"{name}: not base64: {item[:40]!r}")
