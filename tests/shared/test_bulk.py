"""Work on very many objects gives the same results in batches."""

from operator import itemgetter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.shared import bulk


@given(st.lists(st.integers(0, 5)), st.booleans())
def test_merging_is_a_stable_sort_of_small_runs(keys, reverse):
    items, sizes = [(key, position) for position, key in enumerate(keys)], [0]

    def recording(batch, **options):
        sizes.append(len(batch))
        return sorted(batch, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bulk, "RUN_ITEMS", 3)
        patch.setattr(bulk, "sorted", recording, raising=False)
        merged = list(bulk.merge_sorted(items, itemgetter(0), reverse=reverse))
    assert merged == sorted(items, key=itemgetter(0), reverse=reverse)
    assert max(sizes) == min(3, len(items))
