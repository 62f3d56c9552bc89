"""Rows that are being flushed to LMDB are sorted in small steps."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.store.tables import stepwise_sort

ROWS = st.dictionaries(st.binary(min_size=1, max_size=2), st.integers(), max_size=200)


@given(rows=ROWS, at_once=st.sampled_from([1, 4, 9, 64]), begins_in_order=st.booleans())
def test_sorted_in_steps_is_sorted(rows: dict[bytes, int], at_once: int, begins_in_order: bool) -> None:
    """A load comes in order, other writes do not."""
    given_rows = sorted(rows.items()) if begins_in_order else list(rows.items())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stepwise_sort, "SORT_CHUNK_KEYS", at_once)
        assert list(stepwise_sort.in_order(given_rows)) == sorted(rows.items())
