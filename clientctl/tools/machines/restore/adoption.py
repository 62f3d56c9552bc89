"""Adapts restored data to the cluster that *adopts* it, and describes what will change: the origin of the
data, authentication, the users and the backup. This module does no I/O."""

import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final, NamedTuple

from clientctl.tools.machines.describe.last_seen import is_open
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.plan.planning import Options
from clientctl.tools.machines.raftd_python.contents import DataContents, HexBuckets, from_hex, in_hex
from clientctl.tools.machines.restore.observation import Snapshot
from clientctl.tools.machines.restore.planning import reached_revision
from clientctl.tools.machines.system_python.restorer import earlier_data, present_data
from clientctl.tools.users.changes import RECORD, ROOT, User
from clientctl.tools.users.reconciliation import as_messages
from raftd.shared.encoding.msgpack_packer import pack
from raftd.shared.first_revision import REACHED_KEY, first_revision
from raftd.shared.lineage import ANCESTORS_MAX, SNAPSHOT_KEY, Fork, ancestors_in
from raftd.shared.pb.auth_pb2 import StoredRole, StoredUser, UserAddOptions

NAMES_SHOWN_MAX: Final = 20
_AUTH_ENABLED_KEY, _AUTH_REVISION_KEY = b"authEnabled", b"authRevision"


class Adoption(NamedTuple):
    notes: Sequence[str]
    """For the plan."""
    has_auth: bool
    """Whether the cluster is to have authentication afterwards."""
    buckets: HexBuckets
    """What to replace in the snapshot before any node reads it."""


def with_evidence_of_auth(observation: Observation) -> Observation:
    """Find out from the nodes' data whether authentication is enabled, for a directory that has no record of
    it. The data of stopped nodes may show it, and so may the data that an unfinished restore has replaced."""
    paths = (
        [present_data(name) for name in observation.volumes]
        if observation.last_seen.requires_auth is None
        else []
    )
    if unfinished := observation.unfinished_restore:
        paths += [earlier_data(name, unfinished["id"]) for name in observation.volumes]
    if any(observation.data[path]["has_auth"] for path in paths if path in observation.data):
        return replace(observation, last_seen=observation.last_seen._replace(requires_auth=True))
    return observation


def of_snapshot(observation: Observation, options: Options, snapshot: Snapshot) -> Adoption:
    """Return the adoption of a snapshot that the nodes are about to restore. Raises InvalidSetup."""
    forks = ancestors_in(_rows(snapshot, "meta").get(SNAPSHOT_KEY, b""), snapshot.revision)
    lineage = observation.last_seen.lineage
    ancestor_ids = [fork.parent for fork in forks]
    # A restore point of the backup has no digest, and is always of this cluster's lineage.
    is_unrelated = bool(snapshot.digest) and set(lineage).isdisjoint(ancestor_ids)
    # If this cluster's lineage is unknown, a snapshot that names a cluster may well be this cluster's, so it
    # does not count as foreign.
    auth = _adopt_auth(
        observation, options, snapshot, is_foreign=is_unrelated and bool(lineage or not ancestor_ids)
    )
    buckets = _adopt_lineage(snapshot, forks, lineage) if is_unrelated and lineage else {}
    reached = reached_revision(observation)
    now_s = time.time()
    is_ahead_of_clock = first_revision(reached, now_s) > first_revision(snapshot.revision, now_s)
    if is_ahead_of_clock:
        meta = from_hex(buckets["meta"]) if buckets else _rows(snapshot, "meta")
        meta[REACHED_KEY] = max(meta.get(REACHED_KEY, b""), reached.to_bytes(8))
        buckets = {"meta": in_hex(meta.items())}
    notes = [
        _data_note(snapshot, ancestor_ids, lineage),
        *auth.notes,
        *_backup_notes(observation, "continues in a new timeline"),
    ]
    return Adoption(notes, auth.has_auth, auth.buckets | buckets)


