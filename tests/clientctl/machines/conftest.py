from pathlib import Path

import pytest
from cryptography import x509

from clientctl.main import run

NODES = ("--node", "n1=10.0.0.1", "--node", "n2=n2.example.org,10.0.0.2", "--node", "n3=[fd00::3]")


@pytest.fixture
def made(tmp_path: Path) -> Path:
    others = ("--proxy", "p1=10.0.0.4", "--client", "app=10.0.0.5", "--backup", "s3://bucket/one")
    assert run(["setup", "--dir", str(tmp_path / "certs"), "--days", "1", *NODES, *others]) == 0
    return tmp_path / "certs"


def certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())
