"""A TLS listener: who is accepted, which errors the others get, and reloading while it runs."""

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta, tzinfo
from pathlib import Path
from types import SimpleNamespace

import pytest
import structlog
import trio

from clientctl.tools.certificates.ca import CertificateAuthority
from raftd.serving.tls import access_control as guard
from raftd.serving.tls.access_control import Guard
from raftd.serving.tls.method_roles import ALLOWED_ROLES
from raftd.serving.tls.refusal_log import RefusalLog
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.client import ClientConnection
from raftd.shared.limits import LOG_LINES, SLOW_INTERVAL_S
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import (
    auth_pb2,
    election_pb2,
    health_pb2,
    keys_pb2,
    lock_pb2,
    peer_pb2,
    reflection_alpha_pb2,
    reflection_pb2,
    rpc_pb2,
    session_pb2,
    table_pb2,
    usage_pb2,
)
from raftd.shared.reasons import Reason
from raftd.shared.tls import steady_clock
from raftd.shared.tls.contexts import client_context
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.identity import CLIENT_ROLES, IDENTITY_METADATA, Identity, Role
from raftd.shared.tls.loader import is_still_trusted
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.method import path_of
from raftd.shared.transport.raw_sockets import detach_socket, handshake
from raftd.shared.transport.tls import TlsSession
from tests.support.tls.certificates import (
    CALLING,
    CLUSTER,
    SERVING,
    Issued,
    ca_pem,
    issue,
    list_pem,
    period,
    self_signed,
    write_files,
)
from tests.support.tls.listener import PUT, Listener
from tests.support.waiting import BOUND_S
from tests.unit.shared.service import BIDIRECTIONAL, SERVER_STREAM, UNARY


@pytest.fixture
def listener(tmp_path: Path) -> Listener:
    return Listener(tmp_path)


async def refusal_of(
    listener: Listener, issued: Issued | None, metadata: dict[str, str] | None = None
) -> Status:
    served = len(listener.host.calls)
    with pytest.raises(Status) as failure:
        await listener.put(issued, metadata)
    assert len(listener.host.calls) == served
    return failure.value


async def test_a_handler_knows_who_calls(listener: Listener) -> None:
    """From the URI in the certificate. The common name is the name of a user."""
    async with listener.running():
        identity = await listener.put(issue(listener.callers, Role.ADMIN, "bob"))
        assert identity == Identity(CLUSTER, Role.ADMIN, "bob", user="bob")


def untrusted(listener: Listener) -> dict[str, Issued | None]:
    other = CertificateAuthority.make("callers", period())
    return {
        "none": None,
        "expired": issue(listener.callers, valid=period(-2, -1)),
        "not yet valid": issue(listener.callers, valid=period(1, 2)),
        "self-signed": self_signed(),
        "of another CA of the same name": issue(other),
        "of the CA of servers": issue(listener.servers),
        "for serving": issue(listener.callers, purposes=(SERVING,)),
    }


async def test_what_tls_does_not_trust_is_not_served(listener: Listener) -> None:
    async with listener.running():
        for issued in untrusted(listener).values():
            refusal = await refusal_of(listener, issued)
            assert (refusal.code, refusal.known_outcome) == (errors.UNAVAILABLE, Outcome.NOT_DONE)
        await listener.put(issue(listener.callers))


async def test_the_alert_is_not_followed_by_a_reset(listener):
    """NGINX may notice the reset first, and drop the alert."""
    async with listener.running():
        for issued in untrusted(listener).values():
            tls = TlsSession(client_context(listener.credentials(issued)), "127.0.0.1")
            raw = await trio.open_tcp_stream("127.0.0.1", int(listener.address.rpartition(":")[2]))
            with detach_socket(raw, 60) as connected:
                await handshake(connected, tls)
                connected.send(tls.encrypt(b"the first request"))
                async with trio.SocketStream(trio.socket.from_stdlib_socket(connected)) as stream:
                    tls.decrypt(b"".join([data async for data in stream]))
            assert "alert" in str(tls.failure)


