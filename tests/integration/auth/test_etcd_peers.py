"""Members with ordinary peer certificates, as kubeadm makes them, are accepted by etcd's rules."""

import socket
from contextlib import nullcontext
from dataclasses import replace

import dns.resolver
import dns.rrset
import pytest

from raftd.security import Security
from raftd.serving.tls.etcd_peers import PeerRules
from raftd.shared.errors import Status
from raftd.shared.pb import peer_pb2
from raftd.shared.tls.files import CertificateRefused
from raftd.shared.tls.loader import load_caller
from raftd.shared.transport.client.channel import connect
from tests.support.nodes.serving import serving
from tests.support.tls.certificates import CALLING, SERVING
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S, until

IDENTIFY = peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods_by_name["Identify"]


@pytest.fixture
def ca(tmp_path):
    return EtcdCa(tmp_path / "pki", TOOLS["cfssl"])


@pytest.fixture(autouse=True)
def reverse_names(monkeypatch):
    """The PTR records of every address. As in the C library, `gethostbyaddr` returns only the first."""
    names = []

    def first(address):
        if not names:
            raise socket.herror
        return names[0], [], [address]

    def records(resolver, address, lifetime):
        return dns.rrset.from_text_list("reverse.", 30, "IN", "PTR", [f"{name}." for name in names])

    monkeypatch.setattr(socket, "gethostbyaddr", first)
    monkeypatch.setattr(dns.resolver.Resolver, "read_resolv_conf", lambda resolver, file: None)
    monkeypatch.setattr(dns.resolver.Resolver, "resolve_address", records)
    return names


def with_peer_certificate(configuration, ca, uris=(), **options):
    name = configuration.name
    ca.issue(name, {"CN": "etcd-peer"}, hosts=["127.0.0.1"], uris=uris, purposes=(SERVING, CALLING))
    return replace(
        configuration,
        listen_peer_urls=tuple(url.replace("http:", "https:") for url in configuration.listen_peer_urls),
        initial_cluster=tuple(
            (it, url.replace("http:", "https:")) for it, url in configuration.initial_cluster
        ),
        peer_cert_file=ca.directory / f"{name}.crt",
        peer_key_file=ca.directory / f"{name}.key",
        peer_trusted_ca_file=ca.path,
        **options,
    )


async def test_three_members_form_a_cluster_and_refuse_other_certificates(tmp_path, ca):
    async with serving(tmp_path, 3, started=0) as members:
        for member in members.all:
            member.configuration = with_peer_certificate(
                member.configuration, ca, peer_allowed_names=("etcd-peer",)
            )
            members.start(member)
        await until(lambda: all(member.process.is_ready.is_set() for member in members.all))
        for member in members.all:
            await member.put(b"k", member.configuration.name.encode())
        assert await members.all[0].get(b"k") == b"n3"
        address = members.all[0].configuration.listen_peer_urls[0].removeprefix("https://")
        for common_name, hosts, uris, text in (
            ("kube-apiserver-etcd-client", [], [], "failed to connect"),
            ("etcd-peer", ["10.0.0.1"], [], "failed to connect"),
            ("etcd-peer", [], ["raftd://raftd-cluster/admin/a"], "wrong role|permission denied"),
            ("etcd-peer", [], ["raftd://other/node/n2"], "another cluster"),
        ):
            ca.issue("other", {"CN": common_name}, hosts=hosts, uris=uris)
            files = (ca.directory / name for name in ("other.crt", "other.key"))
            async with connect(address, credentials=load_caller(ca.path, *files), isolated=True) as channel:
                with pytest.raises(Status, match=text):
                    await channel.unary(IDENTIFY, peer_pb2.IdentifyRequest(name="n2"), timeout=BOUND_S)
        for member in members.all:
            member.process.shutdown_requested.set()


