"""A watch that says nothing for minutes, through nginx as it is shipped:
`python -m tests.processes.measure_idle_watch --idle-s 150`."""

import tempfile
from functools import partial
from pathlib import Path

import click
import trio

from clientctl.connection.link import KV
from raftd.shared.pb.rpc_pb2 import PutRequest
from tests.processes.nginx import KINDS, Front, both, make_certificates, watching
from tests.support.processes.cluster import running_cluster
from tests.support.waiting import BOUND_S


async def measure(directory: Path, idle_s: float) -> None:
    make_certificates(directory)
    async with running_cluster(directory / "cluster", proxies=2) as cluster, trio.open_nursery() as nursery:
        for kind in KINDS:
            front = Front(kind, directory, directory / kind)
            nursery.start_soon(_watch, front, both(cluster), idle_s)


async def _watch(front: Front, proxies: list[str], idle_s: float) -> None:
    """Raises `Status` when the watch is cut, and `trio.TooSlowError` when the event does not come."""
    async with front.running(proxies) as nginx, front.dial(nginx.address) as link:
        async with watching(link, front.kind.encode()) as watch:
            began = trio.current_time()
            with trio.move_on_after(idle_s):
                unexpected = await watch.receive_all()
                raise AssertionError(f"{front.kind}: the watch was not idle: {unexpected}")
            with trio.fail_after(BOUND_S):
                await link.unary(KV["Put"], PutRequest(key=front.kind.encode()), timeout=BOUND_S)
                [response] = await watch.receive_all()
            assert len(response.events) == 1
            print(f"{front.kind}: idle for {trio.current_time() - began:.0f} s, then the event came")


@click.command()
@click.option("--idle-s", default=90.0, show_default=True, help="Seconds without an event.")
def main(idle_s: float) -> None:
    with tempfile.TemporaryDirectory() as directory:
        trio.run(partial(measure, Path(directory), idle_s))


if __name__ == "__main__":
    main()
