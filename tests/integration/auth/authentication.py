"""Calls of every kind by callers with and without permissions, and their answers.

    python -m tests.integration.auth.authentication ADDRESS

prints the answers of a new server in the form of `tests/integration/auth/authentication.txt`, which has those
of etcd 3.6.13.
"""

import re
import sys
from pathlib import Path

import trio

from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect

ANSWERS = Path(__file__).with_suffix(".txt")

A, B, W = auth.Permission.READ, auth.Permission.READWRITE, auth.Permission.WRITE
BEFORE = [
    auth.AuthStatusRequest(),
    auth.AuthenticateRequest(name="root", password="x"),
    auth.AuthEnableRequest(),
    auth.AuthDisableRequest(),
    auth.AuthUserAddRequest(name=""),
    auth.AuthUserAddRequest(name="root", password="pw"),
    auth.AuthStatusRequest(),
    auth.AuthUserAddRequest(name="root", password="pw"),
    auth.AuthUserAddRequest(name="none", options={"no_password": True}),
    auth.AuthUserAddRequest(name="empty"),
    auth.AuthEnableRequest(),
    auth.AuthUserGrantRoleRequest(user="root", role="root"),
    auth.AuthUserGrantRoleRequest(user="x", role="root"),
    auth.AuthUserGrantRoleRequest(user="root", role="x"),
    auth.AuthRoleGetRequest(role="root"),
    auth.AuthRoleAddRequest(name=""),
    auth.AuthRoleAddRequest(name="r"),
    auth.AuthRoleAddRequest(name="r"),
    auth.AuthRoleAddRequest(name="root"),
    auth.AuthUserGrantRoleRequest(user="root", role="root"),
    auth.AuthStatusRequest(),
    auth.AuthRoleGetRequest(role="root"),
    auth.AuthRoleGrantPermissionRequest(name="r"),
    *(
        auth.AuthRoleGrantPermissionRequest(
            name="r", perm=auth.Permission(permType=access, key=key, range_end=end)
        )
        for access, key, end in (
            (B, b"a", b"c"),
            (A, b"a", b"c"),
            (A, b"0", b""),
            (A, b"z", b"b"),
            (W, b"m", b"\0"),
            (W, b"", b"\0"),
            (W, b"", b""),
        )
    ),
    auth.AuthRoleGetRequest(role="r"),
    auth.AuthRoleGetRequest(role="x"),
    auth.AuthRoleRevokePermissionRequest(role="r", key=b"a"),
    auth.AuthRoleRevokePermissionRequest(role="r", key=b"a", range_end=b"c"),
    auth.AuthRoleRevokePermissionRequest(role="x", key=b"a"),
    auth.AuthUserAddRequest(name="user", password="p1"),
    auth.AuthUserGrantRoleRequest(user="user", role="r"),
    auth.AuthUserGetRequest(name="user"),
    auth.AuthUserGetRequest(name="x"),
    auth.AuthUserListRequest(),
    auth.AuthRoleListRequest(),
    auth.AuthUserRevokeRoleRequest(name="user", role="x"),
    auth.AuthUserRevokeRoleRequest(name="x", role="x"),
    auth.AuthUserChangePasswordRequest(name="x", password="x"),
    auth.AuthUserChangePasswordRequest(name="user", password="p2"),
    auth.AuthStatusRequest(),
    auth.AuthEnableRequest(),
    auth.AuthenticateRequest(name="root", password="x"),
    auth.AuthenticateRequest(name="x", password="x"),
    auth.AuthenticateRequest(name="empty", password=""),
]
OF_EACH_CALLER = [
    rpc.PutRequest(key=b"m1", value=b"1"),
    rpc.PutRequest(key=b"a1", value=b"1"),
    rpc.PutRequest(key=b"m1", value=b"1", prev_kv=True),
    rpc.RangeRequest(key=b"0"),
    rpc.RangeRequest(key=b"0", range_end=b"1"),
    rpc.RangeRequest(key=b"m1"),
    rpc.DeleteRangeRequest(key=b"m", range_end=b"\0"),
    rpc.DeleteRangeRequest(key=b"m", range_end=b"\0", prev_kv=True),
    rpc.TxnRequest(success=[{"request_range": {"key": b"0"}}]),
    rpc.TxnRequest(failure=[{"request_range": {"key": b"a1"}}]),
    rpc.TxnRequest(compare=[{"key": b"a1"}], success=[{"request_put": {"key": b"m"}}]),
    rpc.TxnRequest(success=[{"request_put": {"key": b"m", "prev_kv": True}}]),
    rpc.TxnRequest(
        success=[{"request_txn": {"failure": [{"request_delete_range": {"key": b"a", "range_end": b"b"}}]}}]
    ),
    rpc.LeaseGrantRequest(TTL=100, ID=7),
    rpc.PutRequest(key=b"m2", lease=7),
    rpc.LeaseLeasesRequest(),
    rpc.LeaseTimeToLiveRequest(ID=7),
    rpc.LeaseTimeToLiveRequest(ID=7, keys=True),
    rpc.LeaseRevokeRequest(ID=7),
    rpc.LeaseRevokeRequest(ID=8),
    rpc.PutRequest(key=b"m3", lease=9),
    rpc.LeaseTimeToLiveRequest(ID=9, keys=True),
    rpc.LeaseRevokeRequest(ID=9),
    rpc.CompactionRequest(revision=1),
    rpc.MemberListRequest(),
    rpc.MemberRemoveRequest(ID=5),
    rpc.StatusRequest(),
    rpc.AlarmRequest(),
    rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE),
    rpc.HashRequest(),
    rpc.HashKVRequest(),
    rpc.DefragmentRequest(),
    auth.AuthUserGetRequest(name="user"),
    auth.AuthUserGetRequest(name="root"),
    auth.AuthRoleGetRequest(role="r"),
    auth.AuthRoleGetRequest(role="root"),
    auth.AuthUserListRequest(),
    auth.AuthRoleListRequest(),
    auth.AuthStatusRequest(),
    auth.AuthUserChangePasswordRequest(name="user", password="p2"),
    auth.AuthDisableRequest(),
]
BY_ROOT = [
    rpc.LeaseGrantRequest(TTL=100, ID=9),
    rpc.PutRequest(key=b"a2", lease=9),
]
AFTER = [
    auth.AuthUserDeleteRequest(name="root"),
    auth.AuthUserRevokeRoleRequest(name="root", role="root"),
    auth.AuthRoleDeleteRequest(role="root"),
    auth.AuthRoleDeleteRequest(role="x"),
    auth.AuthUserDeleteRequest(name="x"),
    auth.AuthRoleDeleteRequest(role="r"),
    auth.AuthUserGetRequest(name="user"),
    auth.AuthUserDeleteRequest(name="user"),
]
METHODS = {
    method.input_type.full_name: method
    for module in (rpc, auth)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.name != "RangeStream"
}


