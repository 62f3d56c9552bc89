"""Work on very many objects gives the same results in batches."""

import gc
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


@pytest.mark.parametrize("hold", [bulk.backwards, partial(bulk.merge_sorted, key=int)])
def test_full_collections_wait_until_the_last_holder_has_let_go(hold):
    usual = gc.get_threshold()
    first, second = hold(range(2 * bulk.RUN_ITEMS)), hold(range(2 * bulk.RUN_ITEMS))
    next(first), next(second)
    del first
    held = gc.get_threshold()
    del second
    assert held[1] > 10**9  # Python 3.14.0 to 3.14.4 have no third threshold
    assert gc.get_threshold() == usual


@pytest.fixture
def thresholds():
    """Set known thresholds, so that the size of a test does not depend on what ran before it."""
    usual, known = gc.get_threshold(), (700, 10, 10)
    gc.set_threshold(*known)
    yield known
    gc.set_threshold(*usual)


@pytest.mark.parametrize("hold", [bulk.backwards, partial(bulk.merge_sorted, key=len)])
def test_holding_many_objects_does_not_bring_a_full_collection_closer(hold, thresholds):
    young, middle, _ = thresholds
    items = hold([number] for number in range(3 * young * middle + 2 * bulk.RUN_ITEMS))
    gc.collect()
    next(items)
    assert gc.get_count()[2] <= bulk.RUN_ITEMS // (young * middle) + 1  # the first run precedes the block


@pytest.mark.parametrize(
    "order", [partial(bulk.merge_sorted, key=len), bulk.backwards], ids=["sort", "reverse"]
)
def test_what_a_consumer_keeps_is_not_left_to_one_collection(order, monkeypatch):
    """Each item that is freed offsets one that is kept, so Python itself would start no collection."""
    monkeypatch.setattr(bulk, "RUN_ITEMS", 100)
    kept, young = [], 0
    for item in order([number] for number in range(20_000)):
        kept.append([*item])
        if len(kept) == 19_000:
            young = len(gc.get_objects(0))
    assert 0 < young < 2000
