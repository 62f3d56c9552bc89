"""Which names of a certificate count for a host."""

import ssl
from types import SimpleNamespace

import pytest

from raftd.shared.tls.host_names import check_server_name


def check(*alternatives):
    certificate = {"subject": ((("commonName", "db"),),), "subjectAltName": alternatives}
    check_server_name(SimpleNamespace(getpeercert=lambda: certificate), "db")


@pytest.mark.parametrize(
    "other", [("URI", "spiffe://a/b"), ("IP Address", "127.0.0.9"), ("DNS", "other"), ("email", "a@db")]
)
def test_the_common_name_counts_only_without_alternative_names(other):
    check()
    check(other, ("DNS", "db"))
    with pytest.raises(ssl.SSLCertVerificationError, match="not valid for 'db'"):
        check(other)
