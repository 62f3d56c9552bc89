"""A drop-in replacement for python-etcd3 0.12: use `from clientctl import etcd3` instead of `import etcd3`.

The differences: requests from all threads are batched, writes survive leader changes, and watches resume
after a lost connection. `etcdrpc` has etcd's messages, and grpcio stubs for use with your own channels.
"""

from clientctl.etcd3 import etcdrpc as etcdrpc
from clientctl.etcd3 import exceptions as exceptions
from clientctl.etcd3.client import Etcd3Client as Etcd3Client
from clientctl.etcd3.client import client as client
from clientctl.etcd3.exceptions import Etcd3Exception as Etcd3Exception
from clientctl.etcd3.leases import Lease as Lease
from clientctl.etcd3.locks import Lock as Lock
from clientctl.etcd3.members import Member as Member
from clientctl.etcd3.transactions import Transactions as Transactions

__all__ = [
    "Etcd3Client",
    "Etcd3Exception",
    "Lease",
    "Lock",
    "Member",
    "Transactions",
    "client",
    "etcdrpc",
    "exceptions",
]
