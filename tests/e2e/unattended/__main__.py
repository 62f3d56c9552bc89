"""The command line, which `tests.e2e.unattended` describes."""

import argparse
from pathlib import Path

import trio

from bench.clusters.netns import network
from tests.e2e.unattended.machines import NODES, PROXIES, Site
from tests.e2e.unattended.year import Year


async def run(site: Site, rounds: int, disks: float) -> None:
    try:
        async with trio.open_nursery() as nursery, site.client("root") as operator:
            nursery.start_soon(site.renew)
            for server in site.servers.values():
                server.start()
            await Year(site, operator).run(rounds, disks)
            nursery.cancel_scope.cancel()
    finally:
        for program in site.programs:
            program.kill()


parser = argparse.ArgumentParser(prog="python -m tests.e2e.unattended")
parser.add_argument("folder", type=Path, help="a new folder for certificates, logs and the backup")
parser.add_argument("--rounds", type=int, default=1)
parser.add_argument("--disks", type=float, default=10)
options = parser.parse_args()
options.folder.mkdir()
with network(len(NODES) + len(PROXIES)) as made:
    trio.run(run, Site(made, options.folder.resolve()), options.rounds, options.disks)
