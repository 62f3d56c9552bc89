"""The gateway renders and parses every message as protobuf's own JSON mapping does."""

import json
import time
import tracemalloc
from contextlib import suppress
from random import Random

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from raftd.serving.gateway.encoding import VALUES_MAX, compact, parse, render
from raftd.shared.errors import INVALID_ARGUMENT, REQUEST_TOO_LARGE, Status
from raftd.shared.pb import auth_pb2, rpc_pb2, table_pb2, usage_pb2


def a_value(dice, field, depth):
    if field.message_type:
        return filled(dice, field.message_type, depth + 1)
    choices = {
        field.TYPE_BYTES: (b"", b"\xff\xfe?", b"k"),
        field.TYPE_STRING: ("", 'ä"\n%d'),
        field.TYPE_BOOL: (False, True),
        field.TYPE_DOUBLE: (0.0, 0.5, float("inf")),
        field.TYPE_INT64: (0, -1, 1 << 62),
        field.TYPE_UINT64: (0, (1 << 64) - 1),
    }
    return dice.choice(choices.get(field.type, (0, 1, 99)))


def filled(dice, descriptor, depth=0):
    kind, values = GetMessageClass(descriptor), {}
    for field in descriptor.fields if depth < 4 else ():
        if field.message_type and field.message_type.GetOptions().map_entry:
            key, value = (a_value(dice, part, depth) for part in field.message_type.fields)
            values[field.name] = {key: value}
        elif hasattr(getattr(kind(), field.name), "append"):
            values[field.name] = [a_value(dice, field, depth) for _ in range(dice.randrange(3))]
        elif dice.randrange(4):
            values[field.name] = a_value(dice, field, depth)
    return kind(**values)


@pytest.mark.parametrize("module", [rpc_pb2, auth_pb2, table_pb2, usage_pb2], ids=lambda it: it.__name__)
def test_each_message(module):
    dice = Random(1)
    for descriptor in [*module.DESCRIPTOR.message_types_by_name.values()] * 10:
        message = filled(dice, descriptor)
        assert render(message) == compact(MessageToDict(message, preserving_proto_field_name=True))


@pytest.mark.parametrize("is_camel_case", [False, True])
def test_each_request_is_parsed(is_camel_case):
    dice = Random(1)
    for descriptor in [*rpc_pb2.DESCRIPTOR.message_types_by_name.values()] * 10:
        message = filled(dice, descriptor)
        body = compact(MessageToDict(message, preserving_proto_field_name=not is_camel_case))
        assert message.FromString(*parse(body.encode(), type(message))) == message


@pytest.mark.parametrize("digits", ["+/8=", "+/8", "-_8=", "-_8"])
def test_both_alphabets_of_base64_with_and_without_padding(digits):
    (request,) = parse(json.dumps({"key": digits}).encode(), rpc_pb2.RangeRequest)
    assert rpc_pb2.RangeRequest.FromString(request).key == b"\xfb\xff"


@pytest.mark.parametrize(
    "request_",
    [
        {"compare": ["x"]},
        {"compare": [None]},
        {"compare": {}},
        {"compare": [{"key": "a b="}]},
        {"compare": [{"key": "Y"}]},
        {"compare": [{"key": 1}]},
        {"compare": [{"target": "SIZE"}]},
        {"compare": [{"value": "YQ==", "version": "1"}]},
        {"success": [{"request_put": ""}]},
        {"success": [{"request_put": {}, "requestRange": {}}]},
        json.loads('{"success":[{"request_txn":' * 50 + "{}" + "}]}" * 50),
    ],
    ids=lambda request: compact(request)[:50],
)
def test_a_malformed_request_is_refused(request_):
    with pytest.raises(Status) as refusal:
        parse(json.dumps(request_).encode(), rpc_pb2.TxnRequest)
    assert refusal.value.code == INVALID_ARGUMENT


@pytest.mark.parametrize("second", [b"null", b"{}", b"x"])
def test_only_a_stream_takes_several_requests(second):
    with pytest.raises(Status, match="only one JSON object"):
        parse(b"{} " + second, rpc_pb2.RangeRequest)
    assert parse(b" \r\n{}\n\n", rpc_pb2.RangeRequest) == parse(b" ", rpc_pb2.RangeRequest) == [b""]