def _adopt_auth(
    observation: Observation, options: Options, snapshot: Snapshot, *, is_foreign: bool
) -> Adoption:
    """Keep authentication on if the snapshot or the cluster has it, and in that case add the users that
    `deliver` declares."""
    auth_rows, roles, users = (_rows(snapshot, name) for name in ("auth", "authRoles", "authUsers"))
    had_auth = auth_rows.get(_AUTH_ENABLED_KEY) == b"\1"
    if not (had_auth or snapshot.is_newest):
        _refuse_if_undecided(observation, options)
    has_auth = had_auth or _must_protect(observation, options)
    buckets = HexBuckets()
    granted_names = (
        _add_users(_delivered_users(observation), users, roles, is_foreign=is_foreign) if has_auth else []
    )
    if granted_names or has_auth != had_auth:
        revision = int.from_bytes(auth_rows.get(_AUTH_REVISION_KEY, b"\1")) + 1
        auth_rows |= {_AUTH_ENABLED_KEY: b"\1", _AUTH_REVISION_KEY: revision.to_bytes(8)}
        rows_by_bucket = {"auth": auth_rows, "authRoles": roles, "authUsers": users}
        buckets = {name: in_hex(rows.items()) for name, rows in rows_by_bucket.items()}
    notes = [
        _auth_note(observation, had_auth=had_auth, has_auth=has_auth),
        _users_note(observation, [name.decode(errors="replace") for name in users], granted_names),
    ]
    return Adoption(notes, has_auth, buckets)


def _adopt_lineage(snapshot: Snapshot, forks: Sequence[Fork], lineage: Sequence[int]) -> HexBuckets:
    """Add this cluster's lineage to the snapshot's ancestors, so that the proxies and the uploader accept the
    restored cluster as a successor. The added ancestors share no revision with the snapshot, so no client
    resumes a watch."""
    adopted = [Fork(parent, 0) for parent in dict.fromkeys(lineage)]
    ancestors = pack([list(fork) for fork in (*forks[: ANCESTORS_MAX - len(adopted)], *adopted)])
    return {"meta": in_hex((_rows(snapshot, "meta") | {SNAPSHOT_KEY: ancestors}).items())}


def _rows(snapshot: Snapshot, bucket: str) -> dict[bytes, bytes]:
    return from_hex(snapshot.buckets.get(bucket, {}))


def of_data(
    observation: Observation, options: Options, copies: Sequence[DataContents], *, is_in_use: bool
) -> Adoption:
    """Return the adoption of data that the nodes already have, when a restore is finished or undone.
    `is_in_use` is true if the cluster is running on that data. Raises InvalidSetup."""
    newest = max(copies, key=lambda copy: (copy["auth_revision"], copy["written_ms"]), default=None)
    had_auth = not is_open(observation.cluster) if is_in_use else bool(newest and newest["has_auth"])
    has_auth = had_auth or _must_protect(observation, options)
    if has_auth and not (had_auth or is_in_use):
        raise InvalidSetup(
            "the cluster would be unprotected, because authentication may not be enabled in that data; give "
            f"--without-auth to accept that, and then run {observation.mention('deliver', '--enable-auth')}"
        )
    notes = [_auth_note(observation, had_auth=had_auth, has_auth=has_auth)]
    if newest and not is_in_use:
        if newest["cluster_id"]:
            notes.insert(
                0,
                f"Data: from cluster {newest['cluster_id']:x}, as of {_format_moment(newest['written_ms'])}",
            )
        missing = [
            user.name
            for user in _delivered_users(observation)
            if has_auth and user.name not in newest["users"]
        ]
        notes.append(_users_note(observation, [*newest["users"], *missing], missing))
    return Adoption([*notes, *_backup_notes(observation, "continues with that data")], has_auth, {})


def _must_protect(observation: Observation, options: Options) -> bool:
    return options.enables_auth or (bool(observation.last_seen.requires_auth) and not options.accepts_open)


def _refuse_if_undecided(observation: Observation, options: Options) -> None:
    is_unknown = observation.is_bootstrapped and observation.last_seen.requires_auth is None
    if is_unknown and not (options.enables_auth or options.accepts_open):
        raise InvalidSetup(
            "authentication is disabled in the snapshot, and there is no record of whether this cluster had "
            "it enabled; give --enable-auth or --without-auth"
        )


def _delivered_users(observation: Observation) -> list[User]:
    return [User(ROOT, is_admin=True), *observation.description.users]


