"""The images and fleets of the tests on machines, and the machines' journals in the report of a failed test.

The tests of a module share their machines and depend on their order, so one failure fails the rest.
"""

import os
from pathlib import Path

import pytest

from tests.e2e.machines import fleet as fleets
from tests.e2e.machines.images import Images
from tests.support.temporary_files import disk_directory

JOURNAL_LINES = 40
FAILED = pytest.StashKey[str]()


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.xdist_group(item.path.stem))


def pytest_runtest_setup(item):
    if failed := item.parent.stash.get(FAILED, ""):
        pytest.fail(f"{failed} has failed before", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed and FAILED not in item.parent.stash:
        item.parent.stash[FAILED] = item.name
        fleet = getattr(item, "funcargs", {}).get("fleet")
        for machine in fleet.machines.values() if fleet else ():
            if machine.init:
                line = f"journalctl --no-pager --lines={JOURNAL_LINES} -u 'raftd*' -u 'proxyd*'"
                report.sections.append((f"journal of {machine.name}", machine.attempt(line).stdout))
    return report


@pytest.fixture(scope="session")
def images():
    # On disk, because the images take gigabytes, and /dev/shm seldom allows their device files.
    with disk_directory() as temporary:
        cache = Path(os.environ.get("RAFTD_MACHINES_CACHE") or temporary).resolve()
        cache.mkdir(parents=True, exist_ok=True)
        yield Images(cache)


@pytest.fixture(scope="module")
def fleet(images):
    with fleets.fleet(images.debian) as made:
        yield made
