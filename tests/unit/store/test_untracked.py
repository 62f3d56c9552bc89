"""The garbage collector does not visit unflushed rows, however many there are."""

import gc
import weakref
from contextlib import closing

from raftd.store.tables.untracked import untracked
from tests.support.kv.directories import open_member

ROWS = 1234


def test_no_tracked_container_holds_the_unflushed_rows(tmp_path):
    def look():
        found.update({id(it): it for it in gc.get_objects() if type(it) in (dict, list) and len(it) == ROWS})

    found, frozen = {}, []
    look()
    of_other_tests = set(found)
    with open_member(tmp_path / "data") as store:
        tables = store.begin_write()
        tables.hand_over = frozen.append
        for write in tables.insert_all, tables.put_all:
            write("keys", {b"%d" % number: (number, 1) for number in range(ROWS)})
            look()
            with closing(tables.view()) as view:
                assert view.count_between("keys", b"", None) == ROWS
                look()
        tables.close()
    assert set(found) == of_other_tests


def test_the_contents_live_exactly_as_long_as_their_container():
    container = untracked([set()])
    element = weakref.ref(container[0])
    gc.collect()
    assert element() == set()
    del container
    assert element() is None
