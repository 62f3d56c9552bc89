"""Scattered reads of a database that exceeds the memory bring in no other pages."""

import re
import sys
from pathlib import Path

import pytest

from tests.support.kv.directories import entry, open_member, write


def reads_ahead(store):
    maps = Path("/proc/self/smaps").read_text()
    return "rr" not in re.search(rf"(?s){store.data.path.resolve()}\n.*?VmFlags:(.*?)\n", maps)[1].split()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("memory_bytes", "value_bytes", "is_kept"), [(1, 10, False), (1 << 40, 10, True), (1, 20_000, True)]
)
def test_read_ahead_is_off_only_for_small_rows_that_do_not_fit(
    tmp_path, monkeypatch, memory_bytes, value_bytes, is_kept
):
    monkeypatch.setattr("raftd.shared.budgets.limit_bytes", lambda: memory_bytes)
    with open_member(tmp_path / "data") as store:
        write(store, *(entry(index, b"%d=" % index + bytes(value_bytes)) for index in range(2, 100)))
        with store.scattered_reads():
            with store.scattered_reads():
                pass
            assert reads_ahead(store) is is_kept
        assert reads_ahead(store)
