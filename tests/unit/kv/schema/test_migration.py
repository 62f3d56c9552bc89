"""Tables of format 5 are migrated with their content unchanged, even if the migration is interrupted."""

from pathlib import Path

import pytest

from raftd.kv import TABLES, StateMachine
from raftd.kv.schema import migration
from raftd.kv.schema.key_encoding import LINKS
from raftd.kv.schema.log_entry import NewerFormat
from raftd.kv.schema.metadata import State
from raftd.kv.schema.migration import link_step, upgrade_step
from raftd.shared.pb import rpc_pb2
from raftd.store import Store, verify
from raftd.store.bulk_load import rewrite
from tests.support.archives import unpack
from tests.support.kv.invariants import check_tables
from tests.support.kv.replica import Replica

ARCHIVE = Path(__file__).parents[3] / "releases" / "899ffae.tar.xz"


@pytest.fixture
def directory(tmp_path):
    unpack(ARCHIVE, tmp_path)
    return tmp_path / "cluster" / "n1"


def single_step():
    """Return the step function for `rewrite`, which advances by one flush."""
    steps = iter([upgrade_step, lambda _: 0])
    return lambda transaction: next(steps)(transaction)


def test_an_interrupted_upgrade_resumes(directory, tmp_path, monkeypatch):
    """The program is stopped after one more flush each time."""
    monkeypatch.setattr(migration, "STEP_ROWS", 50)
    with Store.open(directory, tables=TABLES, runtime=tmp_path) as store, store.read() as reader:
        with pytest.raises(NewerFormat):
            State.load(reader)
    carried_over = []
    while not carried_over or carried_over[-1]:
        with Store.open(directory, tables=TABLES, runtime=tmp_path) as store:
            carried_over.append(rewrite(store, single_step()))
    assert len(carried_over) > 3
    with Store.open(directory, tables=TABLES, runtime=tmp_path) as store:
        assert rewrite(store, upgrade_step) == 0
        assert verify(store).problems == ()
        with store.read() as reader:
            check_tables(reader)
            assert StateMachine().current_revision(reader) == State.load(reader).revision


def test_missing_links_are_found_again():
    replica = Replica()
    for size in (3, 600, 1500):
        replica.call(rpc_pb2.PutRequest(key=b"k" * size))
    links = dict(replica.transaction.scan(LINKS, b"", None))
    for link in links:
        replica.transaction.delete(LINKS, link)
    assert link_step(replica.transaction) == len(links) > 0
    assert dict(replica.transaction.scan(LINKS, b"", None)) == links
    assert link_step(replica.transaction) == 0
