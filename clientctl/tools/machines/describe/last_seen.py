"""What deliveries have last seen of the cluster. The record is kept both in the directory and on each
machine, so that it survives the loss of either, and the loss of all the cluster's data."""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from clientctl.tools.machines.raftd_python.retention import Settings
from clientctl.tools.members.cluster_status import ClusterStatus

LAST_SEEN_FILE: Final = "last-seen.json"


class LastSeen(NamedTuple):
    requires_auth: bool | None = None
    """Becomes true when authentication is seen to be on, and stays true until the operator accepts that it is
    off; None if unknown."""
    lineage: Sequence[int] = ()
    """The cluster's id, and that of its oldest ancestor, which may be the same; empty if unknown."""
    backup: Settings = frozendict()
    """The URL and the retention of the last backup, whose files remain after its uploader has stopped; empty
    if unknown."""

    @classmethod
    def of_texts(cls, texts: Iterable[str]) -> LastSeen:
        """Combine the copies of the file. An unreadable copy is ignored, and is overwritten later."""
        copies = []
        for text in texts:
            with suppress(ValueError, KeyError, TypeError):
                fields = json.loads(text)
                lineage = [int(id_, 16) for id_ in fields["lineage"]]
                backup = {key: str(value) for key, value in dict(fields.get("backup", {})).items()}
                copies.append(cls(bool(fields["requires_auth"]), lineage, backup))
        return cls.combined(copies)

    @classmethod
    def of_status(cls, status: ClusterStatus) -> LastSeen:
        """Build the record from the servers' reports. Without a leader, nodes may not know yet that
        authentication is on, so "off" counts as unknown then."""
        reports = [*filter(None, [status.leader]), *(report for _, report in status.servers())]
        tables = [report.table for report in reports if report.table.cluster_id]
        if not tables:
            return cls()
        ids = [tables[0].cluster_id, *(fork.parent for fork in tables[0].history.ancestors)]
        has_auth = any(table.policy for table in tables if table.member_id)  # a proxy's may be stale
        return cls(has_auth if has_auth or status.leader else None, [ids[0], ids[-1]])

    @classmethod
    def combined(cls, copies: Sequence[LastSeen]) -> LastSeen:
        """Return the strictest requirement, and the first lineage and backup."""
        known = [copy.requires_auth for copy in copies if copy.requires_auth is not None]
        lineage = next((copy.lineage for copy in copies if copy.lineage), ())
        return cls(
            max(known, default=None), lineage, next((copy.backup for copy in copies if copy.backup), {})
        )

    def as_json(self) -> str:
        fields = {"requires_auth": self.requires_auth, "lineage": [f"{id_:x}" for id_ in self.lineage]}
        return json.dumps(fields | {"backup": dict(self.backup)} if self.backup else fields)


def is_open(status: ClusterStatus) -> bool:
    """True if the cluster is known to serve without authentication."""
    leader = status.leader
    return leader is not None and not any(report.table.policy for report in status.nodes.values())
