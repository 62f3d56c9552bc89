"""The modules that mypyc compiles for a release: those that every call passes through.

They must follow extra rules (tests/repository/project/test_compiled_modules.py).
"""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
COMPILED: Final = (
    "proxyd/cluster",
    "proxyd/routing",
    "proxyd/services",
    "proxyd/watch",
    "raftd/core",
    "raftd/kv",
    "raftd/node",
    "raftd/peers",
    "raftd/services",
    "raftd/serving/usage",
    "raftd/serving/frontend",
    "raftd/shared/http2",
    "raftd/shared/session",
    "raftd/serving/admission",
    "raftd/shared/tasks/clock.py",
    "raftd/shared/tasks/idle_polling.py",
    "raftd/shared/tasks/mailbox.py",
    "raftd/shared/tasks/polling.py",
    "raftd/shared/tasks/priority.py",
    "raftd/shared/tasks/timer.py",
    "raftd/shared/tasks/waiters.py",
    "raftd/shared/encoding/msgpack_packer.py",
    "raftd/shared/histogram.py",
    "raftd/serving/token_format.py",
    "raftd/shared/transport",
    "raftd/serving/transport",
    "raftd/shared/encoding/protobuf_wire.py",
    "raftd/store",
    "raftd/watch",
)
INTERPRETED: Final = {
    "proxyd/cluster/user_links.py": "native classes cannot inherit from Mapping",
    "proxyd/routing/unary_calls.py": "mypyc has no asynchronous generators",
    "raftd/core/messages.py": "msgspec reads the types of the fields",
    "raftd/kv/schema/log_entry.py": "msgspec reads the types of the fields",
    "raftd/kv/schema/write_set.py": "msgspec reads the types of the fields",
    "raftd/kv/requests/sizes.py": "compiled code holds the GIL for a whole page",
    "raftd/kv/schema/tables.py": "protocols cannot inherit from compiled ones",
    "raftd/kv/mvcc/range_tombstone.py": "mypyc has no abstract dataclasses",
    "raftd/node/read.py": "mypyc has no generic dataclasses",
    "raftd/services/locks/wait_queue.py": "mypyc has no asynchronous generators",
    "raftd/shared/bulk.py": "its purpose is to let the interpreter hand over the GIL",
    "raftd/shared/session/limits.py": "its classes are public, and programs may subclass them",
    "raftd/shared/session/messages.py": "msgspec reads the types of the fields",
    "raftd/shared/transport/client/channel.py": "mypyc has no asynchronous generators",
    "raftd/serving/transport/http1.py": "h11 gives bytearrays that it calls bytes",
    "raftd/serving/transport/listener.py": "native classes cannot inherit from OSError",
    "raftd/store/tables/immutable_memtable.py": "compiled code holds the GIL for a whole flush",
    "raftd/store/tables/stepwise_sort.py": "compiled code holds the GIL: 0.2 s for a large sort",
    "raftd/store/tables/sorted_overlay.py": "compiled code holds the GIL during a large merge",
}
COLD: Final = (
    "proxyd/cluster/dial.py",
    "proxyd/cluster/leader_link.py",
    "proxyd/cluster/succession.py",
    "raftd/shared/session/driver.py",
    "proxyd/services/alarms.py",
    "proxyd/services/forwarded.py",
    "proxyd/services/keys.py",
    "proxyd/watch/catch_up.py",
    "raftd/kv/auth/commands.py",
    "raftd/kv/schema/migration.py",
    "raftd/peers/bootstrap.py",
    "raftd/peers/joining.py",
    "raftd/services/peer.py",
    "raftd/services/admin/alarm.py",
    "raftd/services/auth/service.py",
    "raftd/services/admin/cluster.py",
    "raftd/services/admin/downgrade.py",
    "raftd/services/locks/election.py",
    "raftd/services/locks/lock.py",
    "raftd/services/admin/maintenance.py",
    "raftd/services/auth/passwords.py",
    "raftd/services/admin/snapshots.py",
    "raftd/services/auth/tokens.py",
    "raftd/services/auth/token_renewals.py",
    "raftd/serving/usage/audit_log.py",
    "raftd/serving/admission/eviction.py",
    "raftd/serving/usage/operations.py",
    "raftd/serving/usage/options.py",
    "raftd/serving/usage/slow_log.py",
    "raftd/serving/usage/top.py",
    "raftd/services/admin/usage.py",
    "proxyd/services/usage.py",
    "raftd/serving/frontend/health.py",
    "raftd/serving/frontend/range_stream.py",
    "raftd/serving/frontend/reflection.py",
    "raftd/shared/transport/client/addresses.py",
    "raftd/shared/transport/client/path_probe.py",
    "raftd/serving/transport/round_trips.py",
    "raftd/serving/transport/asgi.py",
    "raftd/serving/transport/balancer.py",
    "raftd/serving/transport/http2_asgi.py",
    "raftd/serving/transport/proxy_protocol.py",
    "raftd/store/files/directory.py",
    "raftd/store/files/fence.py",
    "raftd/store/files/read_ahead.py",
    "raftd/store/meta/membership.py",
    "raftd/store/bulk_load.py",
    "raftd/store/salvage.py",
    "raftd/store/snapshot.py",
    "raftd/store/verify.py",
    "raftd/shared/tls",
    "raftd/serving/tls",
    "proxyd/user_proxies.py",
    "raftd/duties",
    "raftd/lifecycle",
    "raftd/monitoring",
    "raftd/shared/tasks/awake_clock.py",
    "raftd/shared/tasks/containment.py",
    "raftd/shared/tasks/future.py",
    "raftd/serving/periods.py",
    "raftd/shared/tasks/steps.py",
    "raftd/shared/tasks/interrupts.py",
    "raftd/shared/errors.py",
    "raftd/serving/backlog.py",
    "raftd/serving/process",
    "raftd/serving/frontend/watch_options.py",
)
"""Modules off the hot path: a request runs at most a few of their lines. Compiling them would only slow the
build."""


def modules_in(names: Iterable[str]) -> list[Path]:
    """Return the named modules, and all modules in the named folders and their subfolders."""
    paths = [ROOT / name for name in names]
    if missing := [str(path) for path in paths if not path.exists()]:
        sys.exit(f"hot_modules.py lists modules that do not exist: {', '.join(missing)}")
    return [module for path in paths for module in sorted(path.rglob("*.py")) or [path]]


def hot_modules() -> list[str]:
    """Return the paths of the modules to compile."""
    excluded = set(modules_in([*INTERPRETED, *COLD]))
    return [
        str(path.relative_to(ROOT))
        for path in modules_in(COMPILED)
        if path not in excluded and path.stem != "__init__"
    ]
