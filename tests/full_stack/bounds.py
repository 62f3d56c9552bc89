"""Small values for the product's limits, so that a history of a few seconds reaches them."""

from dataclasses import asdict
from functools import partialmethod

from raftd.core.config import RaftConfig
from raftd.kv.limits import LIMITS
from raftd.serving.frontend import unary_writes
from raftd.store import Store
from raftd.store.limits import BUFFER_LIMITS
from raftd.watch import publisher
from tests.full_stack.system.seams import product_modules
from tests.support.kv.directories import TINY_BUFFER

SHORT_LOG = {
    "TRIM_BATCH_ENTRIES": (2, 8),
    "log_cache_bytes": (0, 1000),
    "FLUSH_DELAY_MS": (50, 500),
}
"""Together these make snapshots necessary."""
OTHERS = {
    "MAX_PENDING_COMMANDS": (16,),
    "MAX_UNFLUSHED_ROWS": (20,),
    "FREED_ROWS_MAX": (4,),
    "SNAPSHOT_MESSAGE_BYTES": (4096,),
    "WATCH_ENTRY_BYTES": (1, 500),
    "WATCH_READ_BYTES": (1, 1000),
    "WATCH_OUTBOX_BYTES": (200,),
    "WATCH_CACHE_BATCHES": (1, 4),
    "WATCH_RECENT_REVISIONS": (2,),
    "window_operations_max": (2,),
    "max_append_bytes": (100,),
    "max_inflight_appends": (2,),
    "compaction_step_rows": (2, 16),
    "eager_delete_keys_max": (1,),
    "deletion_step_rows": (1,),
    "max_sessions": (3,),
    "session_idle_ms": (2500,),
}
SCRIPTED_BOUNDS = ("RENEWAL_WINDOW_MS", "max_kept_result_bytes", "fragment_bytes")
"""No seed draws these by themselves."""
ALWAYS = {
    "PREALLOCATE_BYTES": 1 << 17,
    "JOURNAL_BYTES": 1 << 16,
    "DEFRAGMENT_GAIN_BYTES": 0,
    "PEERS_STABLE_S": 0.2,
    "PRIORITY_STABLE_S": 0.4,
}
"""Small files are quicker, a short journal lets the log's database show its trimming soon, and every
defragmentation rewrites the tables."""
DERIVED = {
    "WATCH_OUTBOX_BYTES": ("RESUME_BELOW_BYTES", 2),
    "PREALLOCATE_BYTES": ("PREALLOCATE_BELOW_BYTES", 4),
}
"""For a bound: another that the product derives from it, and the divisor."""


def set_bound(name: str, value: int) -> None:
    """Set a constant of any module, a field of `Limits` or `SessionLimits`,
    or an argument of `RaftConfig`."""
    if name == "log_cache_bytes":
        _commit_each_write()
    if name == "FLUSH_DELAY_MS":  # only frequent flushes reach the change buffer
        for field, limit in asdict(TINY_BUFFER).items():
            object.__setattr__(BUFFER_LIMITS, field, limit)
    if name in DERIVED:
        derived, divisor = DERIVED[name]
        set_bound(derived, value // divisor)
    if name.isupper():
        modules = [module for module in product_modules() if name in vars(module)]
        assert modules, f"no module has the bound {name}"
        for module in modules:
            setattr(module, name, value)
    elif name == "window_operations_max":
        object.__setattr__(unary_writes._SESSION_LIMITS, name, value)
    elif name == "fragment_bytes":
        object.__setattr__(publisher.LIMITS, name, value)
    elif hasattr(LIMITS, name):
        object.__setattr__(LIMITS, name, value)
    else:
        RaftConfig.__init__ = partialmethod(RaftConfig.__init__, **{name: value})


def _commit_each_write() -> None:
    """Keep the journal empty, for it must hold less than the core's cache. The store trims its log only while
    the journal has records, so it is told to."""
    tidy = Store.maintain_log

    def trim_and_tidy(store: Store) -> None:
        store._trim_log()
        tidy(store)

    set_bound("MAX_JOURNAL_BYTES", 0)
    Store.maintain_log = trim_and_tidy
