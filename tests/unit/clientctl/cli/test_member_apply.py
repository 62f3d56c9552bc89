"""`member apply` while the cluster is down."""

import pytest

from clientctl.main import run
from tests.support.processes.real_etcd import free_ports


@pytest.mark.slow
@pytest.mark.parametrize("user", [[], ["--user=root:secret"]])
def test_it_waits_for_a_cluster_that_is_down(capsys, user):
    flags = [f"--endpoints=127.0.0.1:{free_ports(1)[0]}", "--timeout=100ms", "--dial-timeout=100ms", *user]
    assert run([*flags, "member", "apply", "--wait=300ms", "n1=http://127.0.0.1:1"]) == 3
    assert "after 0.3 s" in capsys.readouterr().err
