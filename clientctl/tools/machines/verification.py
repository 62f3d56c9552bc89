"""The checks with which a delivery ends."""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.tools.machines.configuration import proxy_url
from clientctl.tools.machines.description import Machine
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.system_python import inspection
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.reconciliation import POLL_S
from clientctl.tools.members.survey import Survey, survey
from raftd.shared.lineage import differ
from raftd.shared.tls.identity import Role
from raftd.shared.tls.loader import ListVersion

PROXY_FOLLOWS_S: Final = 5.0
"""How long a proxy may take to find the cluster's leader by itself."""
CALL_TIMEOUT_MIN_S: Final = 5
CALL_TIMEOUT_MAX_S: Final = 30
"""A client machine's first call is short, so that a problem is reported early. Later ones get as long as the
check has taken, so that a slow path passes too."""


async def lost_proxies(client: Administration, machines: Sequence[Machine]) -> list[Machine]:
    """Return the proxies that answer, but follow no leader of the nodes' cluster."""
    proxies = {proxy_url(proxy): proxy for proxy in machines}
    deadline = trio.current_time() + PROXY_FOLLOWS_S
    while proxies:
        found = await survey(client)
        if (leader := found.leader) is None:
            break
        lost = [
            proxies[url]
            for url, report in found.proxies.items()
            if url in proxies
            and any(
                not proxyd.table.leader or differ(proxyd.table.cluster_id, leader.table.cluster_id)
                for proxyd in (report, *report.siblings)
            )
        ]
        if not lost or trio.current_time() >= deadline:
            return lost
        await trio.sleep(POLL_S)
    return []


def check_client(name: str, connection: Connection, wait_s: float, progress: Callable[[str], None]) -> None:
    """Wait until a client machine reaches the cluster with its own settings. Raises Refused."""
    began_at, timeout_s, is_told = time.monotonic(), CALL_TIMEOUT_MIN_S, False
    while reason := connection.call(inspection.call_cluster, key=f"{name}/", wait_s=timeout_s):
        if (elapsed_s := time.monotonic() - began_at) >= wait_s:
            raise Refused(
                f"it does not reach the cluster with its /etc/raftd/clientctl.toml ({reason}); run "
                "`clientctl doctor`"
            )
        if not is_told:
            progress(f"waiting for {name} to reach the cluster ({reason})")
            is_told = True
        timeout_s = int(max(CALL_TIMEOUT_MIN_S, min(elapsed_s, wait_s - elapsed_s, CALL_TIMEOUT_MAX_S)))
        time.sleep(POLL_S)


def list_problems(server: Machine, found: Survey, versions: Sequence[ListVersion]) -> Iterator[str]:
    """Yield how the revocation lists that a server reports differ from the directory's."""
    nodes = {found.name_of(member): report for member, report in found.nodes.items()}
    report = nodes.get(server.name) if server.role is Role.NODE else found.proxies.get(proxy_url(server))
    own = {version.issuer: version for version in versions}
    for listed in report.revocation_lists if report else ():
        if (current := own.get(listed.issuer)) is None:
            continue
        if listed.entries > current.entries:
            yield "it has more revocations; append its .crl files to its folder's, and deliver again"
        elif (listed.issued_s, listed.entries) < (current.issued_s, current.entries):
            yield "its revocation list is out of date, so it may accept revoked certificates"
