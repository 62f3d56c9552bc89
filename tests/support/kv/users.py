"""A state machine with users and roles."""

from raftd.core.messages import Entry, EntryKind
from raftd.kv.auth.commands import encode_change
from raftd.kv.schema.log_entry import Group, Kind
from raftd.kv.schema.payload_codec import encode_payload
from raftd.shared.pb import auth_pb2
from tests.support.kv.replica import Replica


def changes(*requests):
    """Commands that change users and roles."""
    return [
        (Kind.AUTH, 0, 0, encode_change(method, request.SerializeToString())) for method, request in requests
    ]


class Cluster(Replica):
    """A replica with the users root and ann, who may write "a" and read "b"."""

    def __init__(self):
        super().__init__()
        grant = auth_pb2.AuthRoleGrantPermissionRequest
        self.time_ms = 1
        for result in self.apply(
            *changes(
                ("UserAdd", auth_pb2.AuthUserAddRequest(name="root")),
                ("UserAdd", auth_pb2.AuthUserAddRequest(name="ann")),
                ("RoleAdd", auth_pb2.AuthRoleAddRequest(name="r")),
                ("RoleGrantPermission", grant(name="r", perm={"permType": "WRITE", "key": b"a"})),
                ("RoleGrantPermission", grant(name="r", perm={"permType": "READ", "key": b"b"})),
                ("UserGrantRole", auth_pb2.AuthUserGrantRoleRequest(user="ann", role="r")),
                ("UserGrantRole", auth_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
                ("AuthEnable", auth_pb2.AuthEnableRequest()),
            )
        ):
            assert not result.code, result.text

    def of(self, user, *commands, session=0):
        """Return the results of a user's commands, sent together."""
        group = Group.of(session, 1, commands)
        payload = encode_payload(self.time_ms, [group], users=[user])
        return self.apply_entry(Entry(len(self.log) + 2, 1, EntryKind.COMMANDS, payload))