async def test_what_is_trusted_but_wrong_is_refused_with_its_reason(listener: Listener) -> None:
    revoked = issue(listener.callers)
    assert listener.files.revoked is not None
    listener.files.revoked.write_bytes(list_pem(listener.callers, revoked))
    await listener.certificates.reload()
    wrong = {
        "for another cluster": issue(listener.callers, cluster="another"),
        "wrong role": issue(listener.callers, Role.NODE, "n2"),
        "revoked": revoked,
    }
    async with listener.running():
        for reason, issued in wrong.items():
            with structlog.testing.capture_logs() as logs:
                refusal = await refusal_of(listener, issued)
            assert (refusal.code, refusal.known_outcome) == (errors.UNAUTHENTICATED, Outcome.NOT_DONE)
            assert reason in refusal.text
            [line] = [line for line in logs if line["event"] == "call refused"]
            assert reason in line["reason"]
            assert line["method"] == "/etcdserverpb.KV/Put"
            assert line["listener"] == "clients"


async def test_a_revoked_client_keeps_no_connection(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its address is in the log, even if it never calls anything."""
    monkeypatch.setattr("raftd.serving.transport.grpc_server.PING_INTERVAL_S", 0.01)
    revoked = issue(listener.callers)
    assert listener.files.revoked is not None
    listener.files.revoked.write_bytes(list_pem(listener.callers, revoked))
    await listener.certificates.reload()
    async with listener.running():
        with structlog.testing.capture_logs() as logs, trio.fail_after(BOUND_S):
            raw = await trio.open_tcp_stream("127.0.0.1", int(listener.address.rpartition(":")[2]))
            context = client_context(listener.credentials(revoked))
            async with trio.SSLStream(
                raw, context, server_hostname="127.0.0.1", https_compatible=True
            ) as stream:
                http2 = ClientConnection(1000)
                await stream.send_all(http2.data_to_send())
                while data := await stream.receive_some():
                    http2.receive(data)
                    if answer := http2.data_to_send():
                        await stream.send_all(answer)
        [line] = [line for line in logs if line["event"] == "TLS handshake failed"]
        assert line["reason"] == "it has been revoked"
        assert line["peer"].startswith("ipv4:127.0.0.1:")


async def test_a_claimed_identity_is_believed_from_a_proxy_alone(listener: Listener) -> None:
    alice = Identity(CLUSTER, Role.CLIENT, "alice")
    claims = {IDENTITY_METADATA: str(alice)}
    proxy = issue(listener.callers, Role.PROXY, "p1")
    async with listener.running():
        assert await listener.put(proxy, claims) == alice
        assert await listener.put(proxy) == Identity(CLUSTER, Role.PROXY, "p1")
        for impostor in (issue(listener.callers), issue(listener.callers, Role.ADMIN, "root")):
            refusal = await refusal_of(listener, impostor, claims)
            assert (refusal.code, refusal.text) == errors.PERMISSION_DENIED_ERROR
        for claim in (
            str(Identity("another", Role.CLIENT, "alice")),
            str(Identity(CLUSTER, Role.NODE, "n1")),
            str(Identity(CLUSTER, Role.PROXY, "p2")),
            "alice",
            "",
        ):
            refusal = await refusal_of(listener, proxy, {IDENTITY_METADATA: claim})
            assert (refusal.code, refusal.text) == errors.PERMISSION_DENIED_ERROR


async def test_in_plaintext_nobody_may_claim_an_identity() -> None:
    guard = Guard("clients", None, CLIENT_ROLES, RefusalLog())
    assert guard.admit("/etcdserverpb.KV/Put", b"", [("key", "value")]) is None
    with pytest.raises(Status) as failure:
        guard.admit("/etcdserverpb.KV/Put", b"", [(IDENTITY_METADATA, "raftd://c/client/alice")])
    assert (failure.value.code, failure.value.text) == errors.PERMISSION_DENIED_ERROR


async def test_methods_without_an_allowed_role_are_refused(listener: Listener) -> None:
    """Control is for nodes, and a method without a handler tells nobody that it has none."""
    async with listener.running():
        credentials = listener.credentials(issue(listener.callers))
        async with connect(listener.address, credentials=credentials, isolated=True) as channel:
            with pytest.raises(Status) as failure:
                async with channel.stream(BIDIRECTIONAL, timeout=BOUND_S) as stream:
                    await stream.receive_all()
        assert (failure.value.code, failure.value.text) == errors.PERMISSION_DENIED_ERROR


async def test_plaintext_to_tls_and_the_reverse(listener: Listener) -> None:
    async with listener.running():
        async with connect(listener.address, isolated=True) as channel:
            with pytest.raises(Status) as failure:
                await channel.unary(UNARY, PUT, timeout=BOUND_S)
            assert failure.value.known_outcome == Outcome.NOT_DONE
        assert not listener.host.calls
    listener.guard = Guard("clients", None, CLIENT_ROLES, RefusalLog())
    async with listener.running():
        refusal = await refusal_of(listener, issue(listener.callers))
        assert refusal.code == errors.UNAVAILABLE
        assert "TLS handshake failed: the other side does not speak TLS" in refusal.text


async def test_a_client_that_leaves_without_a_word_is_no_failure(listener: Listener) -> None:
    """As balancers do that only see whether the port is open, and Go's clients while they connect."""
    async with listener.running():
        with structlog.testing.capture_logs() as logs, trio.fail_after(BOUND_S):
            stream = await trio.open_tcp_stream("127.0.0.1", int(listener.address.rpartition(":")[2]))
            async with stream:
                await stream.send_eof()
                assert await stream.receive_some() == b""
        assert not logs


async def test_a_client_names_what_is_wrong_with_the_server(listener: Listener, tmp_path: Path) -> None:
    caller = issue(listener.callers)
    cases = {
        "certificate has expired": issue(listener.servers, Role.NODE, "n1", valid=period(-2, -1)),
        "certificate is not yet valid( or the system clock is incorrect)?": issue(
            listener.servers, Role.NODE, "n1", valid=period(1, 2)
        ),
        "self.signed certificate": self_signed(Role.NODE, "n1"),
        "self.signed certificate in certificate chain": issue(listener.callers, Role.NODE, "n1"),
        "uns[a-z]+ certificate purpose": issue(listener.servers, Role.NODE, "n1", purposes=(CALLING,)),
    }
    for reason, own in cases.items():
        # Bypass our own check of the certificates that we present, which would refuse these.
        credentials = TlsCredentials(own.chain_pem, own.key_pem, ca_pem(listener.callers))
        listener.certificates.material = replace(listener.certificates.material, credentials=credentials)
        async with listener.running():
            refusal = await refusal_of(listener, caller)
            # Versions of OpenSSL spell it differently.
            expected = f"failed to connect to all addresses: TLS handshake failed: {reason}( \\(.*\\))?"
            assert re.fullmatch(expected, refusal.text)
            assert refusal.known_outcome == Outcome.NOT_DONE


@pytest.mark.parametrize(("host", "kind"), [("127.0.0.1", "IP address"), ("localhost", "Hostname")])
async def test_a_certificate_for_another_host_fails_the_handshake(listener: Listener, host, kind) -> None:
    identity = Identity(CLUSTER, Role.NODE, "n1")
    own = Issued(*listener.servers.issue(identity, ["other.test"], (SERVING,), period()))
    write_files(listener.files.key.parent, own, ca_pem(listener.callers))
    await listener.certificates.reload()
    async with listener.running():
        listener.address = listener.address.replace("127.0.0.1", host)
        refusal = await refusal_of(listener, issue(listener.callers))
    assert refusal.text.endswith(f"{kind} mismatch, certificate is not valid for '{host}'.")
    assert (refusal.reason, refusal.known_outcome) == (Reason.HANDSHAKE_FAILED, Outcome.NOT_DONE)


async def test_new_certificates_serve_new_connections_and_old_ones_continue(
    listener: Listener, tmp_path: Path
) -> None:
    """Rotation of everything: CAs overlap for a while, as documented."""
    alice = issue(listener.callers)
    old_credentials = listener.credentials(alice)
    async with listener.running():
        async with connect(listener.address, credentials=old_credentials, isolated=True) as channel:
            await channel.unary(UNARY, PUT, timeout=BOUND_S)
            listener.servers = CertificateAuthority.make("servers", period())
            own = issue(listener.servers, Role.NODE, "n1", purposes=(SERVING,))
            changed = listener.certificates.changed
            write_files(tmp_path, own, ca_pem(listener.callers), list_pem(listener.callers))
            await listener.certificates.reload()
            assert changed.is_set()
            await channel.unary(UNARY, PUT, timeout=BOUND_S)
        await listener.put(alice)
        async with connect(listener.address, credentials=old_credentials, isolated=True) as channel:
            with pytest.raises(Status):
                await channel.unary(UNARY, PUT, timeout=BOUND_S)


async def test_bad_new_files_change_nothing(listener: Listener, tmp_path: Path) -> None:
    before = listener.certificates.material
    with structlog.testing.capture_logs() as logs:
        listener.files.certificate.write_bytes(issue(listener.servers, Role.NODE, "n1").chain_pem)
        await listener.certificates.reload()
    assert listener.certificates.material is before
    [line] = logs
    assert line["event"] == "certificates not reloaded: the old ones stay in use"
    assert "is not the key for" in line["reason"]


@pytest.mark.parametrize("removed", ["theirs", "another", "none"])
async def test_the_connections_of_a_removed_ca_end(listener, removed):
    cas = {
        "theirs": CertificateAuthority.make("callers", period()),
        "another": CertificateAuthority.make("other", period()),
    }
    alice = issue(cas["theirs"])

    async def trust(*names):
        trusted = listener.callers, *map(cas.get, names)
        listener.files.ca_file.write_bytes(b"".join(map(ca_pem, trusted)))
        await listener.certificates.reload()

    await trust(*cas)
    async with (
        listener.running(),
        connect(listener.address, credentials=listener.credentials(alice), isolated=True) as channel,
        channel.stream(SERVER_STREAM, rpc_pb2.RangeRequest(key=b"hang")) as stream,
    ):
        await listener.host.started.wait()
        (call,) = listener.host.calls
        await trust(*reversed([name for name in cas if name != removed]))
        if removed == "theirs":
            with trio.fail_after(BOUND_S), pytest.raises(Status, match="no longer be trusted"):
                await stream.receive_all()
            with pytest.raises(Status):
                await channel.unary(UNARY, PUT, timeout=BOUND_S)
            assert listener.host.calls == [call]
        else:
            await channel.unary(UNARY, PUT, timeout=BOUND_S)
            assert call.ended_by is None


def test_a_certificate_of_an_intermediate_needs_a_new_handshake_only_if_a_ca_is_removed():
    root, other, intermediate = (CertificateAuthority.make(name, period()) for name in "abc")
    pem, one, both = (
        issue(intermediate).chain_pem,
        ca_pem(root),
        ca_pem(root) + ca_pem(other),
    )
    assert is_still_trusted(pem, one, both)
    assert not is_still_trusted(pem, both, one)


@pytest.mark.parametrize("ending", ["revoked", "expired"])
async def test_open_streams_end_with_their_certificate(
    listener: Listener, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A revocation counts for streams that are open already, and so does time (GHSA-3wh4-j44w-pg92)."""
    alice = issue(listener.callers)
    async with listener.running():
        credentials = listener.credentials(alice)
        async with connect(listener.address, credentials=credentials, isolated=True) as channel:
            request = rpc_pb2.RangeRequest(key=b"hang")
            with trio.fail_after(BOUND_S), pytest.raises(Status) as failure:  # noqa: PT012
                async with channel.stream(SERVER_STREAM, request) as stream:
                    await listener.host.started.wait()
                    if ending == "revoked":
                        assert listener.files.revoked is not None
                        listener.files.revoked.write_bytes(list_pem(listener.callers, alice))
                        await listener.certificates.reload()
                    else:
                        monkeypatch.setattr("raftd.serving.tls.access_control.datetime", LaterClock)
                        later = SimpleNamespace(now=lambda: LaterClock.now(UTC), follow=lambda: None)
                        monkeypatch.setattr(listener.certificates, "steady_time", later)
                        listener.certificates.changed.set()
                    await stream.receive_all()
            assert failure.value.code == errors.UNAUTHENTICATED
            assert ending in failure.value.text
            refusal = await refusal_of(listener, alice)
            assert refusal.code in (errors.UNAUTHENTICATED, errors.UNAVAILABLE)


async def test_a_connection_moves_to_a_renewed_certificate_before_the_old_one_expires(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard, "RECONNECT_BEFORE_EXPIRY_S", timedelta(days=2).total_seconds())
    current = issue(listener.callers, name="old", valid=period(-1, 1))

    async def credentials() -> TlsCredentials:
        return listener.credentials(current)

    async with listener.running(), connect(listener.address, credentials=credentials) as channel:
        with trio.fail_after(BOUND_S), pytest.raises(Status, match="about to expire") as failure:  # noqa: PT012
            async with channel.stream(SERVER_STREAM, rpc_pb2.RangeRequest(key=b"hang")) as stream:
                await listener.host.started.wait()
                current = issue(listener.callers, name="renewed")
                await listener.renew_own_certificate()
                await stream.receive_all()
        assert failure.value.code == errors.UNAVAILABLE
        await channel.unary(UNARY, PUT, timeout=BOUND_S)
        assert listener.host.calls[-1].identity.name == "renewed"


class LaterClock(datetime):
    """Ten days on."""

    jump = timedelta(days=10)

    @classmethod
    def now(cls, zone: tzinfo | None = None) -> LaterClock:
        later = datetime.now(zone) + cls.jump
        return cls.fromtimestamp(later.timestamp(), zone)


class EarlierClock(LaterClock):
    jump = timedelta(days=-10)


@pytest.mark.parametrize("clock", [LaterClock, EarlierClock])
async def test_a_clock_that_jumps_ends_no_connection(
    listener: Listener, clock: type[LaterClock], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A jump is accepted once it has lasted for a while (hazard 83)."""
    alice = issue(listener.callers)
    credentials, steady = listener.credentials(alice), listener.certificates.steady_time
    async with (
        listener.running(),
        connect(listener.address, credentials=credentials, isolated=True) as channel,
    ):
        await channel.unary(UNARY, PUT, timeout=BOUND_S)
        for module in ("serving.tls.access_control", "shared.tls.steady_clock"):
            monkeypatch.setattr(f"raftd.{module}.datetime", clock)
        for _ in range(3):
            steady.follow()
            await channel.unary(UNARY, PUT, timeout=BOUND_S)
        monkeypatch.setattr(steady_clock, "JUMP_ACCEPTED_S", 0.0)
        steady.follow()
        with pytest.raises(Status, match=r"expired at|not valid before"):
            await channel.unary(UNARY, PUT, timeout=BOUND_S)


def test_every_method_has_a_row() -> None:
    """Methods without permissions are refused to everybody, so a forgotten one is noticed here and not by
    users."""
    services = [
        service
        for module in (
            rpc_pb2,
            auth_pb2,
            keys_pb2,
            usage_pb2,
            peer_pb2,
            session_pb2,
            table_pb2,
            lock_pb2,
            election_pb2,
            health_pb2,
            reflection_pb2,
            reflection_alpha_pb2,
        )
        for service in module.DESCRIPTOR.services_by_name.values()
    ]
    assert {path_of(method) for service in services for method in service.methods} == set(ALLOWED_ROLES)


def test_refusals_are_logged_in_bounded_number(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr("raftd.serving.tls.refusal_log.time.monotonic", lambda: now)
    refusals = RefusalLog()
    with structlog.testing.capture_logs() as logs:
        for number in range(LOG_LINES + 5):
            refusals.report("call refused", number=number)
        assert len(logs) == LOG_LINES
        now += SLOW_INTERVAL_S
        refusals.report("call refused", number=0)
        refusals.report("call refused", number=0)
    assert logs[-1]["not_logged_before"] == 5
    assert len(logs) == LOG_LINES + 1
    assert refusals.count == LOG_LINES + 7