def test_the_requests_of_a_stream_count_as_values():
    assert len(parse(b"null {}" * 100, rpc_pb2.WatchRequest, is_stream=True)) == 200
    with pytest.raises(Status) as refusal:
        parse(b"null " * (VALUES_MAX + 2), rpc_pb2.WatchRequest, is_stream=True)
    assert REQUEST_TOO_LARGE.matches(refusal.value)


ODD_VALUES = (
    *("null", "true", "0", "-1", "0.5", "1e400", "-1e400", "1e30", "NaN", "Infinity", "9" * 60),
    *('""', '"1e400"', '"NaN"', '"YQ=="', r'"\ud800"', r'"\u0000"', '"é"', f'"{"9" * 5000}"', "[]", "{}"),
)
REQUESTS = [
    GetMessageClass(method.input_type)
    for module in (rpc_pb2, auth_pb2, table_pb2, usage_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]


def odd_object(dice, descriptor, depth=0):
    """Return JSON with the message's real field names, and values of any type."""
    members = []
    for field in dice.sample(list(descriptor.fields), min(len(descriptor.fields), dice.randint(1, 2))):
        is_nested = field.message_type and depth < 4 and dice.randrange(4)
        value = odd_object(dice, field.message_type, depth + 1) if is_nested else dice.choice(ODD_VALUES)
        is_list = dice.random() < (0.8 if field.is_repeated else 0.1)
        members.append(f'"{field.name}":{f"[{value}]" if is_list else value}')
    return f"{{{','.join(members)}}}"


@pytest.mark.parametrize("seed", range(4))
def test_any_body_is_parsed_or_refused_in_a_short_text(seed):
    dice, parsed, texts = Random(seed), 0, []
    for kind in REQUESTS * 60:
        body = bytearray(odd_object(dice, kind.DESCRIPTOR).encode())
        if not dice.randrange(5):
            at = dice.randrange(len(body))
            body[at : at + dice.randrange(3)] = dice.choice(
                (b"", b'"', b"}", b"[", b"\xff", b" null ", b"\\")
            )
        try:
            parsed += len(list(map(kind.FromString, parse(bytes(body), kind, is_stream=seed % 2))))
        except Status as refusal:
            texts.append((refusal.code, len(refusal.text.encode()) < 1000))
    assert parsed > 500
    assert set(texts) == {(INVALID_ARGUMENT, True)}


SHAPES = {
    "spaces": lambda size: b"{}" + b" " * size + b"{}",
    "nulls": lambda size: b"null " * (size // 5),
    "objects": lambda size: b"{}" * (size // 2),
    "items": lambda size: b'{"success":[' + b"{}," * (size // 3) + b"{}]}",
    "nesting": lambda size: b"[" * size,
    "digits": lambda size: b'{"compare":[{"version":"%b"}]}' % (b"9" * size),
    "text for a number": lambda size: b'{"compare":[{"version":"%b"}]}' % (b"x" * size),
    "text for an enum": lambda size: b'{"compare":[{"target":["%b"]}]}' % (b"x" * size),
    "wide characters": lambda size: b'{"x":"%b"}' % ("😀".encode() + b"x" * size),
    "escapes": lambda size: b'{"x":"%b"}' % (b"\\n" * (size // 2)),
}


def cost_of(body):
    """Return the least CPU time of three attempts, and the peak of Python's memory."""

    def attempt():
        began = time.thread_time()
        with suppress(Status):
            parse(body, rpc_pb2.TxnRequest, is_stream=True)
        return time.thread_time() - began

    least_s = min(attempt() for _ in range(3))
    tracemalloc.start()
    try:
        attempt()
        return least_s, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("shape", SHAPES)
def test_time_and_memory_are_proportional_to_the_size(shape):
    (small_s, _), (large_s, peak_bytes) = cost_of(SHAPES[shape](10_000)), cost_of(SHAPES[shape](160_000))
    assert large_s < 4 * 16 * small_s, "a quadratic cost would be 256 times as high"
    assert peak_bytes < 40 * 160_000
