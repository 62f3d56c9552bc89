"""The web page that shows the cluster as this proxy sees it, and the JSON behind it.

The page is a single self-contained file. It polls once a second, and computes rates and latencies from the
differences between two responses.
"""

from collections.abc import Mapping
from importlib import metadata
from typing import Any

import trio

from proxyd.pages.member_reports import MemberReports
from proxyd.pages.responses import html_page, json_page, redirect
from proxyd.proxy import Proxy
from raftd.serving.process.monitoring import Page
from raftd.shared.histogram import Histogram
from raftd.shared.pb.table_pb2 import ServerReport, TableMember
from raftd.shared.quorum import Reports, how_to_get_a_leader, judge_quorum
from raftd.shared.settings.installed_version import version_in
from raftd.shared.tasks.clock import current_time


class StatusPage:
    """Serves the status page and `/status.json`."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self._reports = MemberReports(proxy.table, proxy.endpoints)

    def pages(self) -> Mapping[str, Page]:
        """Return the page and its JSON by path."""
        page = html_page("status_page.html")
        return {
            "/": page,
            "/status": page,
            "/status/": redirect("../status"),
            "/status.json": json_page(self.status),
        }

    async def status(self) -> dict[str, Any]:
        """Return the page's data. `alarms` is null if they are unknown. `leader` is null if none is known,
        and `reason` may then say why."""
        async with trio.open_nursery() as asking:  # concurrently, because a hung leader delays both requests
            asking.start_soon(self._reports.update)
            alarms = await self._alarms()
        table, reports = self._proxy.table, self._reports.current()
        members = sorted(table.members, key=lambda member: table.name_of(member.id))
        quorum = _quorum(reports)
        has_majority = quorum["answering"] >= quorum["needed"] and not quorum["is_electing"]
        return {
            "proxy": self._proxy.id,
            "version": metadata.version("raftd"),
            "clock_s": current_time(),
            "cluster_id": f"{table.cluster_id:x}",
            "leader": None if table.leader is None else table.name_of(table.leader.member_id),
            "reason": table.no_endpoint,
            "quorum": quorum,
            "has_users": table.has_users,
            "plaintext_networks": self._proxy.plaintext_networks,
            "term": table.term,
            "revision": table.revision,
            "members": [self._member(member, reports, has_majority=has_majority) for member in members],
            "alarms": alarms,
            "backup_age_s": self._proxy.backup_age.seconds(),
            "counters": self._proxy.counters(),
            "durations": {
                "reads": _histogram_json(self._proxy.admission.traffic.read_durations),
                "writes": _histogram_json(self._proxy.admission.traffic.write_durations),
            },
        }

    async def _alarms(self) -> list[dict[str, str]] | None:
        if (raised := await self._proxy.alarms.raised()) is None:
            return None
        name_of = self._proxy.table.name_of
        return [
            {"member": name_of(member) if member else "the cluster", "alarm": name} for member, name in raised
        ]

    def _member(self, member: TableMember, reports: Reports, *, has_majority: bool) -> dict[str, Any]:
        """Return one member's row. Without `has_majority`, no member serves linearizable reads and the lags
        are unknown, so the row leaves both out."""
        table, now = self._proxy.table, current_time()
        view = table.view_of(member.id)
        is_live = view is not None and view.live
        leads = table.leader is not None and table.leader.member_id == member.id
        return {
            "id": f"{member.id:x}",
            "name": table.name_of(member.id),
            "client_urls": list(member.client_urls),
            "version": version_in(reports.nodes.get(member.id, ServerReport()).release) or None,
            "role": "leader" if leads else "follower" if is_live else None,
            "state": "joining" if member.joining else table.health(view, now).value,
            "entries_behind": table.entries_behind(view)
            if view is not None and is_live and has_majority
            else None,
            "round_trip_s": view.round_trip_s if view is not None and is_live else None,
            "is_nearest": has_majority and view in table.nearest,
            "reads": table.reads_by_member[member.id],
            "heard_ago_s": None if view is None else now - view.heard_at,
        }


def _quorum(reports: Reports) -> dict[str, Any]:
    quorum = judge_quorum(reports).among(reports.nodes.keys())
    answering, leader = len(reports.nodes.keys() & quorum.voters), reports.leader
    # Until a new leader has reported, the voters name the dead one, the new one or none.
    is_leader_heard = leader is not None and leader.HasField("node")
    return {
        "is_electing": quorum.tolerated < 0 and answering >= quorum.needed and not is_leader_heard,
        "verdict": quorum.verdict,
        "tolerated_failures": quorum.tolerated,
        "voters": len(quorum.voters),
        "answering": answering,
        "needed": quorum.needed,
        "remedy": "" if quorum.has_leader else how_to_get_a_leader(reports, quorum),
    }


def _histogram_json(durations: Histogram) -> dict[str, Any]:
    return {"bounds_s": durations.bounds_s, "counts": [count for _, count in durations.cumulative()]}
