"""The methods of etcd's services, by name."""

from raftd.shared.pb import auth_pb2, election_pb2, lock_pb2, rpc_pb2

_SERVICES = rpc_pb2.DESCRIPTOR.services_by_name
KV = _SERVICES["KV"].methods_by_name
LEASE = _SERVICES["Lease"].methods_by_name
CLUSTER = _SERVICES["Cluster"].methods_by_name
MAINTENANCE = _SERVICES["Maintenance"].methods_by_name
AUTH = auth_pb2.DESCRIPTOR.services_by_name["Auth"].methods_by_name
LOCK = lock_pb2.DESCRIPTOR.services_by_name["Lock"].methods_by_name
ELECTION = election_pb2.DESCRIPTOR.services_by_name["Election"].methods_by_name
WATCH = _SERVICES["Watch"].methods_by_name["Watch"]
"""The one method of its service."""
