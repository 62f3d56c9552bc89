"""Refuses to serve a network over TLS if clients would need neither a certificate nor a user.

Plaintext is rejected earlier, when the flags are validated. Whether authentication is enabled is part of the
cluster's data, so this check needs a quorum.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from raftd.kv.auth.policy import Policy
from raftd.node.node import Node
from raftd.options import NodeConfiguration
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_TIMEOUT_S, RETRY_S
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.tasks.clock import current_time
from raftd.shared.tls.options import is_local, is_secure


def urls_that_need_users(configuration: NodeConfiguration) -> list[str]:
    """Return the client URLs that nothing but authentication would protect."""
    if configuration.trusted_ca_file or configuration.plaintext_networks:
        return []
    return [url for url in configuration.served_client_urls if is_secure(url) and not is_local(url)]


async def require_users(
    configuration: NodeConfiguration, node: Node, latest_policy: Callable[[float], Awaitable[Policy]]
) -> None:
    """Return once authentication is known to be enabled. Raises ConfigurationError if it is not."""
    while not node.policy.enabled:
        with suppress(Status):
            had_quorum = not node.quorum.is_lost
            policy = await latest_policy(current_time() + REQUEST_TIMEOUT_S)
            # Without a quorum, `policy` is only this node's own, which may be out of date.
            if not policy.enabled and had_quorum and not node.quorum.is_lost:
                raise ConfigurationError(
                    configuration.respelled(
                        f"anyone could use {','.join(urls_that_need_users(configuration))}, because "
                        "authentication is disabled; set --trusted-ca-file, provide a root password in "
                        "RAFTD_ROOT_PASSWORD_FILE, or list the networks that you trust in "
                        "--plaintext-networks"
                    )
                )
        await trio.sleep(RETRY_S)
