"""Enables authentication in a raftd or etcd cluster that uses TLS, and logs a load generator in."""

import shutil
from pathlib import Path
from typing import Any, Final

from bench.clusters.certificates import ADMIN, CLIENT, client_tls
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.config import OPERATION_TIMEOUT_S
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2

_AUTH: Final = auth_pb2.DESCRIPTOR.services_by_name["Auth"].methods_by_name
_USER: Final = "app"
_PASSWORD: Final = "benchmark"
FAST_LOGIN: Final = "--bcrypt-cost=4"
"""A flag for etcd, which would otherwise spend seconds before each run on the connections' passwords."""


async def enable_users(cluster: ClusterUnderTest) -> None:
    """Add a user who is not root and may use the keys from `a` up to `z`. The administrator's certificate
    remains root. Raises ClusterFailed."""
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, key=b"a", range_end=b"z")
    calls: list[tuple[str, Any]] = [
        ("RoleAdd", auth_pb2.AuthRoleAddRequest(name=name)) for name in ("root", _USER)
    ]
    for user, role in (("root", "root"), (ADMIN, "root"), (_USER, _USER)):
        calls.append(("UserAdd", auth_pb2.AuthUserAddRequest(name=user, password=_PASSWORD)))
        calls.append(("UserGrantRole", auth_pb2.AuthUserGrantRoleRequest(user=user, role=role)))
    calls.append(
        ("RoleGrantPermission", auth_pb2.AuthRoleGrantPermissionRequest(name=_USER, perm=permission))
    )
    calls.append(("AuthEnable", auth_pb2.AuthEnableRequest()))
    try:
        async with cluster.dial(cluster.node_endpoints[0]) as channel:
            for method, request in calls:
                await channel.unary(_AUTH[method], request, timeout=OPERATION_TIMEOUT_S)
    except Status as error:
        raise ClusterFailed(f"cannot enable authentication: {error}") from None


def login_flags(directory: Path) -> tuple[str, ...]:
    """Return the flags with which etcdload logs in as the user that `enable_users` has added. `directory` has
    the clusters' certificates."""
    tls = client_tls(directory, CLIENT)
    folder = directory / "etcdload"
    folder.mkdir()
    for name, source in (("ca.crt", tls.cacert), ("client.crt", tls.cert), ("client.key", tls.key)):
        shutil.copy(source, folder / name)
    return "-certs", str(folder), "-user", f"{_USER}:{_PASSWORD}"