def _add_users(
    declared: Sequence[User], users: dict[bytes, bytes], roles: dict[bytes, bytes], *, is_foreign: bool
) -> list[str]:
    """Add the missing declared users to a snapshot's `users` and `roles`, and return the names of the users
    who got a role. A user that the snapshot already has, or has a record of, is left alone, unless the
    snapshot `is_foreign`: that user then belongs to a holder of the same name in another cluster."""
    granted_names = []
    for declared_user in declared:
        name, record_role_name = declared_user.name.encode(), (RECORD + declared_user.name).encode()
        if (name in users or record_role_name in roles) and not is_foreign and declared_user.name != ROOT:
            continue
        if name in users and declared_user.is_admin and declared_user.name != ROOT:
            continue  # others know its password
        user = StoredUser(name=name, options=UserAddOptions(no_password=True))
        if name in users:
            user = StoredUser.FromString(users[name])
        role = StoredRole(
            name=declared_user.role.encode(), keyPermission=as_messages(declared_user.permissions)
        )
        # A role of that name with other permissions is somebody else's.
        while (
            not declared_user.is_admin
            and role.name in roles
            and StoredRole.FromString(roles[role.name]) != role
        ):
            role.name += b"-machine"
        if role.name.decode() not in user.roles:
            roles.setdefault(role.name, role.SerializeToString())
            user.roles.append(role.name.decode())
            users[name] = user.SerializeToString()
            granted_names.append(declared_user.name)
            if declared_user.name != ROOT:
                record_role = StoredRole(
                    name=record_role_name, keyPermission=as_messages(declared_user.record)
                )
                roles[record_role_name] = record_role.SerializeToString()
    return granted_names


def _data_note(snapshot: Snapshot, ancestor_ids: Sequence[int], lineage: Sequence[int]) -> str:
    when = "in a file that was last written at" if snapshot.digest else "as of"
    return f"Data: {_origin_text(ancestor_ids, lineage)}, {when} {_format_moment(snapshot.time_ms)}"


def _origin_text(ancestor_ids: Sequence[int], lineage: Sequence[int]) -> str:
    if not ancestor_ids:
        return "from etcd, or from ANOTHER cluster that the snapshot does not identify"
    if not lineage:
        return f"from cluster {ancestor_ids[0]:x}"
    if ancestor_ids[0] == lineage[0]:
        return f"this cluster's ({ancestor_ids[0]:x})"
    if set(lineage).isdisjoint(ancestor_ids):
        return f"from ANOTHER cluster ({ancestor_ids[0]:x}; this one is {lineage[0]:x})"
    return f"from another lineage of this cluster ({ancestor_ids[0]:x}; the current one is {lineage[0]:x})"


def _format_moment(time_ms: int) -> str:
    universal = datetime.fromtimestamp(time_ms // 1000, UTC)
    local = universal.astimezone()
    return f"{universal:%F %T} UTC" + (f" ({local:%F %T %Z} here)" if local.utcoffset() else "")


def _auth_note(observation: Observation, *, had_auth: bool, has_auth: bool) -> str:
    was_on = observation.last_seen.requires_auth and not is_open(observation.cluster)
    if not has_auth:
        change = "GOES OFF" if was_on else "will be off"
        return f"Authentication: {change}, so any certificate can read and write all keys"
    change = "stays on" if was_on else "will be on"
    return f"Authentication: {change}{'' if had_auth else ', although it was off in that data'}"


def _users_note(observation: Observation, users: Collection[str], granted: Collection[str]) -> str:
    parts = []
    if restored := set(users) - set(granted):
        parts.append(f"{_list_names(restored)} with the passwords and roles in that data")
    if granted:
        parts.append(f"{_list_names(granted)} with the permissions that `deliver` grants")
    if lost := set(observation.accounts.users if observation.accounts else ()) - set(users):
        parts.append(f"{_list_names(lost)} will no longer exist")
    return f"Users: {'; '.join(parts) or 'none'}"


def _backup_notes(observation: Observation, change: str) -> Iterator[str]:
    if url := observation.description.backup:
        yield f"Backup: {change}, alongside the earlier restore points in {url}"


def _list_names(names: Collection[str]) -> str:
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(sorted(names)[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
