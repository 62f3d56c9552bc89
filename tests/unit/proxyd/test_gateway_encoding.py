"""The gateway renders and parses every message as protobuf's own JSON mapping does."""

import json
from random import Random

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from raftd.serving.gateway.encoding import compact, parse, render
from raftd.shared.errors import INVALID_ARGUMENT, Status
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
        assert parse(body.encode(), type(message)) == [message]


@pytest.mark.parametrize("digits", ["+/8=", "+/8", "-_8=", "-_8"])
def test_both_alphabets_of_base64_with_and_without_padding(digits):
    assert parse(json.dumps({"key": digits}).encode(), rpc_pb2.RangeRequest)[0].key == b"\xfb\xff"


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
