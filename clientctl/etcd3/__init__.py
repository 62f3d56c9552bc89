"""The interface of PyPI's python-etcd3 0.12 on this project's client: `from clientctl import etcd3` takes the
place of `import etcd3`.

What changes: requests of all threads share messages, writes survive a change of the leader, and watches go on
after a lost connection. `etcdrpc` has etcd's messages, and grpcio's stubs for channels of your own.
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
