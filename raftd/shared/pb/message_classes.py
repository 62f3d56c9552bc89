"""Builds our protobuf message classes in a private descriptor pool.

Generated code normally registers messages in one process-wide pool, where each name may exist only once. But
every etcd client library defines `etcdserverpb.PutRequest`, and a program may use several. `make proto`
therefore generates code that calls this module instead.

Another client's message must be serialized to become ours. No server imports `proto`.
"""

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FileDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

POOL = DescriptorPool()


def _refuse_truth(_: object) -> bool:
    raise TypeError(
        "a condition such as `lock.held` has no truth value, because only the cluster can evaluate it: "
        "pass it to `client.txn`, or check `lost` on the lock, leadership or job"
    )


_TRUTH: Final[frozendict[str, Callable[[Any], bool]]] = frozendict(
    {
        "etcdserverpb.Compare": _refuse_truth,
        "etcdserverpb.TxnResponse": lambda reply: bool(reply.succeeded),
        "etcdserverpb.RangeResponse": lambda reply: bool(reply.count or reply.kvs),
        "etcdserverpb.DeleteRangeResponse": lambda reply: bool(reply.deleted),
        "etcdserverpb.LeaseKeepAliveResponse": lambda reply: bool(reply.TTL > 0),
        "etcdserverpb.LeaseTimeToLiveResponse": lambda reply: bool(reply.grantedTTL),
    }
)
"""When the replies that can say "no" are true. Otherwise `if client.delete(token):` would always pass."""


def define(file: FileDescriptor, module: str, names: dict[str, Any]) -> None:
    """Add the messages, enums and services of `file` to the `names` of its generated module."""
    for name, service in file.services_by_name.items():
        names[f"_{name.upper()}"] = service
    for name, enum in file.enum_types_by_name.items():
        names[name], names[f"_{name.upper()}"] = EnumTypeWrapper(enum), enum
        names.update((value.name, value.number) for value in enum.values)
    for name, message in file.message_types_by_name.items():
        names[name] = _class_of(message, module, name)


def _class_of(descriptor: Descriptor, module: str, qualified_name: str) -> type[Message]:
    """Return a message's class, named so that pickle can find it."""
    message_class = GetMessageClass(descriptor)
    message_class.__module__ = module
    message_class.__qualname__ = qualified_name
    if (truth := _TRUTH.get(descriptor.full_name)) is not None:
        setattr(message_class, "__bool__", truth)  # noqa: B010 (the stubs lack it)
    for name, nested in descriptor.nested_types_by_name.items():
        setattr(message_class, name, _class_of(nested, module, f"{qualified_name}.{name}"))
    return message_class
