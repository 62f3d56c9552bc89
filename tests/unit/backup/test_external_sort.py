"""The external sort agrees with `sorted`, however the records fall into runs and blocks."""

from io import BytesIO
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.backup import external_sort


@given(st.lists(st.lists(st.binary(max_size=2))), st.integers(1, 1000), st.integers(1, 8))
def test_records_come_back_in_order(batches, run_bytes, blocks):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(external_sort, "RUN_BYTES", run_bytes)
        patch.setattr(external_sort, "BLOCKS_PER_RUN", blocks)
        sort = external_sort.ExternalSort(file := BytesIO())
        for batch in batches:
            sort.add(batch)
        assert list(sort.sorted()) == sorted(chain(*batches))
    assert file.closed
