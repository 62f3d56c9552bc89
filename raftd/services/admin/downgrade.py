"""The Downgrade method of etcd's Maintenance service, which prepares a cluster for an earlier etcd release.

No etcd release can open raftd's data (docs/reference/formats.md). So a request that etcd would accept is
refused with a hint at what does work, and any other gets etcd's own error.
"""

import re
from typing import Final

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.version import API_VERSION
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2

Request = rpc_pb2.DowngradeRequest
_VERSION: Final = re.compile(r"(\d+)\.(\d+)(\.\d+([-+][\w.+-]+)?)?", re.ASCII)


def refusal(request: Request) -> Status:
    """Return the error for a request."""
    if request.action == Request.CANCEL:
        return errors.NO_DOWNGRADE.not_done()
    if request.action not in (Request.VALIDATE, Request.ENABLE):
        return errors.UNKNOWN_METHOD.not_done()
    wanted = _VERSION.fullmatch(request.version)
    if wanted is None:
        return errors.DOWNGRADE_FORMAT.not_done()
    major, minor = map(int, API_VERSION.split("."))
    if (int(wanted[1]), int(wanted[2])) != (major, minor - 1):
        return errors.DOWNGRADE_TARGET.not_done()
    text = (
        f"raftd: etcd {major}.{minor - 1} cannot open this data: run `clientctl snapshot save FILE` here, "
        "and then `etcdutl snapshot restore FILE` on the etcd machines"
    )
    return Status(errors.FAILED_PRECONDITION, text, Outcome.NOT_DONE)
