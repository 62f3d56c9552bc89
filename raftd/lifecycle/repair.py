"""A damaged table is replaced by the other members' data, if there are others."""

from contextlib import suppress
from dataclasses import dataclass

from raftd.kv import TABLES, StateMachine
from raftd.node.membership import Membership
from raftd.store import CorruptRecord, Damaged, Member, Store, StoreRefused


@dataclass(slots=True)
class Damage:
    """What is known from one start of the node to the next, within the process."""

    reason: str = ""
    """Why all data have to come anew; empty if they need not."""
    lost: str = ""
    """Why this member must not go on under its id, and needs a new place in the cluster; empty if it may."""

    def take(self, error: Exception, store: Store, *, has_others: bool) -> bool:
        """Note what the next start has to do about an error. Return False if this member cannot mend itself.
        Blocks."""
        loss = loss_in(error)
        if loss is None:
            return False
        if damage_in(error) is not None and not self.reason:
            with suppress(Damaged):  # then nobody knows any more who they are
                others = other_members(store)
                self.reason = loss.text if others else ""
                return bool(others)
        self.lost = loss.text if has_others else ""
        return has_others


def without_others(damaged: Damaged) -> StoreRefused:
    """Return the refusal of a directory whose data no other member has."""
    return StoreRefused(
        f"{damaged.text}; no other member can replace the data: begin with an empty data directory and the "
        "last snapshot, by --restore FILE"
    )


def damage_in(error: BaseException) -> CorruptRecord | None:
    """Return the error if nothing else has gone wrong than that a record of the state machine's tables is
    damaged or missing. The log must be whole: it has what this member has acknowledged."""
    if isinstance(error, BaseExceptionGroup):
        found = [damage_in(each) for each in error.exceptions]
        return found[0] if all(found) else None
    return error if isinstance(error, CorruptRecord) and error.table in TABLES else None


def loss_in(error: BaseException) -> Damaged | None:
    """Return the error if nothing else has gone wrong than that data of this member are damaged, whichever
    they are."""
    if isinstance(error, BaseExceptionGroup):
        found = [loss_in(each) for each in error.exceptions]
        return found[0] if all(found) else None
    return error if isinstance(error, Damaged) else None


def other_members(store: Store) -> tuple[Member, ...]:
    """Return the other members, as far as this node's data still tell. Raises CorruptRecord."""
    with store.read() as reader:
        membership = Membership(store.initial_cluster(), StateMachine(), reader)
    return tuple(member for member in membership.members if member.id != store.identity.member_id)