async def answers(address):
    """Yield a line for each call to a new server."""
    async with connect(address, isolated=True) as channel:

        async def call(caller, request, token=""):
            method = METHODS[request.DESCRIPTOR.full_name]
            try:
                reply = await channel.unary(method, request, metadata={"token": token} if token else None)
                for changing in ("header", "token", "hash", "hash_revision", "members", "TTL"):
                    if changing in reply.DESCRIPTOR.fields_by_name:
                        reply.ClearField(changing)
                if isinstance(reply, rpc.LeaseLeasesResponse):
                    reply.leases.sort(key=lambda lease: lease.ID)
                answer = "" if method.name == "Status" else str(reply)
            except Status as refused:
                answer = f"{refused.code} {refused.text}"
            return re.sub(r"\s+", " ", f"{caller}: {method.name} {request} -> {answer}").strip()

        async def token_of(name, password):
            request = auth.AuthenticateRequest(name=name, password=password)
            return (await channel.unary(METHODS[request.DESCRIPTOR.full_name], request)).token

        for request in BEFORE:
            yield await call("nobody", request)
        root, user = await token_of("root", "pw"), await token_of("user", "p2")
        for request in BY_ROOT:
            yield await call("root", request, root)
        for caller, token in (("nobody", ""), ("unknown", "x.1"), ("user", user), ("root", root)):
            for request in OF_EACH_CALLER:
                if (caller, type(request)) != ("root", auth.AuthDisableRequest):
                    yield await call(caller, request, token)
            if caller == "user":  # whose password root is about to change, which ends the token
                yield await call(caller, rpc.RangeRequest(key=b"0"), token)
        yield await call("user with an old token", rpc.RangeRequest(key=b"0"), user)
        for request in AFTER:
            yield await call("root", request, root)
        yield await call("root", auth.AuthDisableRequest(), root)
        yield await call("nobody", rpc.RangeRequest(key=b"0"))
        yield await call("unknown", rpc.RangeRequest(key=b"0"), "x.1")


async def main():
    async for line in answers(sys.argv[1]):
        print(line)


if __name__ == "__main__":
    trio.run(main)
