"""Formats the permissions of roles."""

lazy from raftd.shared.pb.auth_pb2 import Permission


def access_name(permission: Permission) -> str:
    """Return the name of a permission's type. Servers also store unknown types, which grant nothing."""
    known = permission.Type.DESCRIPTOR.values_by_number.get(permission.permType)
    return str(permission.permType) if known is None else known.name
