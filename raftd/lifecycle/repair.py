"""Decides how to recover from damaged data: fetch the tables from other members, or replace this member."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raftd.kv import TABLES, StateMachine
from raftd.kv.schema.metadata import MEMBERS_KEY, STATE
from raftd.node.membership import Membership
from raftd.store import ClusterIdentity, CorruptRecord, Damaged, Member, Store, StoreRefused
from raftd.store.errors import SplitOff
from raftd.store.files.directory import SPLIT_OFF_FILE, mark_directory
from raftd.store.meta.membership import decode_membership
from raftd.store.salvage import first_cluster_of, row_of


@dataclass(slots=True)
class Damage:
    """The damage found so far, carried across restarts of the node within one process."""

    refetch_reason: str = ""
    """Why the tables must be fetched again; empty if they need not be."""
    replace_reason: str = ""
    """Why this member must be replaced under a new id; empty if it need not be."""
    is_removed: bool = False
    """True if the cluster has removed this member, and the node should start over."""

    @property
    def needs_restart(self) -> bool:
        return bool(self.refetch_reason or self.replace_reason or self.is_removed)

    def record(self, error: Exception, store: Store) -> bool:
        """Record what the next start must do about an error. Return False if the error does not mean damaged
        data. Raises StoreRefused if the tables of the cluster's only member are damaged. Blocks."""
        if ExceptionGroup("", [error]).subgroup(SplitOff) is not None:
            mark_directory(store.files, SPLIT_OFF_FILE)
        damaged = any_damage_in(error)
        if damaged is None:
            return False
        if table_damage_in(error) is not None and not self.refetch_reason:
            with suppress(Damaged):  # the membership itself is unreadable
                if not other_members(store):
                    raise without_others(damaged.text, ())
                self.refetch_reason = damaged.text
                return True
        self.replace_reason = damaged.text
        return True


def without_others(reason: str, members: Sequence[Member]) -> StoreRefused:
    """Return the error for damaged data if the flags list no member that could supply a replacement.
    `members` are the members recorded in the data."""
    if len(members) > 1:
        # The node does not replace itself with these flags: after a crash, it would bootstrap a new cluster
        # from its wiped directory.
        listed = ",".join(f"{member.name}={member.peer_urls[0]}" for member in members if member.name)
        return StoreRefused(
            f"{reason}; the other members can supply the data: restart with --initial-cluster {listed} and "
            "without --force-new-cluster"
        )
    return StoreRefused(
        f"{reason}; no other member can supply the data: if this is the only member, start with an empty "
        "data directory and restore the latest snapshot with --restore FILE; if its cluster has grown, list "
        "all members in --initial-cluster instead"
    )


def cluster_of(directory: Path) -> ClusterIdentity | None:
    """Return the latest membership that a closed, damaged directory still has. Blocks."""
    if (row := row_of(directory, STATE, MEMBERS_KEY)) is None:
        return first_cluster_of(directory)
    index, _, payload = row
    return decode_membership(payload, STATE, index)


def members_of(directory: Path) -> tuple[Member, ...]:
    """Return the members of `cluster_of`, if there is one. Blocks."""
    return () if (cluster := cluster_of(directory)) is None else cluster.members


def table_damage_in(error: BaseException) -> CorruptRecord | None:
    """Return the error if it consists only of corrupt or missing records in the state machine's tables.
    Damage to the log does not qualify, because the log holds what this member has acknowledged."""
    if isinstance(error, BaseExceptionGroup):
        found = [table_damage_in(inner) for inner in error.exceptions]
        return found[0] if all(found) else None
    return error if isinstance(error, CorruptRecord) and error.table in TABLES else None


def any_damage_in(error: BaseException) -> Damaged | None:
    """Return the error if it consists only of damage to this member's data, of any kind."""
    if isinstance(error, BaseExceptionGroup):
        found = [any_damage_in(inner) for inner in error.exceptions]
        return found[0] if all(found) else None
    return error if isinstance(error, Damaged) else None


def stored_cluster(store: Store) -> ClusterIdentity:
    """Return the membership as of the last applied entry. Raises CorruptRecord."""
    with store.read() as reader:
        return Membership(store.initial_cluster(), StateMachine(), reader).cluster


def other_members(store: Store) -> tuple[Member, ...]:
    """Return the other members according to this node's data. Raises CorruptRecord."""
    return tuple(member for member in stored_cluster(store).members if member.id != store.identity.member_id)
