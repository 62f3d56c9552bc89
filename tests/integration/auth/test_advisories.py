"""The flaws in etcd's published advisories do not exist here, at a node or through a proxy."""

import base64
import json
from contextlib import suppress

import pytest
import trio

from raftd.serving.frontend.watch_rules import PERMISSION_DENIED_REASON
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from tests.support.methods import WATCH
from tests.support.nodes.users import responses_until, with_users
from tests.support.nodes.via import BEHIND
from tests.support.tls.client_ports import KEY, programs, serving
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S

each_path = pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
NOBODY = ""
HALF_A_HELLO = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
OWN = b"a/1"
"""A key that ann may read and write. She may only write "w", and "b" is root's alone."""


def put(**fields):
    return rpc.RequestOp(request_put=rpc.PutRequest(**fields))


def nested(operation):
    return rpc.RequestOp(request_txn=rpc.TxnRequest(success=[operation]))


REFUSED = {
    "CVE-2023-32082: the keys of a lease": [("ann", rpc.LeaseTimeToLiveRequest(ID=9, keys=True))],
    "CVE-2026-33413: methods without a check": [
        (NOBODY, rpc.MemberListRequest()),
        (NOBODY, rpc.AlarmRequest()),
        (NOBODY, rpc.LeaseGrantRequest(TTL=9)),
        (NOBODY, rpc.LeaseRevokeRequest(ID=9)),
        (NOBODY, rpc.LeaseTimeToLiveRequest(ID=9)),
        (NOBODY, rpc.LeaseLeasesRequest()),
        (NOBODY, rpc.CompactionRequest(revision=1)),
        ("ann", rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.NOSPACE)),
        ("ann", rpc.LeaseRevokeRequest(ID=9)),
        ("ann", rpc.CompactionRequest(revision=1)),
    ],
    "CVE-2026-33343: transactions in transactions": [
        ("ann", rpc.TxnRequest(success=[nested(put(key=b"b"))])),
        ("ann", rpc.TxnRequest(failure=[nested(nested(put(key=b"b")))])),
        ("ann", rpc.TxnRequest(success=[nested(rpc.RequestOp(request_range=rpc.RangeRequest(key=b"b")))])),
    ],
    "CVE-2026-44283: the earlier value, or a lease, in a transaction's put": [
        ("ann", rpc.TxnRequest(success=[put(key=b"w", prev_kv=True)])),
        ("ann", rpc.TxnRequest(success=[nested(put(key=b"w", prev_kv=True))])),
        ("ann", rpc.TxnRequest(success=[put(key=OWN, lease=9)])),
        ("ann", rpc.TxnRequest(failure=[nested(put(key=OWN, lease=9))])),
    ],
}


@pytest.mark.sample(first=1)
@each_path
@pytest.mark.parametrize("advisory", REFUSED)
async def test_what_is_refused(tmp_path, via, advisory):
    async with with_users(tmp_path, via) as (call, _, _):
        await call("root", rpc.LeaseGrantRequest(ID=9, TTL=1000))
        await call("root", rpc.PutRequest(key=b"b", lease=9))
        write = auth.Permission(permType=auth.Permission.WRITE, key=b"w")
        await call("root", auth.AuthRoleGrantPermissionRequest(name="a", perm=write))
        before = await call("root", rpc.RangeRequest(key=b"\0", range_end=b"\0"))
        for caller, request in REFUSED[advisory]:
            with pytest.raises(Status) as refused:
                await call(caller, request)
            expected = errors.PERMISSION_DENIED_ERROR if caller else errors.USER_EMPTY
            assert (refused.value.code, refused.value.text) == expected, request
        # Without what the advisory is about, she may.
        await call("ann", rpc.TxnRequest(success=[nested(put(key=b"w"))]))
        await call("ann", rpc.LeaseTimeToLiveRequest(ID=9))
        after = await call("root", rpc.RangeRequest(key=b"\0", range_end=b"\0"))
        assert [*after.kvs][:-1] == [*before.kvs]


@pytest.mark.sample(first=2)
@each_path
@pytest.mark.parametrize("end", [b"\0", b"a/2", b"b"])
async def test_ghsa_xg4h_6gfc_h4m8_permission_for_one_key_does_not_cover_a_range(tmp_path, via, end):
    async with with_users(tmp_path, via) as (call, channel, tokens):
        whole = auth.AuthRoleRevokePermissionRequest(role="a", key=b"a/", range_end=b"a0")
        await call("root", whole)
        one = auth.Permission(permType=auth.Permission.READ, key=OWN)
        await call("root", auth.AuthRoleGrantPermissionRequest(name="a", perm=one))
        async with channel.stream(WATCH, metadata={"token": tokens["ann"]}) as stream:
            create = rpc.WatchCreateRequest(key=OWN, range_end=end)
            await stream.send(rpc.WatchRequest(create_request=create))
            (*_, last) = await responses_until(stream, lambda response: response.canceled)
            assert last.cancel_reason == PERMISSION_DENIED_REASON
            await stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=OWN)))
            await responses_until(stream, lambda response: response.created)
            await call("root", rpc.PutRequest(key=OWN))
            (*_, last) = await responses_until(stream, lambda response: response.events)
            assert last.events[0].kv.key == OWN


