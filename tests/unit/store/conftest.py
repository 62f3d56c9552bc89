"""The store's tests run on a real file system. They have no cluster that a slow disk could upset."""

from pathlib import Path

import pytest

from tests.support.temporary_files import disk_directory


@pytest.fixture
def tmp_path():
    with disk_directory() as directory:
        yield Path(directory)
