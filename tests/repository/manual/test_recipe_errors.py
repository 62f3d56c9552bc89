"""Each recipe survives a revoked role, and a body that raises once: it recovers, or its process exits."""

import os
import socket
import subprocess
import sys
import urllib.request
from contextlib import contextmanager, suppress

import pytest

from clientctl.user import AUTH
from raftd.shared.pb import auth_pb2 as auth
from raftd.testing import Cluster
from tests.repository.manual.programs import PROGRAMS, SERVICE, WORKER
from tests.support.waiting import BOUND_S, block_until

pytestmark = pytest.mark.slow

RECIPES = [name for name in PROGRAMS if name.startswith("recipes_")]
EVERYTHING = auth.Permission(permType=auth.Permission.READWRITE, key=b"\0", range_end=b"\0")
SET_UP = [
    ("UserAdd", auth.AuthUserAddRequest(name="root", password="a")),
    ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="root", role="root")),
    ("UserAdd", auth.AuthUserAddRequest(name="app", password="b")),
    ("RoleAdd", auth.AuthRoleAddRequest(name="app")),
    ("RoleGrantPermission", auth.AuthRoleGrantPermissionRequest(name="app", perm=EVERYTHING)),
    ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="app", role="app")),
    ("AuthEnable", auth.AuthEnableRequest()),
]
RAISES_ONCE = """
import builtins, clientctl.requests, os

def raising_once(function):
    def call(*arguments, **options):
        try:
            os.remove("bug")
        except FileNotFoundError:
            return function(*arguments, **options)
        raise KeyError("a bug")
    return call

builtins.print = raising_once(print)
clientctl.requests.put_request = raising_once(clientctl.requests.put_request)
"""
"""Every body calls one of these two. They raise if the file `bug` exists, and delete it."""


class Site:
    """A cluster with users, and a directory in which a recipe runs as the user `app`."""

    def __init__(self, cluster, directory):
        self.directory, self.endpoint = directory, cluster.endpoint
        for method, request in SET_UP:
            cluster.client(timeout=BOUND_S).call_once(AUTH[method], request)
        self.root = cluster.client(timeout=BOUND_S, user="root", password="a")

    def revoke(self):
        self.root.call_once(AUTH["UserRevokeRole"], auth.AuthUserRevokeRoleRequest(name="app", role="app"))

    def grant(self):
        self.root.call_once(AUTH["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="app", role="app"))

    def add_bug(self):
        (self.directory / "bug").touch()

    @property
    def errors(self):
        return (self.directory / "errors").read_text()

    @contextmanager
    def running(self, name, *arguments, **options):
        program = PROGRAMS[name].replace("Client(ENDPOINTS)", "Client.from_config()")
        (self.directory / "recipe.py").write_text(RAISES_ONCE + program)
        variables = {"CLIENTCTL_ENDPOINTS": self.endpoint, "CLIENTCTL_USER": "app:b"}
        variables["CLIENTCTL_COMMAND_TIMEOUT"] = f"{BOUND_S}s"
        with (
            (self.directory / "errors").open("w") as errors,
            subprocess.Popen(
                [sys.executable, *(arguments or ["recipe.py"])],
                cwd=self.directory,
                env=os.environ | variables,
                stdout=subprocess.DEVNULL,
                stderr=errors,
                **options,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

    @contextmanager
    def fault(self, name):
        """Inject a fault, and remove it once the recipe has run into it and reported it."""
        self.revoke() if name == "revoked role" else self.add_bug()
        yield
        block_until(lambda: FAULTS[name] in self.errors)
        if name == "revoked role":
            self.grant()


FAULTS = {"revoked role": "permission denied", "bug": "a bug"}


@pytest.fixture
def site(tmp_path):
    with Cluster() as cluster:
        yield Site(cluster, tmp_path)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", [it for it in RECIPES if it not in (WORKER, SERVICE)])
def test_a_short_recipe_exits_and_holds_nothing(site, name, fault):
    site.revoke() if fault == "revoked role" else site.add_bug()
    with site.running(name) as process:
        assert process.wait(BOUND_S) == 1, site.errors
    assert FAULTS[fault] in site.errors
    assert [found.key for found in site.root.get("", from_key=True).kvs if found.lease] == []


@pytest.mark.parametrize("fault", FAULTS)
def test_the_worker_recovers(site, fault):
    queue = site.root.queue("queues/mail")
    with site.running(WORKER):
        first = queue.put("before")
        block_until(lambda: site.root.get_value(f"sent/{first}") is not None)
        with site.fault(fault):
            second = queue.put("during")
        block_until(lambda: site.root.get_value(f"sent/{second}") is not None)


@pytest.mark.parametrize("fault", FAULTS)
def test_the_service_recovers(site, fault):
    def ask(path, body=None):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(f"http://127.0.0.1:{port}{path}", body, BOUND_S) as reply:
            return reply.read().decode()
        return ""

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        command = ("-m", "uvicorn", "recipe:app", "--fd", str(descriptor))
        with site.running(SERVICE, *command, pass_fds=[descriptor]):
            block_until(lambda: site.root.get_value("service/report"))
            with site.fault(fault):
                pass  # the leader writes a report each second
            site.root.delete("service/report")
            site.root.put("service/config/level", "new")
            block_until(lambda: "new" in ask("/config") and site.root.get_value("service/report"))
            job_id = block_until(lambda: ask("/jobs?text=a", b"")).strip('"')
            block_until(lambda: site.root.get_value(f"service/results/{job_id}") == b"A")
