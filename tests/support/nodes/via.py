"""Runs the same test at a node, at a member that is behind, through a proxy, and behind NGINX."""

from contextlib import asynccontextmanager

import pytest
import trio

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared.settings.configuration import load
from tests.support.nodes.serving import serving
from tests.support.nodes.sickness import kept_behind
from tests.support.processes.nginx import BEHIND_NGINX, running_nginx

BEHIND = pytest.param("behind", marks=pytest.mark.slow)


def members_for(via, wanted=1):
    return 3 if via == "behind" else wanted


@asynccontextmanager
async def a_server(directory, via, *more):
    """The address of one node, or of a proxy before it with `more` flags, and the node."""
    async with serving(directory, members_for(via)) as members, address_of(members, via, *more) as address:
        yield address, members.all[0].node


@asynccontextmanager
async def address_of(members, via, *more):
    """The address of the first member, or of a proxy before all with `more` flags."""
    if via == "node":
        yield members.all[0].address
        return
    if via == "behind":
        async with kept_behind(members, members.all[0]):
            yield members.all[0].address
        return
    if via == "nginx":
        async with address_of(members, "proxy", *BEHIND_NGINX, *more) as address:
            with running_nginx([address, address]) as nginx:
                yield nginx.address
        return
    endpoints = ",".join(member.address for member in members.all)
    flags = ["--endpoints", endpoints, "--listen-addr", "127.0.0.1:0", *more]
    proxy = Daemon({})
    async with trio.open_nursery() as nursery:
        port = await nursery.start(proxyd.run, load(ProxyConfiguration, "proxyd", "0", "", flags, {}), proxy)
        yield f"127.0.0.1:{port}"
        proxy.shutdown_requested.set()
