"""Times whole commands of clientctl and etcdctl, and writes them into the benchmarks page and the README.

The argument is the path of `clientctl`. All commands take turns, so that other load affects them alike.
"""

import os
import resource
import subprocess
import sys
import textwrap
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import trio

from bench.clusters.certificates import ADMIN, CLIENT, client_tls
from docs.generators.figures import COMMANDS, LINE_WIDTH, README, fill, publish
from docs.generators.markup import table
from docs.generators.reference import ROOT
from tests.support.processes.cluster import lasting_cluster

ROUNDS = 21
OPERATIONS = {"put": ("k", "v"), "get": ("k",), "lease grant": ("60",)}
USERS = [
    *("user add root:root", "user grant-role root root"),
    *(f"user add {ADMIN} --no-password", f"user grant-role {ADMIN} root"),
    *("role add app", "role grant-permission app readwrite k"),
    *(f"user add {CLIENT} --no-password", f"user grant-role {CLIENT} app", "auth enable"),
]


def output_of(*argv):
    """Without the caller's settings, and with the bytecode cache that an installation has."""
    return subprocess.run(
        argv, env={"PATH": os.environ["PATH"]}, check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def settings_for(cluster, names, holder=CLIENT):
    settings = {"endpoints": ",".join(cluster.process(name).client_url for name in names)}
    if cluster.record.tls:
        tls = client_tls(cluster.directory, holder)
        settings |= {"cacert": tls.cacert, "cert": tls.cert, "key": tls.key}
    return settings


def as_flags(settings):
    return [f"--{name}={value}" for name, value in settings.items()]


def set_ups(stack, clientctl):
    """Start the clusters, and return the flags of etcdctl and of clientctl for each row."""
    directory = Path(stack.enter_context(TemporaryDirectory()))
    plain, secured, with_users = (
        stack.enter_context(lasting_cluster(directory / name, tls=name != "plain"))
        for name in ("plain", "tls", "users")
    )
    for line in USERS:
        output_of(clientctl, *as_flags(settings_for(with_users, ["n1"], ADMIN)), *line.split())
    delivered = settings_for(with_users, ["p1"])
    rows = {
        "at the leader": settings_for(plain, [trio.run(plain.leader)]),
        "at a follower": settings_for(plain, trio.run(plain.followers)[:1]),
        "at a proxy": settings_for(plain, ["p1"]),
        "TLS, at a follower": settings_for(secured, trio.run(secured.followers)[:1]),
        "a certificate's user, at a follower": settings_for(with_users, trio.run(with_users.followers)[:1]),
        "a certificate's user, at a proxy": delivered,
    }
    file = directory / "clientctl.toml"
    file.write_text("".join(f'{name} = "{value}"\n' for name, value in delivered.items()))
    from_file = {
        "the same, from a file as `deliver` writes it": (as_flags(delivered), [f"--config-file={file}"])
    }
    return {row: (as_flags(settings), as_flags(settings)) for row, settings in rows.items()} | from_file


def clocks_ms():
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * time.perf_counter(), 1000 * (used.ru_utime + used.ru_stime)


def measure(clientctl, rounds):
    """Return the table's rows."""
    samples = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        for row, flags in [*set_ups(stack, clientctl).items()] * rounds:
            for operation, arguments in OPERATIONS.items():
                for program, its_flags in zip(("etcdctl", clientctl), flags, strict=True):
                    before = clocks_ms()
                    output_of(program, *its_flags, *operation.split(), *arguments)
                    samples[row][operation, program].append(
                        [now - then for now, then in zip(clocks_ms(), before, strict=True)]
                    )
    return [
        [row, *("{:.0f} ({:.0f})".format(*map(median, zip(*times, strict=True))) for times in cells.values())]
        for row, cells in samples.items()
    ]


def main(clientctl):
    load = os.getloadavg()[0]
    programs = ("etcdctl", "clientctl")
    headings = ["ms (of CPU)", *(f"{program} {name}" for name in OPERATIONS for program in programs)]
    release, python = output_of(Path(clientctl).with_name("raftd"), "--version").splitlines()
    conditions = (
        f"Medians of {ROUNDS} runs, with etcdctl {output_of('etcdctl', 'version').split()[2]} "
        f"and the clientctl of {release} on {python}. "
        f"The machine has {os.cpu_count()} cores, and had a load average of {load:.1f} before."
    )
    rows = measure(clientctl, ROUNDS)
    publish(COMMANDS, f"{table(headings, rows)}\n\n{textwrap.fill(conditions, LINE_WIDTH)}")
    theirs, ours = (cell.split()[0] for cell in rows[-1][1:3])
    times = f"with TLS and users, `clientctl put` takes {ours} ms, and `etcdctl put` {theirs} ms"
    fill(ROOT / README, COMMANDS, f"Commands are slower, because Python must start: {times}.")


if __name__ == "__main__":
    main(*sys.argv[1:])
