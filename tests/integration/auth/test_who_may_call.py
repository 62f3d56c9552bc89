"""Every method of a client port, called by every kind of caller: by gRPC and JSON, at a node and a proxy."""

import ssl
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass

from raftd.serving.gateway.routes import routes
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import (
    election_pb2,
    health_pb2,
    keys_pb2,
    lock_pb2,
    reflection_alpha_pb2,
    reflection_pb2,
    table_pb2,
)
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.method import path_of
from tests.support.http import ask, get, open_stream
from tests.support.tls.client_ports import programs, serving
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S

# Session.Stream, for clients of ours alone, has the requests of the others. test_authentication has it.
MODULES = (
    rpc,
    auth,
    keys_pb2,
    lock_pb2,
    election_pb2,
    table_pb2,
    health_pb2,
    reflection_pb2,
    reflection_alpha_pb2,
)
ROUTES = routes([])
METHODS = {
    path_of(method): method
    for module in MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
LEAST_CALLER = {
    "anyone": "Authenticate Check List LeaderTable/Watch Health/Watch Counters Report Port "
    "ServerReflectionInfo",
    "user": """
        LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive MemberList Status Alarm
    """,
    "reader": """
        Range RangeStream etcdserverpb.Watch/Watch Leader Observe LeaseLeases Folders Changed TakeBack
    """,
    "writer": "Put DeleteRange Txn Unlock Lock Campaign Proclaim Resign",
    "root": """
        Compact MemberAdd MemberRemove MemberUpdate MemberPromote Defragment Hash HashKV Snapshot MoveLeader
        Downgrade AuthStatus AuthEnable UserAdd UserGet UserList UserDelete UserChangePassword UserGrantRole
        UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission
        AuthDisable
    """,
}
"""Who of those below, with whoever comes after, may call a method for the keys that begin with "a/"."""
NOT_LET_IN = ("no certificate", "other CA", "expired")
HELD = b"a/held"
"""An election that has a leader."""
REFUSALS = (errors.UNAUTHENTICATED, errors.PERMISSION_DENIED)


def may(caller, path):
    (least,) = (
        kind
        for kind, names in LEAST_CALLER.items()
        for name in names.split()
        if path.endswith((f"/{name}", f".{name}"))
    )
    if caller in NOT_LET_IN or caller == "revoked":
        return False
    if least == "anyone":
        return True
    ranks = ("user", "reader", "writer", "root")
    caller = caller.removeprefix("certificate of ")
    return caller in ranks and ranks.index(caller) >= ranks.index(least)


@dataclass(frozen=True)
class Caller:
    certificate: str
    token: str = ""


async def callers(port):
    """Make the users, enable authentication, and return a caller of each kind."""
    async with connect(port.address, credentials=credentials(port, "unknown name"), isolated=True) as channel:

        async def call(request, token=""):
            (method,) = (it for it in METHODS.values() if it.input_type is request.DESCRIPTOR)
            return await channel.unary(method, request, metadata={"token": token}, timeout=BOUND_S)

        for role, access in (("reader", auth.Permission.READ), ("writer", auth.Permission.READWRITE)):
            permission = auth.Permission(permType=access, key=b"a/", range_end=b"a0")
            await call(auth.AuthRoleAddRequest(name=role))
            await call(auth.AuthRoleGrantPermissionRequest(name=role, perm=permission))
        for name in ("root", "old token", "user", "reader", "writer"):
            await call(auth.AuthUserAddRequest(name=name, password=name))
            if name in ("root", "reader", "writer"):
                await call(auth.AuthUserGrantRoleRequest(user=name, role=name))
        await call(auth.AuthEnableRequest())
        tokens = {}
        for name in ("root", "old token", "user", "reader", "writer"):
            tokens[name] = (await call(auth.AuthenticateRequest(name=name, password=name))).token
        await call(auth.AuthUserChangePasswordRequest(name="old token", password="new"), tokens["root"])
        await call(election_pb2.CampaignRequest(name=HELD), tokens["root"])
    return {
        **{name: Caller(name) for name in (*NOT_LET_IN, "revoked", "unknown name", "certificate of writer")},
        "forged token": Caller("unknown name", "root.1"),
        **{name: Caller("unknown name", token) for name, token in tokens.items()},
    }


def credentials(port, certificate):
    """Also those that a client of ours would not show: it sees itself that they are no good."""
    files = port.tls(certificate.replace("no certificate", ""))
    chain, key = (Path(it).read_bytes() if it else None for it in (files.cert, files.key))
    return TlsCredentials(chain, key, Path(files.cacert).read_bytes())


def request_for(method, caller):
    """A request for a key of the caller's own below "a/", so that nobody waits for a lock of another."""
    request = GetMessageClass(method.input_type)()
    key = f"a/{caller}/{method.name}".encode()
    if isinstance(request, rpc.TxnRequest):
        request.success.add().request_put.key = key
    elif isinstance(request, rpc.WatchRequest):
        request.create_request.key, request.create_request.range_end = HELD, HELD + b"0"
        request.create_request.start_revision = 1
    elif isinstance(request, auth.AuthUserAddRequest):
        request.name = "new"
    elif isinstance(request, auth.AuthenticateRequest):
        request.name = request.password = "user"
    elif isinstance(request, election_pb2.ProclaimRequest | election_pb2.ResignRequest):
        request.leader.name = request.leader.key = key
    elif isinstance(request, election_pb2.LeaderRequest):
        request.name = HELD
    else:
        for field in request.DESCRIPTOR.fields:
            if field.name in ("key", "name", "prefix") and field.type == field.TYPE_BYTES:
                setattr(request, field.name, key)
    return request


@asynccontextmanager
async def by_grpc(port, caller):
    """Yield a function that is False if the caller is refused; True if the method answers, or has another
    complaint. None if it is not implemented."""
    metadata = {"token": caller.token} if caller.token else None
    async with connect(
        port.address, credentials=credentials(port, caller.certificate), isolated=True
    ) as channel:

        async def answers(method, request):
            if not (method.client_streaming or method.server_streaming):
                await channel.unary(method, request, metadata=metadata, timeout=BOUND_S)
                return True
            only = None if method.client_streaming else request
            async with channel.stream(method, only, metadata=metadata) as stream:
                if only is None:
                    await stream.send(request)
                received = await stream.receive_all()
                while isinstance(request, rpc.WatchRequest) and not (
                    received[-1].events or received[-1].canceled
                ):
                    received = await stream.receive_all()
                return not getattr(received[-1], "canceled", False)

        async def served(method, request):
            try:
                return await answers(method, request)
            except Status as refused:
                if caller.certificate in NOT_LET_IN:
                    return refused.code != errors.UNAVAILABLE
                if refused.code == errors.UNIMPLEMENTED:
                    return None
                return refused.code not in REFUSALS and refused.text != errors.USER_EMPTY[1]

        yield served


def tells_all(text):
    """True if an answer holds more than that a watch was created."""
    return bool(text) and not text.rstrip().endswith('"created":true}}')


@asynccontextmanager
async def by_json(port, caller):
    """As `by_grpc`, for methods that the JSON gateway has."""
    tls = port.context(caller.certificate.replace("no certificate", ""))
    headers = {"authorization": caller.token} if caller.token else {}
    kept = []

    async def post(method, path, body):
        """Keep the connection where that can be: a handshake costs more than a call."""
        request = {"method": "POST", "body": body, **headers}
        if method.server_streaming or caller.certificate in (*NOT_LET_IN, "revoked"):
            return await get(port.address, path, tls=tls, enough=tells_all, **request)
        if not kept:
            kept.append(await streams.enter_async_context(await open_stream(port.address, tls)))
        answer = await ask(*kept, port.address, path, **request)
        if answer.headers.get("connection") == "close":
            kept.clear()
        return answer

    async def served(method, request):
        path = next((path for path, route in ROUTES.items() if route.method.path == path_of(method)), None)
        if path is None:
            return None
        body = json_format.MessageToJson(request).encode()
        try:
            answer = await post(method, path, body)
        except trio.BrokenResourceError, ssl.SSLError:
            assert caller.certificate in NOT_LET_IN
            return False
        if answer.status == 501:
            return None
        refused = (
            answer.status in (401, 403) or "user name is empty" in answer.text or "canceled" in answer.text
        )
        return not refused

    async with AsyncExitStack() as streams:
        yield served


@pytest.mark.sample("by_grpc-proxyd")
@programs
@pytest.mark.parametrize("via", [by_grpc, by_json])
async def test_who_may_call(tmp_path, program, via):
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    other = EtcdCa(tmp_path / "other", TOOLS["openssl"])
    other.issue("other CA", {"CN": "root"})
    for ending in ("crt", "key"):
        (tmp_path / "other" / f"other CA.{ending}").rename(tmp_path / f"other CA.{ending}")
    made.issue("expired", {"CN": "root"}, start_days=-2, end_days=-1)
    made.issue("unknown name", {"CN": "unknown"})
    made.issue("certificate of writer", {"CN": "writer"})
    revoked = tmp_path / "revoked.crl"
    made.revoke(revoked, made.issue("revoked", {"CN": "root"}))
    wrong = []
    async with serving(program, made, ["--client-cert-auth", "--client-crl-file", str(revoked)]) as port:
        for name, caller in sorted((await callers(port)).items(), key=lambda it: it[0] == "root"):
            async with via(port, caller) as served:
                # The last call of all is that of root to AuthDisable.
                for path, method in sorted(METHODS.items(), key=lambda it: it[1].name == "AuthDisable"):
                    with trio.fail_after(BOUND_S):
                        was_served = await served(method, request_for(method, name))
                    if was_served is not None and was_served is not may(name, path):
                        wrong.append(f"{name}: {path}")
    assert not wrong, "\n".join(wrong)
