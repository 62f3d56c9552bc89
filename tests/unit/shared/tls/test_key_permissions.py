"""The file permissions of private keys."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftd.shared.tls.files import CertificateRefused, read_private


def test_a_key_that_others_can_read_is_refused_unless_nobody_can_change_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A secret of Kubernetes is a read-only file system, with mode 0644."""
    key = tmp_path / "client.key"
    key.write_bytes(b"secret")
    key.chmod(0o644)
    with pytest.raises(CertificateRefused, match="accessible to others"):
        read_private(key, trusts_directory=False)
    monkeypatch.setattr(os, "fstatvfs", lambda number: SimpleNamespace(f_flag=os.ST_RDONLY))
    assert read_private(key, trusts_directory=False) == b"secret"
