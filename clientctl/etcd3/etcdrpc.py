"""Re-exports etcd's messages and grpcio's stubs under the module name that python-etcd3 uses."""

from typing import TYPE_CHECKING

from raftd.shared.pb.auth_pb2 import *  # noqa: F403
from raftd.shared.pb.kv_pb2 import *  # noqa: F403
from raftd.shared.pb.rpc_pb2 import *  # noqa: F403

if TYPE_CHECKING:
    from proto.auth_pb2_grpc import *  # noqa: F403
    from proto.rpc_pb2_grpc import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        """Import grpcio only when a stub is used: it is slow to load, and starts threads."""
        if name.endswith(("Stub", "Servicer", "Servicer_to_server")):
            from proto import auth_pb2_grpc, rpc_pb2_grpc

            for module in (rpc_pb2_grpc, auth_pb2_grpc):
                if hasattr(module, name):
                    return getattr(module, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
