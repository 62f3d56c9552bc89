"""What etcd allows at the peer port and raftd does not is refused, with the way that works."""

from dataclasses import replace

import pytest

from clientctl.client import Client
from clientctl.errors import InvalidRequest, NotDone
from clientctl.tools.certificates.issuing import CertificateDirectory, Holder
from raftd.shared.tls.identity import Role
from tests.integration.node.lifecycle.recoveries import crash
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until


async def test_a_client_is_sent_to_the_client_port(tmp_path):
    async with serving(tmp_path, 1) as members:
        url = members.all[0].configuration.peer_urls[0]
        client = Client([url], timeout=BOUND_S)
        for ask in (client.health, client.status):
            with pytest.raises(NotDone, match="peer port, so use its client port"):
                await ask(url)


def secured(url):
    return url.replace("http:", "https:")


def with_peer_tls(configuration, certificates):
    own = certificates / configuration.name
    return replace(
        configuration,
        peer_cert_file=own / "peer.crt",
        peer_key_file=own / "peer.key",
        peer_trusted_ca_file=own / "peer-ca.crt",
        listen_peer_urls=tuple(map(secured, configuration.listen_peer_urls)),
        initial_advertise_peer_urls=tuple(map(secured, configuration.peer_urls)),
        initial_cluster=tuple((name, secured(url)) for name, url in configuration.initial_cluster),
    )


@pytest.mark.slow
async def test_members_change_to_tls_together_and_not_one_by_one(tmp_path):
    holders = [Holder(f"n{number}", Role.NODE, ("127.0.0.1",)) for number in (1, 2, 3)]
    CertificateDirectory(tmp_path / "certs").init("raftd-cluster", holders, 1)
    async with serving(tmp_path, 3) as members, Client([members.all[0].address], timeout=BOUND_S) as client:
        await client.put("k", "v")
        listed = (await client.member_list()).members[0]
        with pytest.raises(InvalidRequest, match="stop all members"):
            await client.member_update(listed.ID, [secured(listed.peerURLs[0])])
        await crash(*members.all)
        for member in members.all:
            member.configuration = with_peer_tls(member.configuration, tmp_path / "certs")
            members.start(member)

        async def are_recorded():
            return all("https:" in member.peerURLs[0] for member in (await client.member_list()).members)

        await until(are_recorded)
        assert await client.get_value("k") == b"v"
        with pytest.raises(InvalidRequest, match="stop all members"):
            await client.member_update(listed.ID, listed.peerURLs)
