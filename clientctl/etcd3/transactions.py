"""Transaction building blocks in python-etcd3's syntax: `transactions.value("key") == "1"`."""

from collections.abc import Sequence
from typing import Any, Self

from clientctl.etcd3.utils import lease_to_id, to_bytes
from clientctl.requests import Data, Operation, delete_request, put_request, range_request, txn_request
from raftd.shared.pb.rpc_pb2 import Compare


class BaseCompare:
    """The left side of a comparison. Applying an operator and a value completes it."""

    target: Compare.CompareTarget.ValueType
    field: str

    def __init__(self, key: Data, range_end: Data | None = None) -> None:
        self.key = key
        self.range_end = range_end
        self.value: Any = None
        self.op: Compare.CompareResult.ValueType | None = None

    def _completed(self, op: Compare.CompareResult.ValueType, value: Any) -> Self:
        self.op, self.value = op, value
        return self

    def __eq__(self, other: object) -> Self:  # type: ignore[override]
        return self._completed(Compare.EQUAL, other)

    def __ne__(self, other: object) -> Self:  # type: ignore[override]
        return self._completed(Compare.NOT_EQUAL, other)

    def __lt__(self, other: object) -> Self:
        return self._completed(Compare.LESS, other)

    def __gt__(self, other: object) -> Self:
        return self._completed(Compare.GREATER, other)

    def build_message(self) -> Compare:
        """Return the comparison as etcd's message."""
        if self.op is None:
            raise ValueError("a comparison needs ==, !=, < or >, and a value")
        message = Compare(key=to_bytes(self.key), target=self.target, result=self.op)
        if self.range_end is not None:
            message.range_end = to_bytes(self.range_end)
        operand = to_bytes(self.value) if self.target == Compare.VALUE else int(self.value)
        setattr(message, self.field, operand)
        return message


class Value(BaseCompare):
    target, field = Compare.VALUE, "value"


class Version(BaseCompare):
    target, field = Compare.VERSION, "version"


class Create(BaseCompare):
    target, field = Compare.CREATE, "create_revision"


class Mod(BaseCompare):
    target, field = Compare.MOD, "mod_revision"


class Put:
    def __init__(self, key: Data, value: Data, lease: Any = None, prev_kv: bool = False) -> None:
        self.key = key
        self.value = value
        self.lease = lease
        self.prev_kv = prev_kv


class Get:
    def __init__(self, key: Data, range_end: Data | None = None) -> None:
        self.key = key
        self.range_end = range_end


class Delete:
    def __init__(self, key: Data, range_end: Data | None = None, prev_kv: bool = False) -> None:
        self.key = key
        self.range_end = range_end
        self.prev_kv = prev_kv


class Txn:
    def __init__(
        self,
        compare: Sequence[BaseCompare],
        success: Sequence[Part] | None = None,
        failure: Sequence[Part] | None = None,
    ) -> None:
        self.compare = compare
        self.success = success
        self.failure = failure


Part = Put | Get | Delete | Txn


class Transactions:
    """The namespace behind a client's `transactions` attribute."""

    value = Value
    version = Version
    create = Create
    mod = Mod
    put = Put
    get = Get
    delete = Delete
    txn = Txn


def request_of(part: Part) -> Operation:
    """Convert an operation to etcd's request message. Raises TypeError."""
    match part:
        case Put():
            return put_request(part.key, part.value, lease=lease_to_id(part.lease), prev_kv=part.prev_kv)
        case Get():
            return range_request(part.key, part.range_end)
        case Delete():
            return delete_request(part.key, range_end=part.range_end, prev_kv=part.prev_kv)
        case Txn():
            return txn_request(
                [compare.build_message() for compare in part.compare],
                [request_of(operation) for operation in part.success or ()],
                [request_of(operation) for operation in part.failure or ()],
            )
    raise TypeError(f"{part!r} is not a valid part of a transaction")
