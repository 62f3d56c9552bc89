"""Drops, delays and slows packets at the bridge of a run. Every command names a namespace of that run."""

import json
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import trio

from bench.clusters.netns import COMMAND_TIMEOUT_S, HUB_ADDRESS, PEER_PORT, Network, run_tool
from tests.e2e.torture.delay_line import TAP, DelayLine, Delays

HUB = "hub"
"""Stands for proxies and clients, beside the names of nodes."""
SUBNET = f"{Network.address(0)}/24"
UNLIMITED = "10gbit"
NARROW = ("rate", "256kbit", "burst", "4kb", "latency", "300ms")

Way = tuple[str, str]
"""From one machine to another."""


class Links:
    """One fault at a time."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self.delay_line = DelayLine(network.hub)

    async def use_cubic(self) -> None:
        """Give all new connections the congestion control of Debian and Ubuntu, whatever this host's is.

        BBR takes a narrow link for a traffic policer, and keeps to its rate for 48 more round trips. That can
        be 15 s after the link has healed, in which no program gets more through the connection."""
        network = self._network
        nodes = [(network.namespace(number), "eth0") for number in range(1, network.nodes + 1)]
        for namespace, device in [(network.hub, "br0"), *nodes]:
            await _within(namespace, "ip", "route", "replace", SUBNET, "dev", device, "congctl", "cubic")

    def dropping(self, ways: Iterable[Way], condition: str = "") -> AbstractAsyncContextManager[None]:
        """Drop the packets on these links that match an nftables condition."""
        pairs = ", ".join(f"{_address(source)} . {_address(target)}" for source, target in ways)
        rule = f"ip saddr . ip daddr {{ {pairs} }} {condition} drop"
        return self._filtering("bridge", ["prerouting", "output"], rule)

    def delaying(self, nodes: Iterable[str], delays: Delays) -> AbstractAsyncContextManager[None]:
        """Send all packets from these nodes through the delay line."""
        self.delay_line.delays = delays
        hooks = [f"ingress device {_port(node)}" for node in nodes]
        return self._filtering("netdev", hooks, f'ether type ip fwd to "{TAP}"')

    @asynccontextmanager
    async def narrowing(self, node: str) -> AsyncIterator[None]:
        await _within(self._network.hub, "tc", "qdisc", "add", "dev", _port(node), "root", "tbf", *NARROW)
        yield
        await _within(self._network.hub, "tc", "qdisc", "delete", "dev", _port(node), "root")

    def throttling(
        self, node: str, small_bytes: int, rate: str = "1mbit"
    ) -> AbstractAsyncContextManager[None]:
        """Slow down the larger packets towards a node's peer port."""
        return self._shaping(node, rate, "forward", f"tcp dport {PEER_PORT} meta length > {small_bytes}")

    def throttling_clients(self, node: str, rate: str) -> AbstractAsyncContextManager[None]:
        """Slow down all that proxies and clients send to a node."""
        return self._shaping(node, rate, "output", f"ip daddr {_address(node)}")

    @asynccontextmanager
    async def _shaping(self, node: str, rate: str, hook: str, condition: str) -> AsyncIterator[None]:
        hub, device = self._network.hub, ("dev", _port(node))
        await _within(hub, "tc", "qdisc", "add", *device, "root", "handle", "1:", "htb")
        at_rate = (*device, "classid", "1:1", "htb", "rate")
        await _within(hub, "tc", "class", "add", *at_rate, rate)
        async with self._filtering("bridge", [hook], f'{condition} meta priority set "1:1"'):
            yield
            await _within(hub, "tc", "class", "change", *at_rate, UNLIMITED)
        # Deleting the queue would drop a whole window of packets, and TCP would be silent for seconds.
        with trio.fail_after(COMMAND_TIMEOUT_S):
            while await _queued_packets(hub, _port(node)):
                pass
        await _within(hub, "tc", "qdisc", "delete", *device, "root")

    async def reset_connections(self, name: str) -> None:
        namespace = self._network.hub if name == HUB else self._network.namespace(_number(name))
        await _within(namespace, "ss", "--kill", "--tcp", "--numeric", "state", "established")

    @asynccontextmanager
    async def _filtering(self, family: str, hooks: Sequence[str], rule: str) -> AsyncIterator[None]:
        chains = "".join(
            f"chain c{number} {{ type filter hook {hook} priority 0; {rule}; }}; "
            for number, hook in enumerate(hooks)
        )
        await _within(self._network.hub, "nft", f"table {family} fault {{ {chains} }}")
        yield
        await _within(self._network.hub, "nft", f"delete table {family} fault")


async def _within(namespace: str, *command: str) -> None:
    await trio.to_thread.run_sync(run_tool, "ip", "netns", "exec", namespace, *command)


async def _queued_packets(namespace: str, device: str) -> int:
    command = ["tc", "-netns", namespace, "-json", "-statistics", "qdisc", "show", "dev", device]
    shown = await trio.run_process(command, capture_stdout=True)
    return sum(queue["qlen"] for queue in json.loads(shown.stdout))


def _number(node: str) -> int:
    return int(node.removeprefix("n"))


def _port(node: str) -> str:
    return f"port{_number(node)}"


def _address(name: str) -> str:
    return HUB_ADDRESS if name == HUB else Network.address(_number(name))