@pytest.mark.sample("proxy")
@each_path
async def test_cve_2021_28235_passwords_are_kept_nowhere(tmp_path, via, capfd):
    async with with_users(tmp_path, via) as (call, _, _):
        await call("root", auth.AuthUserChangePasswordRequest(name="ann", password="changed-one"))
        await call(NOBODY, auth.AuthenticateRequest(name="ann", password="changed-one"))
        with pytest.raises(Status):
            await call(NOBODY, auth.AuthenticateRequest(name="ann", password="wrong-one"))
    kept = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"$2b$" in kept, "this is where a password would be"
    kept += "".join(capfd.readouterr()).encode()
    for password in (b"of root", b"of ann", b"changed-one", b"wrong-one"):
        assert password not in kept


@programs
async def test_cve_2018_16886_the_servers_own_certificate_signs_nobody_in(tmp_path, program):
    """The server's certificate and the proxy's have the name of a user, and serve JSON."""
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    made.issue("nobody", {"CN": "nobody"})
    made.issue("root", {"CN": "root"})
    async with serving(program, made, ["--client-cert-auth"]) as port:

        async def ask(caller, path, **request):
            answer = await port.ask(caller, f"/v3/{path}", request)
            return answer.status, json.loads(answer.text)

        for name in ("root", "n1"):  # the names in the certificates of proxy and server
            await ask("root", "auth/user/add", name=name, password="secret")
        await ask("root", "auth/role/add", name="root")
        for name in ("root", "n1"):
            assert (await ask("root", "auth/user/grant", user=name, role="root"))[0] == 200
        assert (await ask("root", "auth/enable"))[0] == 200
        with trio.fail_after(BOUND_S):
            while (await ask("root", "kv/put", key=KEY, value=KEY))[0] != 200:
                pass
        assert (await ask("nobody", "kv/range", key=KEY))[0] == 403
        (status, answer) = await ask("nobody", "kv/put", key=KEY, value=base64.b64encode(b"new").decode())
        assert (status, answer["code"]) == (403, errors.PERMISSION_DENIED)


@programs
async def test_ghsa_3wh4_j44w_pg92_a_revoked_certificate_is_refused_everywhere(tmp_path, program):
    """By gRPC, see tests/integration/auth/test_who_may_call.py, and by whatever else the port serves."""
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    made.issue("client", {"CN": "root"})
    revoked = tmp_path / "revoked.crl"
    made.revoke(revoked, made.issue("revoked", {"CN": "root"}))
    async with serving(program, made, ["--client-crl-file", str(revoked)]) as port:
        for path in ("/v3/kv/range", "/metrics", "/health", "/version"):
            request = {"key": KEY} if path.startswith("/v3") else None
            assert (await port.ask("client", path, request)).status == 200, path
            assert (await port.ask("revoked", path, request)).status in (401, 403), path


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_cve_2026_33186_a_path_without_its_slash_reaches_no_method(tmp_path, via):
    async with with_users(tmp_path, via) as (call, channel, tokens):
        request = rpc.PutRequest(key=b"b").SerializeToString()
        for metadata in (None, {"token": tokens["ann"]}, {"token": tokens["root"]}):
            with pytest.raises(Status) as refused:
                await channel.unary("etcdserverpb.KV/Put", request, metadata=metadata, timeout=BOUND_S)
            assert refused.value.code == errors.UNIMPLEMENTED
        assert not (await call("root", rpc.RangeRequest(key=b"b"))).kvs
        await channel.unary("/etcdserverpb.KV/Put", request, metadata=metadata, timeout=BOUND_S)


@pytest.mark.sample(first=2)
@programs
@pytest.mark.parametrize("stalled", ["handshake", "headers"])
async def test_ghsa_6vch_q96h_7gc3_a_client_that_stalls_is_cut_off(tmp_path, monkeypatch, program, stalled):
    """For HTTP/2, see tests/unit/shared/transport/test_silent_clients.py."""
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    made.issue("client", {"CN": "root"})
    async with serving(program, made) as port:
        host, number = port.address.split(":")
        bound = "grpc_server.SLOW_INTERVAL_S" if stalled == "handshake" else "http1.STALL_S"
        monkeypatch.setattr(f"raftd.serving.transport.{bound}", 0.05)
        stream = await trio.open_tcp_stream(host, int(number))
        if stalled == "headers":
            stream = trio.SSLStream(
                stream, port.context("client"), server_hostname=host, https_compatible=True
            )
        async with stream:
            await stream.send_all(
                HALF_A_HELLO if stalled == "handshake" else b"GET /health HTTP/1.1\r\nHost: a"
            )
            with trio.fail_after(BOUND_S), suppress(trio.BrokenResourceError):
                assert await stream.receive_some() == b""
