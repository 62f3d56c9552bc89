"""Compiles the hot-path modules with mypyc if RAFTD_COMPILE is set (`make wheel`).

Otherwise all configuration is in setup.cfg, and installing needs no compiler. Compiled modules must follow
extra rules (tests/repository/project/test_compiled_modules.py).
"""

import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from setuptools import setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).parent
JOB_MEMORY_MIB = 250
"""One gcc peaks at 234 MiB."""
DECLARATIONS = '#include "__native_raftd.h"\n#include "__native_internal_raftd.h"\n'
"""How mypyc begins the C file of each module."""
COMPILED = (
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
    "raftd/shared/tasks/polling.py",
    "raftd/shared/transport",
    "raftd/serving/transport",
    "raftd/shared/encoding/protobuf_wire.py",
    "raftd/store",
    "raftd/watch",
)
INTERPRETED = {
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
    "raftd/store/tables/immutable_memtable.py": "compiled code holds the GIL: 0.2 s for a large sort",
    "raftd/store/tables/sorted_overlay.py": "compiled code holds the GIL during a large merge",
}
COLD = (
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
    "raftd/store/tables/untracked.py",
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
    "raftd/shared/tasks/priority.py",
    "raftd/shared/tasks/interrupts.py",
    "raftd/shared/errors.py",
    "raftd/serving/backlog.py",
    "raftd/shared/encoding/msgpack_packer.py",
    "raftd/serving/process",
    "raftd/serving/frontend/watch_options.py",
    "raftd/shared/histogram.py",
    "raftd/serving/token_format.py",
)
"""Modules off the hot path: a request runs at most a few of their lines. Compiling them would only slow the
build."""


def modules_in(names: Iterable[str]) -> list[Path]:
    """Return the named modules, and all modules in the named folders and their subfolders."""
    paths = [ROOT / name for name in names]
    if missing := [str(path) for path in paths if not path.exists()]:
        sys.exit(f"setup.py names what does not exist: {', '.join(missing)}")
    return [module for path in paths for module in sorted(path.rglob("*.py")) or [path]]


def hot_modules() -> list[str]:
    """Return the paths of the modules to compile."""
    excluded = set(modules_in([*INTERPRETED, *COLD]))
    return [
        str(path.relative_to(ROOT))
        for path in modules_in(COMPILED)
        if path not in excluded and path.stem != "__init__"
    ]


def compile_jobs(meminfo: Path = Path("/proc/meminfo")) -> int:
    """Return how many C compilers fit on the cores, and into the memory that mypyc has left."""
    cores = os.cpu_count() or 1
    available_kib = re.search(r"MemAvailable: *(\d+)", meminfo.read_text()) if meminfo.exists() else None
    if available_kib is None:
        return cores
    return max(1, min(cores, int(available_kib[1]) // 1024 // JOB_MEMORY_MIB))


def precompile_header(compile_c: Callable[..., list[str]], folder: Path) -> list[str]:
    """Compile the declarations that all modules include, and return the flags for using the result. A
    compiler that cannot use it reads the declarations again."""
    header = folder / "declarations.c"  # setuptools passes no .h file to the compiler
    header.write_text(DECLARATIONS)
    (precompiled,) = compile_c([str(header)], extra_preargs=["-x", "c-header"])
    shutil.move(precompiled, f"{header}.gch")
    return ["-include", str(header)]


class BuildOnAllCores(build_ext):
    """Compiles the C files of one extension in parallel; setuptools would use a single core."""

    def build_extensions(self) -> None:
        compile_serially = self.compiler.compile

        def compile_in_parallel(sources: list[str], **options: object) -> list[str]:
            compile_c = partial(compile_serially, **options)
            modules = [
                source for source in sources if Path(source).read_bytes().startswith(DECLARATIONS.encode())
            ]
            flags = precompile_header(compile_c, Path(modules[0]).parent) if modules else []

            def compile_one(source: str) -> list[str]:
                return compile_c([source], extra_preargs=flags if source in modules else [])

            with ThreadPoolExecutor(compile_jobs()) as pool:
                return [file for (file,) in pool.map(compile_one, sources)]

        self.compiler.compile = compile_in_parallel
        super().build_extensions()


# pip runs this file twice just for the metadata; skip compiling then.
if os.environ.get("RAFTD_COMPILE") and not {"dist_info", "egg_info"} & set(sys.argv):
    from mypyc.build import mypycify

    # CI sets level 0, at which gcc is two to five times as fast.
    level = os.environ.get("MYPYC_OPT_LEVEL") or "2"
    # gcc takes nearly twice as long for a single C file as for one file per module.
    modules = mypycify(hot_modules(), opt_level=level, debug_level="0", multi_file=True, group_name="raftd")
    for module in modules:
        # Lets calls between the files bypass the procedure linkage table.
        module.extra_compile_args = [*module.extra_compile_args, "-fvisibility=hidden"]
    setup(ext_modules=modules, cmdclass={"build_ext": BuildOnAllCores})
else:
    setup()
