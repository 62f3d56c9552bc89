"""A running server does not go back to an older revocation list."""

import shutil

import pytest

from clientctl.main import run
from raftd.options.declarations import PEER_TLS
from raftd.shared.tls.loader import Revocations, Revoked, Usage
from raftd.shared.tls.options import CertificateFiles
from raftd.shared.tls.reloader import Certificates


@pytest.mark.parametrize("is_key_damaged", [False, True])
@pytest.mark.parametrize("revoked_in_copy", [[], ["bob"]])
async def test_a_list_from_an_older_copy_ends_no_revocation(tmp_path, revoked_in_copy, is_key_damaged):
    certs, n1 = tmp_path / "certs", tmp_path / "certs/n1"
    assert run(["certs", "init", f"--dir={certs}", "--node=n1=a", "--client=alice", "--client=bob"]) == 0
    copy = shutil.copytree(certs, tmp_path / "copy")
    assert run(["certs", "revoke", f"--dir={certs}", "alice"]) == 0
    paths = (n1 / name for name in ("server.crt", "server.key", "client-ca.crt", "client.crl"))
    in_use = Certificates(CertificateFiles(*paths, flags=PEER_TLS), [Usage.SERVING], lambda _: "")
    (alice,) = in_use.material.revocations.serials
    for name in revoked_in_copy:
        assert run(["certs", "revoke", f"--dir={copy}", name]) == 0
    shutil.copy(copy / "n1/client.crl", n1)
    if is_key_damaged:
        (n1 / "server.key").write_text("")
    for _ in range(2):
        await in_use.reload()
        assert alice in in_use.material.revocations.serials
        assert len(in_use.material.revocations.serials) == 1 + len(revoked_in_copy)
        assert "is missing 1 of the revocations" in list(in_use.warnings)[-1]
    assert run(["certs", "revoke", f"--dir={certs}", "bob"]) == 0
    await in_use.reload()
    assert "is missing" not in "".join(in_use.warnings)


@pytest.mark.parametrize(
    ("ca", "issued_s", "is_kept"),
    [(b"same", 4, True), (b"same", 5, True), (b"same", 6, False), (b"successor", 4, False)],
)
def test_other_cas_may_drop_entries_in_a_later_list(ca, issued_s, is_kept):
    serials = frozenset({(b"issuer", 1)})
    former = Revocations(serials, by_ca={b"same": Revoked(serials, 5)})
    empty = Revocations(by_ca={ca: Revoked(frozenset(), issued_s)})
    assert bool(empty.succeeding(former, may_shrink=True).serials) is is_kept
