"""A node refuses to serve a network over TLS if it would ask for neither a certificate nor a user."""

from types import SimpleNamespace

import pytest

from raftd.kv.auth.policy import Policy
from raftd.lifecycle.open_port import require_users, urls_that_need_users
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.settings.configuration_files import ConfigurationError

OPEN = {"RAFTD_LISTEN_CLIENT_URLS": "https://0.0.0.0:2379", "RAFTD_CERT_FILE": "a", "RAFTD_KEY_FILE": "b"}


def configured(**variables):
    return load(NodeConfiguration, "raftd", "0", "", [], variables)


@pytest.mark.parametrize(
    "protection",
    [
        {"RAFTD_TRUSTED_CA_FILE": "c"},
        {"RAFTD_PLAINTEXT_NETWORKS": "private"},
        {"RAFTD_LISTEN_CLIENT_URLS": "https://127.0.0.1:2379"},
    ],
)
def test_only_an_unprotected_port_needs_users(protection):
    assert urls_that_need_users(configured(**OPEN)) == ["https://0.0.0.0:2379"]
    assert urls_that_need_users(configured(**OPEN | protection)) == []


@pytest.mark.parametrize("has_users", [True, False])
async def test_the_cluster_decides_and_not_a_node_without_a_quorum(autojump_clock, has_users):
    node = SimpleNamespace(policy=Policy(), quorum=SimpleNamespace(is_lost=True))
    asked = []

    async def latest_policy(deadline):
        asked.append(deadline)
        if len(asked) == 3:
            node.quorum.is_lost, node.policy = False, Policy(enabled=has_users)
        return node.policy

    if has_users:
        await require_users(configured(**OPEN), node, latest_policy)
    else:
        with pytest.raises(ConfigurationError, match=r"anyone could use https://0\.0\.0\.0:2379"):
            await require_users(configured(**OPEN), node, latest_policy)
    assert len(asked) >= 3
