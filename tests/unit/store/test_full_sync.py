"""On macOS every sync is an F_FULLFSYNC, because `fsync` leaves the data in the drive's cache."""

import errno
import fcntl
import os
import runpy
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftd.store.files import directory
from raftd.store.files.fence import FenceMark

F_FULLFSYNC = 51


@pytest.fixture
def macos(monkeypatch):
    """Mocks of the system calls, and `sync_data` as it is defined where F_FULLFSYNC exists."""
    system = SimpleNamespace(fcntl=Mock(), fsync=Mock())
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", system.fcntl)
    monkeypatch.setattr(os, "fsync", system.fsync)
    system.sync_data = runpy.run_path(directory.__file__)["sync_data"]
    return system


@pytest.fixture
def descriptor(tmp_path):
    with (tmp_path / "file").open("wb") as file:
        yield file.fileno()


def test_data_is_synced_fully(macos, descriptor):
    macos.sync_data(descriptor)
    macos.fcntl.assert_called_once_with(descriptor, F_FULLFSYNC)
    macos.fsync.assert_not_called()


def test_a_fence_mark_and_its_directory_are_synced_fully(macos, tmp_path):
    FenceMark(tmp_path, tmp_path).write("a sync failed")
    assert [call.args[1] for call in macos.fcntl.call_args_list] == [F_FULLFSYNC] * 2
    macos.fsync.assert_not_called()


def test_a_file_system_without_full_syncs_gets_a_plain_one(macos, descriptor):
    macos.fcntl.side_effect = OSError(errno.ENOTSUP, "Operation not supported")
    macos.sync_data(descriptor)
    macos.fsync.assert_called_once_with(descriptor)


def test_a_failed_full_sync_is_not_covered_up_by_a_plain_one(macos, descriptor):
    macos.fcntl.side_effect = OSError(errno.EIO, "Input/output error")
    with pytest.raises(OSError, match="Input/output error"):
        macos.sync_data(descriptor)
    macos.fsync.assert_not_called()
