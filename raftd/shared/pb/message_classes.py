"""The classes of our protobuf messages, apart from those of all other packages.

protobuf's generated code adds its messages to one pool of the whole process, where each name exists once. But
every etcd client has its own `etcdserverpb.PutRequest`, and a program may use several clients. So ours are in
a pool of their own; `make proto` generates code that calls this module.
"""

from typing import Any

from google.protobuf.descriptor import Descriptor, FileDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

POOL = DescriptorPool()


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
    """Return the class under the name by which pickle finds it."""
    message_class = GetMessageClass(descriptor)
    message_class.__module__ = module
    message_class.__qualname__ = qualified_name
    for name, nested in descriptor.nested_types_by_name.items():
        setattr(message_class, name, _class_of(nested, module, f"{qualified_name}.{name}"))
    return message_class
