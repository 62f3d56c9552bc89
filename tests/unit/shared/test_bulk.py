"""Work on very many objects gives the same results in batches."""

import gc
import sys
from functools import partial
from operator import itemgetter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.shared import bulk


@given(st.lists(st.integers(0, 5)), st.booleans())
def test_merging_is_a_stable_sort_of_small_runs(keys, reverse):
    items, sizes = [(key, position) for position, key in enumerate(keys)], [0]

    def recording(batch, **options):
        run = sorted(batch, **options)
        sizes.append(len(run))
        return run

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bulk, "RUN_ITEMS", 3)
        patch.setattr(bulk, "sorted", recording, raising=False)
        merged = list(bulk.merge_sorted(items, itemgetter(0), reverse=reverse))
        assert list(bulk.backwards(items)) == items[::-1]
    assert merged == sorted(items, key=itemgetter(0), reverse=reverse)
    assert max(sizes) == min(3, len(items))


@pytest.mark.parametrize("order", [partial(bulk.merge_sorted, key=len), bulk.backwards])
def test_the_items_are_not_held_as_objects(order, monkeypatch):
    monkeypatch.setattr(bulk, "RUN_ITEMS", 1000)
    gc.collect()
    before, items = sys.getallocatedblocks(), order([number] for number in range(20_000))
    next(items)
    assert sys.getallocatedblocks() - before < 5000


def test_full_collections_wait_until_the_last_holder_has_let_go():
    usual = gc.get_threshold()
    with bulk.no_full_collections:
        with bulk.no_full_collections:
            pass
        assert gc.get_threshold()[1] > 10**9  # Python 3.14.0 to 3.14.4 have no third threshold
    assert gc.get_threshold() == usual
