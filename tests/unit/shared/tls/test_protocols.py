"""etcd's flags for TLS versions and cipher suites: no value weakens a server."""

import pytest

from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.tls.protocols import TLS_1_2, TLS_1_3, Protocols, protocols_of

GCM = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
ONLY_1_3 = Protocols(TLS_1_3, TLS_1_3)


def configured(*values, kind=NodeConfiguration):
    flags = map(
        "--{}={}".format, ("tls-min-version", "tls-max-version", "cipher-suites"), values, strict=False
    )
    return load(
        kind, "raftd", "", "", [*flags, *["--endpoints=127.0.0.1:1"] * (kind is ProxyConfiguration)], {}
    )


@pytest.mark.parametrize(
    ("flags", "expected", "logged"),
    [
        (("", "", ""), Protocols(), []),
        (("TLS1.3", "", ""), ONLY_1_3, []),
        (("", "tls1.2", ""), Protocols(TLS_1_2, TLS_1_2), []),
        (("", "", "TLS_AES_128_GCM_SHA256"), ONLY_1_3, []),
        (("", "", "TLS_RSA_WITH_RC4_128_SHA"), ONLY_1_3, ["cipher-suites"]),
        (
            ("", "", f"TLS_RSA_WITH_RC4_128_SHA, {GCM}"),
            Protocols(ciphers=("ECDHE-RSA-AES128-GCM-SHA256",)),
            ["cipher-suites"],
        ),
        (
            ("", "", "TLS_RSA_WITH_AES_256_CBC_SHA,TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"),
            Protocols(ciphers=("AES256-SHA", "ECDHE-ECDSA-CHACHA20-POLY1305")),
            [],
        ),
    ],
)
def test_values(flags, expected, logged):
    node = configured(*flags)
    protocols, _ = protocols_of(node.tls_min_version, node.tls_max_version, node.cipher_suites)
    assert (protocols, list(node.not_obeyed())) == (expected, logged)


@pytest.mark.parametrize("kind", [NodeConfiguration, ProxyConfiguration])
@pytest.mark.parametrize(
    "flags",
    [
        *(("newest", "", ""), ("TLS1.0", "", ""), ("", "TLS1.1", ""), ("TLS1.3", "TLS1.2", "")),
        *(("", "", f"ALL,{GCM}"), ("", "TLS1.2", "TLS_AES_128_GCM_SHA256")),
    ],
)
def test_what_cannot_be_obeyed_is_refused(kind, flags):
    with pytest.raises(ConfigurationError, match=r"--tls-m..-version|--cipher-suites"):
        configured(*flags, kind=kind)


def test_suites_for_another_kind_of_key_leave_tls_1_3():
    protocols, _ = protocols_of("", "TLS1.2", [GCM])
    assert protocols.usable_with(is_rsa_key=True) == protocols
    assert protocols.usable_with(is_rsa_key=False).oldest == TLS_1_3


def test_the_flags_apply_to_every_certificate():
    def files(*flags):
        return [f"--{flag}=file" for flag in flags]

    common = ["--tls-min-version=TLS1.3", *files("cert-file", "key-file", "trusted-ca-file")]
    urls = ["--listen-client-urls=https://h:1", "--listen-peer-urls=https://h:2"]
    peers = files("peer-cert-file", "peer-key-file", "peer-trusted-ca-file")
    peers += files("peer-client-cert-file", "peer-client-key-file")
    node = load(NodeConfiguration, "raftd", "", "", [*common, *urls, *peers], {})
    calling = ["--endpoints=h:1", *files("cert", "key", "cacert")]
    proxy = load(ProxyConfiguration, "proxyd", "", "", [*common, *calling], {})
    for certificates in (
        *(node.client_certificates, node.peer_certificates, node.peer_client_certificates),
        *(proxy.server_certificates, proxy.client_certificates),
    ):
        assert certificates.protocols == ONLY_1_3
