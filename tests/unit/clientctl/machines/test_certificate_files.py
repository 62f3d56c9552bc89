"""What a machine takes from the archives of the renewal."""

import grp
import io
import os
import shutil
import tarfile

import pytest

from clientctl.main import run
from clientctl.tools.machines.raftd_python import certificate_files
from clientctl.tools.machines.raftd_python.folder import read_folder
from tests.unit.clientctl.machines.conftest import NODES

OWN_GROUP = grp.getgrgid(os.getgid()).gr_name


@pytest.fixture
def receive(tmp_path, monkeypatch):
    """Returns the exit status, and the installed files. The first folder is installed as by a delivery."""

    def receive(folder):
        packed, tls = io.BytesIO(), tmp_path / "tls"
        if not tls.exists():
            certificate_files.CertificateFiles(read_folder(folder), tls, tls / "operator").install(OWN_GROUP)
        with tarfile.open(fileobj=packed, mode="w") as archive:
            archive.add(folder, ".")
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(packed.getvalue())))
        status = certificate_files.main(str(tls), str(tls / "operator"))
        return status, {str(it.relative_to(tls)): it.read_text() for it in tls.rglob("*") if it.is_file()}

    return receive


def test_an_older_copy_reverts_nothing(made, tmp_path, receive):
    copy = shutil.copytree(made / "n1", tmp_path / "copy")
    assert run(["certs", "revoke", f"--dir={made}", "app"]) == run(["certs", "extend", f"--dir={made}"]) == 0
    _, installed = receive(made / "n1")
    assert receive(copy) == (1, installed)
    (copy / "client-ca.crt").unlink()
    assert receive(copy) == (1, installed)


def test_a_damaged_list_does_not_replace_one_without_revocations(made, receive):
    _, installed = receive(made / "n1")
    for text in ("", installed["peer.crl"][:200], installed["client.crl"]):
        (made / "n1/peer.crl").write_text(text)
        assert receive(made / "n1") == (1, installed)


def test_other_cas_change_nothing(made, tmp_path, receive):
    _, installed = receive(made / "n1")
    assert run(["setup", f"--dir={tmp_path}/other", *NODES]) == 0
    assert receive(tmp_path / "other/n1") == (1, installed)


def test_other_names_and_links_are_left_out(made, receive):
    _, installed = receive(made / "app")
    for name in ("other-ca.crt", "other.crl", "._client.key"):
        shutil.copy(made / "app/server-ca.crt", made / "app" / name)
    (made / "app/peer-ca.crt").symlink_to("server-ca.crt")
    assert receive(made / "app") == (0, installed)
    assert installed.keys() == {"client.crt", "client.key", "server-ca.crt"}


def test_a_renewal_brings_no_keys(made, receive):
    _, installed = receive(made / "app")
    assert run(["certs", "renew", f"--dir={made}", "app"]) == 0
    assert receive(made / "app") == (1, installed)
