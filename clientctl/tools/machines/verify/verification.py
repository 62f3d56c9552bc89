"""The checks at the end of a delivery."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.tools.backup.config import AGE_REPORT_S_MAX
from clientctl.tools.machines.describe.configuration import proxy_url
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.system_python import inspection, uploader
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.cluster_status import ClusterStatus, fetch_cluster_status
from clientctl.tools.members.reconciliation import POLL_S
from clientctl.tools.members.steps import Blocked
from raftd.shared.lineage import differ
from raftd.shared.tls.identity import Role
from raftd.shared.tls.loader import ListVersion

PROXY_FOLLOWS_S: Final = 5.0
"""How long a proxy may take to find the cluster's leader by itself."""
CALL_TIMEOUT_MIN_S: Final = 5
CALL_TIMEOUT_MAX_S: Final = 30
"""The bounds of the timeout for a client machine's test call. The first timeout is short, so that a problem
is reported early. Later calls may take as long as the check has taken so far, so that a slow network passes
too."""
BACKUP_AGE_MAX_S: Final = 300
"""The same limit as in `doctor`."""
BACKUP_REPORTED_S: Final = 3 * AGE_REPORT_S_MAX
UPLOADER_RESTARTS_MAX: Final = 2
"""An uploader may fail once because it has started before the cluster."""


class UploaderFails(Refused):
    """The uploader has stopped, or keeps exiting."""


async def until_proxy_serves(
    client: Administration, proxy: Machine, wait_s: float, check: Callable[[], None]
) -> None:
    """Wait until each proxyd of a machine answers and follows a leader. Raises Blocked after `wait_s`.
    `check` is called after each poll, and may raise Blocked to end the wait."""
    deadline = trio.current_time() + wait_s
    while True:
        report = (await fetch_cluster_status(client)).proxies.get(proxy_url(proxy))
        await trio.to_thread.run_sync(check)
        if (
            report
            and not report.silent_siblings
            and all(proxyd.table.leader for proxyd in (report, *report.siblings))
        ):
            return
        if trio.current_time() >= deadline:
            raise Blocked(f"after {wait_s:g} s, {proxy.name} does not serve; run `clientctl doctor`")
        await trio.sleep(POLL_S)


async def lost_proxies(
    client: Administration, machines: Sequence[Machine], wait_s: float = PROXY_FOLLOWS_S
) -> list[Machine]:
    """Return the proxies that answer, but follow no leader of the nodes' cluster."""
    proxies = {proxy_url(proxy): proxy for proxy in machines}
    deadline = trio.current_time() + wait_s
    while proxies:
        status = await fetch_cluster_status(client)
        if (leader := status.leader) is None:
            break
        lost = [
            proxies[url]
            for url, report in status.proxies.items()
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


def check_client(
    name: str,
    connection: Connection,
    wait_s: float,
    progress: Callable[[str], None],
    check: Callable[[], None] = lambda: None,
) -> None:
    """Wait until a client machine reaches the cluster with its own settings. Raises Refused, or whatever
    `check` raises to end the wait."""
    began_at = time.monotonic()
    timeout_s = CALL_TIMEOUT_MIN_S
    has_reported = False
    while reason := connection.call(inspection.call_cluster, key=f"{name}/", wait_s=timeout_s):
        check()
        if (elapsed_s := time.monotonic() - began_at) >= wait_s:
            raise Refused(
                f"it cannot reach the cluster with its /etc/raftd/clientctl.toml ({reason}); run `clientctl "
                "doctor`"
            )
        if not has_reported:
            progress(f"waiting for {name} to reach the cluster ({reason})")
            has_reported = True
        timeout_s = int(max(CALL_TIMEOUT_MIN_S, min(elapsed_s, wait_s - elapsed_s, CALL_TIMEOUT_MAX_S)))
        time.sleep(POLL_S)


def check_backup(
    folder: Path, connection: Connection, since: float, wait_s: float, progress: Callable[[str], None]
) -> None:
    """Wait until the uploader on the machine of this folder has a current backup, with all writes up to the
    monotonic time `since`. Raises Refused."""
    deadline = time.monotonic() + wait_s
    first_state = state = connection.call(uploader.state)
    while True:
        age_max_s = min(math.inf if state["has_own_interval"] else BACKUP_AGE_MAX_S, time.monotonic() - since)
        if state["age_s"] is not None and state["age_s"] <= age_max_s:
            return
        is_failing = (
            state["has_stopped"] or state["restarts"] - first_state["restarts"] >= UPLOADER_RESTARTS_MAX
        )
        if is_failing or time.monotonic() >= deadline:
            break
        if state is first_state:
            progress("waiting for the backup")
        time.sleep(POLL_S)
        state = connection.call(uploader.state)
    status_line = connection.call(uploader.status_line, is_failing=is_failing)
    error = UploaderFails if is_failing else Refused
    if "--new-timeline" in status_line:
        raise error(
            "the backup does not work, because its URL contains the backup of another cluster; choose "
            "another with `clientctl setup --backup URL`, or add the line BACKUP_FLAGS=--new-timeline to "
            f"{folder}/backup.env to keep both there; then run `clientctl deliver`"
        )
    problem = "does not work" if is_failing else f"is not up to date after {wait_s:g} s"
    advice = "" if is_failing else "a large database may need a longer --wait; otherwise "
    raise error(f"the backup {problem} ({status_line}); {advice}see `sudo journalctl -u raftd-backup` there")


async def until_backup_is_reported(client: Administration, wait_s: float = BACKUP_REPORTED_S) -> None:
    """Wait until the servers know of a current backup, because `doctor` asks them and not the uploader. That
    takes a few seconds. A timeout is not a failure, since the backup itself has been verified."""
    deadline = trio.current_time() + wait_s
    while trio.current_time() < deadline:
        reports = (report for _, report in (await fetch_cluster_status(client)).servers())
        ages_ms = (report.backup_age_ms for report in reports if report.HasField("backup_age_ms"))
        if min(ages_ms, default=math.inf) <= BACKUP_AGE_MAX_S * 1000:
            return
        await trio.sleep(POLL_S)


def list_problems(server: Machine, status: ClusterStatus, versions: Sequence[ListVersion]) -> Iterator[str]:
    """Yield how the revocation lists that a server reports differ from the directory's."""
    nodes = {status.name_of(member): report for member, report in status.nodes.items()}
    report = nodes.get(server.name) if server.role is Role.NODE else status.proxies.get(proxy_url(server))
    if report is None:
        return
    own_versions = {version.issuer: version for version in versions}
    for reported in report.revocation_lists:
        if (current := own_versions.get(reported.issuer)) is None:
            continue
        if reported.entries > current.entries:
            yield (
                "it has revocations that this directory does not; append its .crl files to those in its "
                "folder, and deliver again"
            )
        elif (reported.issued_s, reported.entries) < (current.issued_s, current.entries):
            yield "its revocation list is out of date, so it may accept revoked certificates"
