"""Downgrade answers as etcd does, but for the one version that etcd would allow."""

from pathlib import Path

import pytest

from raftd.services.admin.downgrade import refusal
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from tests.support.methods import MAINTENANCE
from tests.support.nodes.serving import serving

VALIDATE, ENABLE, CANCEL = (
    rpc_pb2.DowngradeRequest.VALIDATE,
    rpc_pb2.DowngradeRequest.ENABLE,
    rpc_pb2.DowngradeRequest.CANCEL,
)


@pytest.mark.parametrize(
    ("action", "versions", "error"),
    [
        (VALIDATE, ("", "x", "3", "3.x", "v3.5", "3.5.", "3.5 "), errors.DOWNGRADE_FORMAT),
        (ENABLE, ("x",), errors.DOWNGRADE_FORMAT),
        (VALIDATE, ("3.6", "3.6.0", "3.4", "4.0", "2.5"), errors.DOWNGRADE_TARGET),
        (ENABLE, ("3.6",), errors.DOWNGRADE_TARGET),
        (CANCEL, ("", "3.5"), errors.NO_DOWNGRADE),
        (7, ("3.5",), errors.UNKNOWN_METHOD),
    ],
)
def test_refusals_of_etcd(action: int, versions: tuple[str, ...], error: errors.Error) -> None:
    """The answers of etcd 3.5.1."""
    for version in versions:
        refused = refusal(rpc_pb2.DowngradeRequest(action=action, version=version))
        assert (refused.code, refused.text) == error


@pytest.mark.parametrize("action", [VALIDATE, ENABLE])
@pytest.mark.parametrize("version", ["3.5", "3.5.9", "3.5.0-rc.1"])
def test_what_etcd_allows_is_refused_with_an_alternative(action: int, version: str) -> None:
    refused = refusal(rpc_pb2.DowngradeRequest(action=action, version=version))
    assert refused.code == errors.FAILED_PRECONDITION
    assert "snapshot restore" in refused.text


async def test_a_member_answers(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        with pytest.raises(Status, match="no inflight downgrade job"):
            await members.all[0].call(MAINTENANCE["Downgrade"], rpc_pb2.DowngradeRequest(action=CANCEL))
