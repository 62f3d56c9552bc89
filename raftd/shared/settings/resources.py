"""Reports the resources of the machine that this process runs on, and how busy it has been."""

import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path

from raftd.shared.budgets import limit_bytes
from raftd.shared.pb.table_pb2 import ServerResources
from raftd.shared.settings.installed_version import installed_runtime, is_compiled


def own_resources() -> ServerResources:
    """Return the current figures. Blocks."""
    cores = os.process_cpu_count()
    resources = ServerResources(
        is_compiled=is_compiled(), cores=cores or 1, memory_bytes=limit_bytes(), runtime=installed_runtime()
    )
    with suppress(OSError, ValueError):  # not Linux, or /proc is hidden
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes()
        ticks = Path("/proc/stat").read_text().split(maxsplit=9)[1:9]
        seconds = [int(count) / os.sysconf("SC_CLK_TCK") for count in ticks]
        user, nice, system, _idle, _iowait, _irq, _softirq, stolen = seconds
        resources.machine = hashlib.sha256(boot_id).hexdigest()[:16]
        # Interrupts are left out: they mostly carry the server's own traffic.
        resources.machine_busy_s = user + nice + system + stolen
        resources.machine_total_s = sum(seconds)
        resources.process_cpu_s = time.process_time()
    return resources


def nginx_cpu_s(root: Path = Path("/")) -> float | None:
    """Return the CPU time of this machine's NGINX service; None if there is none. Blocks.

    A sandboxed service sees no other user's processes, but it does see their control groups.
    """
    for unit in ("raftd-nginx", "nginx"):
        for mount in ("sys/fs/cgroup", "sys/fs/cgroup/unified"):
            with suppress(OSError, ValueError):
                words = (root / mount / f"system.slice/{unit}.service/cpu.stat").read_text().split()
                return int(words[words.index("usage_usec") + 1]) / 1e6
    return None
