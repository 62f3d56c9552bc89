"""gRPC server reflection, so that tools such as grpcurl need no `.proto` files."""

from collections.abc import Iterable, Sequence

from google.protobuf.descriptor import FileDescriptor

from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.pb import reflection_alpha_pb2, reflection_pb2
from raftd.shared.pb.message_classes import POOL
from raftd.shared.pb.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse
from raftd.shared.transport.call import Call


def with_reflection(services: Sequence[Service]) -> list[Service]:
    """Return `services` plus both versions of the reflection service that describes them."""
    descriptors = [
        module.DESCRIPTOR.services_by_name["ServerReflection"]
        for module in (reflection_pb2, reflection_alpha_pb2)
    ]
    reflection = _Reflection(
        [*(service.name for service in services), *(descriptor.full_name for descriptor in descriptors)]
    )
    return [
        *services,
        *(Service(descriptor, {"ServerReflectionInfo": reflection.serve}) for descriptor in descriptors),
    ]


def _with_imports(files: Iterable[FileDescriptor]) -> dict[str, FileDescriptor]:
    found: dict[str, FileDescriptor] = {}
    for file in files:
        found |= {file.name: file} | _with_imports(file.dependencies)
    return found


class _Reflection:
    def __init__(self, services: Sequence[str]) -> None:
        self._services = sorted(services)

    async def serve(self, call: Call) -> None:
        while True:
            for request in await call.receive_all():
                response = ServerReflectionResponse(valid_host=request.host, original_request=request)
                try:
                    self._answer(request, response)
                except KeyError:
                    response.error_response.error_code = errors.NOT_FOUND
                    response.error_response.error_message = "no such file, symbol or extension"
                await call.send(response)

    def _answer(self, request: ServerReflectionRequest, response: ServerReflectionResponse) -> None:
        """Fill in `response`. Raises KeyError for an unknown file, symbol or extension."""
        match request.WhichOneof("message_request"):
            case "list_services":
                for name in self._services:
                    response.list_services_response.service.add(name=name)
                return
            case "all_extension_numbers_of_type":  # our messages have no extensions
                kind = POOL.FindMessageTypeByName(request.all_extension_numbers_of_type)
                response.all_extension_numbers_response.base_type_name = kind.full_name
                return
            case "file_by_filename":
                file = POOL.FindFileByName(request.file_by_filename)
            case "file_containing_symbol":
                file = _file_with(request.file_containing_symbol)
            case _:
                raise KeyError
        files = _with_imports([file]).values()
        response.file_descriptor_response.file_descriptor_proto.extend(file.serialized_pb for file in files)


def _file_with(symbol: str) -> FileDescriptor:
    """Return the file that defines a symbol. Raises KeyError."""
    try:
        file: FileDescriptor = POOL.FindFileContainingSymbol(symbol)
    except KeyError:
        file = POOL.FindMethodByName(symbol).containing_service.file
    return file