@pytest.mark.parametrize(
    ("rules", "hosts", "address", "rejection_reason"),
    [
        (PeerRules(), [], "10.0.0.1", ""),
        (PeerRules(), ["10.0.0.1"], "::ffff:10.0.0.1", ""),
        (PeerRules(), ["10.0.0.1", "localhost"], "127.0.0.1", ""),
        (PeerRules(), ["10.0.0.1", "localhost"], "10.0.0.2", "does not include the address"),
        (PeerRules(checks_address=False), ["10.0.0.1"], "10.0.0.2", ""),
        (PeerRules(common_names=("a", "m1")), [], "10.0.0.1", ""),
        (PeerRules(common_names=("m",)), [], "10.0.0.1", "--peer-cert-allowed-cn"),
        (PeerRules(hostnames=("a.etcd.test",), checks_address=False), ["*.etcd.test"], "10.0.0.1", ""),
        (
            PeerRules(hostnames=("a.b.etcd.test",)),
            ["*.etcd.test"],
            "10.0.0.1",
            "--peer-cert-allowed-hostname",
        ),
        (PeerRules(hostnames=("10.0.0.1",)), ["10.0.0.1"], "10.0.0.1", ""),
    ],
)
async def test_the_rules(ca, rules, hosts, address, rejection_reason):
    ca.issue("peer", {"CN": "m1"}, hosts=hosts)
    found = await rules.rejection_reason((ca.directory / "peer.crt").read_bytes(), address)
    assert rejection_reason in found
    assert bool(rejection_reason) == bool(found)


@pytest.mark.parametrize(
    ("names", "is_accepted"),
    [
        (["n0.members.test", "10-0-0-1.clients.test"], True),
        (["10-0-0-1.clients.test", "N0.Members.test"], True),
        (["n0.zone.members.test"], True),
        (["10-0-0-1.clients.test", "localhost"], True),
        (["10-0-0-1.clients.test", "members.test", "n0.nonmembers.test"], False),
        ([], False),
    ],
)
async def test_any_reverse_name_of_the_address_may_match(ca, reverse_names, names, is_accepted):
    reverse_names += names
    ca.issue("peer", {"CN": "m1"}, hosts=["*.members.test", "localhost"])
    rejection_reason = await PeerRules().rejection_reason(
        (ca.directory / "peer.crt").read_bytes(), "10.0.0.1"
    )
    assert bool(rejection_reason) != is_accepted


async def test_a_named_member_stays_strict(tmp_path, ca):
    async with serving(tmp_path, 1, started=0) as members:
        named = with_peer_certificate(members.all[0].configuration, ca, ["raftd://raftd-cluster/node/n1"])
    ca.issue("other", {"CN": "n2"}, hosts=["127.0.0.1"])
    with pytest.raises(Status, match="no identity"):
        Security(named).peers.admit(
            "/raftd.peer.Peer/Identify", (ca.directory / "other.crt").read_bytes(), ()
        )
    with pytest.raises(CertificateRefused, match="remove --peer-cert-allowed-cn"):
        Security(replace(named, peer_allowed_names=("n2",)))


async def test_members_may_have_one_certificate_for_each_direction(tmp_path, ca):
    async with serving(tmp_path, 2, started=0) as members:
        for member in members.all:
            name = member.configuration.name
            both = with_peer_certificate(member.configuration, ca)
            ca.issue(name, {"CN": "server"}, hosts=["127.0.0.1"], purposes=(SERVING,))
            with pytest.raises(CertificateRefused, match="cannot be used for the client's side"):
                Security(both)
            ca.issue(f"{name}-client", {"CN": "client"}, hosts=["127.0.0.1"], purposes=(CALLING,))
            member.configuration = replace(
                both,
                peer_client_cert_file=ca.directory / f"{name}-client.crt",
                peer_client_key_file=ca.directory / f"{name}-client.key",
            )
            members.start(member)
        await until(lambda: all(member.process.is_ready.is_set() for member in members.all))
        await members.all[0].put(b"k", b"v")
        for member in members.all:
            member.process.shutdown_requested.set()


@pytest.mark.parametrize(
    ("directory_mode", "uris", "has_link", "is_accepted"),
    [
        (0o700, [], False, True),
        (0o711, [], False, False),
        (0o700, [], True, False),
        (0o700, ["raftd://raftd-cluster/node/n1"], False, False),
    ],
)
async def test_an_ordinary_key_may_be_protected_by_its_directory(
    tmp_path, ca, directory_mode, uris, has_link, is_accepted
):
    async with serving(tmp_path, 1, started=0) as members:
        configuration = with_peer_certificate(members.all[0].configuration, ca, uris)
    configuration.peer_key_file.chmod(0o644)
    ca.directory.chmod(directory_mode)
    if has_link:
        (tmp_path / "link").hardlink_to(configuration.peer_key_file)
    with nullcontext() if is_accepted else pytest.raises(CertificateRefused, match="accessible to others"):
        Security(configuration)
