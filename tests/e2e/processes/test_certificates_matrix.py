"""Every method × every kind of certificate × the listeners of a real cluster: who is served, who is not.

The cells are written down as rules, in `expected`; what a cell does is a real call over a real connection.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass

from bench.clusters.certificates import certificates_of
from clientctl.tools.certificates.ca import CertificateAuthority
from clientctl.tools.certificates.issuing import CertificateDirectory, Holder
from raftd.serving.tls.method_roles import ALLOWED_ROLES
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import election_pb2, health_pb2, lock_pb2, peer_pb2, rpc_pb2, session_pb2, table_pb2
from raftd.shared.reasons import NOT_SENT_REASONS
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.identity import IDENTITY_METADATA, Identity, Role
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.method import path_of
from raftd.shared.transport.options import CLIENT_OPTIONS
from raftd.shared.transport.stream import StreamEnded
from tests.support.processes.cluster import LocalCluster, lasting_cluster
from tests.support.processes.containers import INSIDE, MEMBERS, OUTSIDE, PROXY, composed
from tests.support.tls.certificates import (
    CALLING,
    SERVING,
    Issued,
    issue,
    period,
    self_signed,
    without_identity,
)
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

MODULES: tuple[Any, ...] = (rpc_pb2, lock_pb2, election_pb2, session_pb2, table_pb2, health_pb2, peer_pb2)
METHODS = [
    method
    for module in MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
PEER = "raftd.peer.Peer"
SESSION = "/raftd.session.Session/Stream"
PEERS_STREAMS = (f"/{PEER}/Control", f"/{PEER}/Data")

OPEN_S = 1.0
"""A stream that is served has nothing to say, and is left after this. What is to be refused is waited for."""

WAITING = ("/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign")
"""These wait for their turn in the line, as they should."""

REVOKED_CLIENT, REVOKED_NODE = "mallory", "n9"
SERVED, REFUSED, UNTRUSTED, ABSENT = "served", "refused", "not trusted", "no such method here"


@dataclass(frozen=True)
class Caller:
    """`issued` is None without a certificate. `trusted`: TLS lets it in, on the client ports.
    `effective_role`: what it may call there; None for nothing."""

    name: str
    issued: Issued | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)
    trusted: bool = True
    role: Role | None = None
    effective_role: Role | None = None
    plaintext: bool = False


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with lasting_cluster(tmp_path_factory.mktemp("matrix"), tls=True) as running:
        kept = CertificateDirectory(certificates_of(running.directory))
        for holder in (Holder(REVOKED_CLIENT, Role.CLIENT), Holder(REVOKED_NODE, Role.NODE, ("127.0.0.1",))):
            kept.issue(holder, 1)
            kept.revoke(holder.name)
        yield running


async def until_revoked(cluster: LocalCluster, *names: str) -> None:
    """Until these servers have read the lists, each of which names one certificate."""
    for name in names:
        for certificate in ("server", "peer") if name in cluster.names else ("server",):
            line = f'{name}/{certificate}.crt", "identity"'
            with trio.fail_after(BOUND_S):
                while not any(line in it and '"revoked": 1' in it for it in cluster.log(name).splitlines()):
                    await trio.sleep(0.02)


def of_files(cluster: LocalCluster, name: str, kind: str) -> Issued:
    folder = certificates_of(cluster.directory) / name
    key = serialization.load_pem_private_key((folder / f"{kind}.key").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return Issued(x509.load_pem_x509_certificate((folder / f"{kind}.crt").read_bytes()), key)


def clients(cluster: LocalCluster) -> list[Caller]:
    """The kinds of caller at a client port, of a node or of a proxy."""
    kept = CertificateDirectory(certificates_of(cluster.directory))
    token = kept.show()[0][2].cluster
    ca = kept.ca("client")
    of = partial(issue, ca, cluster=token, purposes=(CALLING,))
    alice, root = Identity(token, Role.CLIENT, "alice"), Identity(token, Role.ADMIN, "root")
    unknown, node = Identity("another", Role.ADMIN, "root"), Identity(token, Role.NODE, "n1")
    claim = {IDENTITY_METADATA: str(root)}
    proxy = of(Role.PROXY, "p7")
    return [
        Caller("client", of(), role=Role.CLIENT, effective_role=Role.CLIENT),
        Caller("admin", of(Role.ADMIN, "root"), role=Role.ADMIN, effective_role=Role.ADMIN),
        Caller("proxy", proxy, role=Role.PROXY, effective_role=Role.PROXY),
        Caller("proxy for a client", proxy, forwarding(alice), role=Role.PROXY, effective_role=Role.CLIENT),
        Caller("proxy for an admin", proxy, forwarding(root), role=Role.PROXY, effective_role=Role.ADMIN),
        Caller("proxy for a node", proxy, forwarding(node), role=Role.PROXY),
        Caller("proxy for another cluster", proxy, forwarding(unknown), role=Role.PROXY),
        Caller("client that claims to be an admin", of(), claim, role=Role.CLIENT),
        Caller("admin that claims to be itself", of(Role.ADMIN, "root"), claim, role=Role.ADMIN),
        Caller("node at a client port", of(Role.NODE, "n1"), role=Role.NODE),
        Caller("of another cluster", issue(ca, cluster="another", purposes=(CALLING,))),
        Caller("without an identity", without_identity(ca)),
        Caller("revoked", of_files(cluster, REVOKED_CLIENT, "client"), role=Role.CLIENT),
        Caller("nobody", None, trusted=False),
        Caller("in plaintext", None, trusted=False, plaintext=True),
        Caller("expired", of(valid=period(-2, -1)), trusted=False),
        Caller("not yet valid", of(valid=period(1, 2)), trusted=False),
        Caller("self-signed", self_signed(), trusted=False),
        Caller(
            "of another CA",
            issue(CertificateAuthority.make("x", period()), cluster=token),
            trusted=False,
        ),
        Caller("of the peers' CA", issue(kept.ca("peer"), Role.NODE, "n1"), trusted=False),
        Caller("a server's", of(purposes=(SERVING,)), trusted=False),
    ]


def forwarding(identity: Identity) -> Mapping[str, str]:
    return {IDENTITY_METADATA: str(identity)}


def expected(caller: Caller, method: MethodDescriptor, *, through_proxy: bool) -> str:
    if not caller.trusted:
        return UNTRUSTED
    if method.containing_service.full_name == PEER:
        return ABSENT
    if through_proxy and (caller.role is Role.PROXY or caller.metadata):
        return REFUSED
    return SERVED if caller.effective_role in ALLOWED_ROLES[path_of(method)] else REFUSED


def expected_of_peers(caller: Caller, method: MethodDescriptor) -> str:
    if not caller.trusted:
        return UNTRUSTED
    if method.containing_service.full_name != PEER:
        return ABSENT
    return SERVED if caller.effective_role is Role.NODE else REFUSED


async def outcome(
    address: str, caller: Caller, ca_bundle: bytes, expected: Mapping[str, str]
) -> dict[str, str]:
    """Return the status of a call of each method, all on one connection."""
    found: dict[str, str] = {}
    shown = TlsCredentials(ca_bundle=ca_bundle)
    if caller.issued is not None:
        shown = shown_of(caller.issued, ca_bundle)
    # The server's rule about plaintext is under test, so the client's own allows everything.
    options = CLIENT_OPTIONS._replace(plaintext_networks=(ip_network("0.0.0.0/0"),))
    async with connect(
        address, credentials=None if caller.plaintext else shown, options=options, isolated=True
    ) as channel:

        async def call(method: MethodDescriptor) -> None:
            request = GetMessageClass(method.input_type)()
            if isinstance(request, peer_pb2.IdentifyRequest):
                request.name = "n2"
            try:
                if not method.client_streaming and not method.server_streaming:
                    timeout_s = OPEN_S if path_of(method) in WAITING else BOUND_S
                    await channel.unary(method, request, timeout=timeout_s, metadata=caller.metadata)
                else:
                    first = None if method.client_streaming else request
                    async with channel.stream(method, first, metadata=caller.metadata) as stream:
                        wait_s = OPEN_S if expected[path_of(method)] == SERVED else BOUND_S
                        with trio.move_on_after(wait_s):
                            await stream.receive_all()
            except StreamEnded:
                found[path_of(method)] = SERVED
            except Status as status:
                found[path_of(method)] = verdict(status)
            else:
                found[path_of(method)] = SERVED

        async with trio.open_nursery() as nursery:
            for method in METHODS:
                nursery.start_soon(call, method)
    return found


def verdict(status: Status) -> str:
    if status.reason in NOT_SENT_REASONS:
        return UNTRUSTED
    if status.code in (errors.UNAUTHENTICATED, errors.PERMISSION_DENIED):
        return REFUSED
    if status.code == errors.UNIMPLEMENTED and "Method not found" in status.text:
        return ABSENT
    return SERVED


async def test_client_ports(cluster: LocalCluster) -> None:
    """Directly at the leader and at a follower, and through the proxy."""
    ca_bundle = Path(cluster.record.tls.cacert).read_bytes() if cluster.record.tls else b""
    leader = await cluster.leader()
    follower = next(name for name in cluster.names if name != leader)
    await until_revoked(cluster, leader, follower, "p1")
    before = await revision(cluster)
    kinds = clients(cluster)
    cells = Counter[str]()
    wrong: list[str] = []
    for caller in (it for it in kinds if it.effective_role is None):
        for target in (leader, follower, "p1"):
            await check_row(cluster, caller, target, ca_bundle, cells, wrong)
    assert not wrong
    # Nothing that was refused has left a trace.
    assert await revision(cluster) == before
    for caller in (it for it in kinds if it.effective_role is not None):
        for target in (leader, follower, "p1"):
            await check_row(cluster, caller, target, ca_bundle, cells, wrong)
    assert not wrong
    assert sum(cells.values()) == len(METHODS) * len(kinds) * 3
    assert min(cells[it] for it in (SERVED, REFUSED, UNTRUSTED, ABSENT)) > 0


async def check_row(
    cluster: LocalCluster,
    caller: Caller,
    target: str,
    ca_bundle: bytes,
    cells: Counter[str],
    wrong: list[str],
) -> None:
    wanted = {path_of(it): expected(caller, it, through_proxy=target == "p1") for it in METHODS}
    found = await outcome(cluster.address(target), caller, ca_bundle, wanted)
    cells.update(found.values())
    wrong += [
        f"{caller.name} {path} at {target}: {found[path]}, not {wanted[path]}"
        for path in wanted
        if found[path] != wanted[path]
    ]


@pytest.mark.needs("root", "ip")
def test_plaintext_callers_inside_and_outside_the_named_networks(tmp_path: Path) -> None:
    """At the client ports of a node and a proxy, and at a peer port."""
    claim = forwarding(Identity("raftd-cluster", Role.ADMIN, "root"))
    rows = (
        (OUTSIDE, {}, UNTRUSTED),
        (OUTSIDE, claim, UNTRUSTED),
        (INSIDE, claim, REFUSED),
        (INSIDE, {}, SERVED),
    )
    with composed(tmp_path) as containers:
        for source, metadata, result in rows:
            caller = Caller(source, metadata=metadata, plaintext=True)
            for target, port in ((MEMBERS[0], 2379), (PROXY, 2379), (MEMBERS[0], 2380)):
                wanted = {
                    path_of(method): result
                    if result == UNTRUSTED or (method.containing_service.full_name == PEER) == (port == 2380)
                    else ABSENT
                    for method in METHODS
                }
                address = f"{containers.address(target)}:{port}"
                assert containers.run(source, outcome, address, caller, b"", wanted) == wanted, (
                    caller,
                    address,
                )


async def revision(cluster: LocalCluster) -> int:
    async with cluster.client("p1") as client:
        return (await client.get(b"k")).header.revision


async def test_peer_port(cluster: LocalCluster) -> None:
    """Nobody but a node of this cluster, and no node in the name of another."""
    await until_revoked(cluster, "n1")
    kept = CertificateDirectory(certificates_of(cluster.directory))
    token = kept.show()[0][2].cluster
    ca = kept.ca("peer")
    ca_bundle = (certificates_of(cluster.directory) / "n1" / "peer-ca.crt").read_bytes()
    of = partial(issue, ca, Role.NODE, cluster=token)
    client_token = partial(issue, kept.ca("client"), cluster=token)
    callers = [
        Caller("node", of(name="n2"), role=Role.NODE, effective_role=Role.NODE),
        Caller("client by the peers' CA", issue(ca, cluster=token), role=Role.CLIENT),
        Caller("proxy by the peers' CA", issue(ca, Role.PROXY, "p1", cluster=token)),
        Caller("node that claims an identity", of(name="n2"), forwarding(Identity(token, Role.ADMIN, "a"))),
        Caller("node of another cluster", issue(ca, Role.NODE, "n2", cluster="another")),
        Caller("revoked", of_files(cluster, REVOKED_NODE, "peer"), role=Role.NODE),
        Caller("client", client_token(), trusted=False),
        Caller("admin", client_token(Role.ADMIN, "root"), trusted=False),
        Caller("proxy", client_token(Role.PROXY, "p1"), trusted=False),
        Caller("nobody", None, trusted=False),
        Caller("in plaintext", None, trusted=False, plaintext=True),
        Caller("expired", of(name="n2", valid=period(-2, -1)), trusted=False),
        Caller("not yet valid", of(name="n2", valid=period(1, 2)), trusted=False),
        Caller("self-signed", self_signed(Role.NODE, "n2"), trusted=False),
        Caller(
            "another CA",
            issue(CertificateAuthority.make("x", period()), Role.NODE, "n2"),
            trusted=False,
        ),
    ]
    for caller in callers:
        wanted = {path_of(it): expected_of_peers(caller, it) for it in METHODS}
        found = await outcome(cluster.peer_address("n1"), caller, ca_bundle, wanted)
        assert {path: it for path, it in found.items() if it != wanted[path]} == {}, caller.name
    async with connect(
        cluster.peer_address("n1"), credentials=shown_of(of(name="n2"), ca_bundle), isolated=True
    ) as channel:
        with pytest.raises(Status) as refused:
            await channel.unary(
                peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods_by_name["Identify"],
                peer_pb2.IdentifyRequest(cluster_token=token, name="n3"),
                timeout=BOUND_S,
            )
    assert (refused.value.code, refused.value.text) == (
        errors.PERMISSION_DENIED,
        "the certificate belongs to n2, not to n3",
    )


def shown_of(issued: Issued, ca_bundle: bytes) -> TlsCredentials:
    return TlsCredentials(issued.chain_pem, issued.key_pem, ca_bundle)
