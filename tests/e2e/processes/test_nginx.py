"""nginx in front of two proxyd, with the configurations that are shipped (hazards 41, 91)."""

import select
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest
import trio

from clientctl.client import Client
from clientctl.connection.link import KV, Link
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import PutRequest
from raftd.shared.ports import PortGuard
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.transport.client.channel import connect
from tests.e2e.processes.nginx import KINDS, SHORT_DEFAULTS, Front, both, make_certificates, watching
from tests.support import http
from tests.support.processes.cluster import LocalCluster, cluster_behind_nginx
from tests.support.processes.commands import run
from tests.support.processes.load import Load
from tests.support.processes.nginx import running_nginx
from tests.support.waiting import BOUND_S, until

pytestmark = [pytest.mark.processes, pytest.mark.needs("nginx", "openssl")]

ACKNOWLEDGED_PER_WRITER = 20


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    make_certificates(directory)
    return directory


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """With two proxies, which a test may kill and restarts."""
    with cluster_behind_nginx(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture(params=KINDS)
def front(request: pytest.FixtureRequest, certificates: Path) -> Front:
    return Front(request.param, certificates)


@pytest.fixture
def grpc_front(certificates: Path) -> Front:
    return Front("grpc.conf", certificates)


@pytest.mark.needs("etcdctl")
async def test_put_get_and_one_of_two_proxies_killed(front: Front, cluster: LocalCluster) -> None:
    """Under load, with a watch: every put once, every event once and in order, whichever process dies."""
    async with front.running(both(cluster)) as nginx:
        etcdctl = front.etcdctl(nginx)
        assert (await run(*etcdctl, "put", "greeting", "hello")).stdout == "OK\n"
        assert (await run(*etcdctl, "get", "greeting")).stdout == "greeting\nhello\n"
        load = Load(nginx.address, front.kind, front.dial)
        seen: list[tuple[int, bytes]] = []
        async with (
            Client([nginx.address], timeout=BOUND_S, dial=front.dial) as client,
            client.watch(f"{front.kind}/", prefix=True) as watch,
            trio.open_nursery() as nursery,
        ):

            async def read() -> None:
                async for event in watch:
                    seen.append((event.kv.mod_revision, event.kv.key))

            nursery.start_soon(read)
            async with load.running():
                await load.until_acknowledged(ACKNOWLEDGED_PER_WRITER)
                await cluster.kill("p1")
                await load.until_acknowledged(2 * ACKNOWLEDGED_PER_WRITER)
                await cluster.restart("p1")
                await cluster.kill("p2")
                await load.until_acknowledged(3 * ACKNOWLEDGED_PER_WRITER)
            await cluster.restart("p2")
            await load.check(cluster.address("n1"))
            await until(lambda: load.acknowledged.keys() <= {key for _, key in seen})
            nursery.cancel_scope.cancel()
        assert len(seen) == len({key for _, key in seen})
        assert seen == sorted(seen)


async def test_idle_watch_outlives_the_defaults_of_nginx(grpc_front: Front, cluster: LocalCluster) -> None:
    """A silent watch that nginx would cut after 60 s by default, here after one, continues."""
    forgotten = {**SHORT_DEFAULTS, "client_body_timeout     3650d;": "", "grpc_read_timeout       3650d;": ""}
    async with (
        grpc_front.running(both(cluster), SHORT_DEFAULTS) as nginx,
        grpc_front.running(both(cluster), forgotten) as forgetful,
        grpc_front.dial(nginx.address) as link,
        grpc_front.dial(forgetful.address) as control,
        watching(link, b"k") as watch,
        watching(control, b"k") as watch_of_control,
    ):
        with trio.fail_after(BOUND_S):
            with pytest.raises(Status) as cut:
                await watch_of_control.receive_all()
            assert cut.value.code == errors.INTERNAL
            await link.unary(KV["Put"], PutRequest(key=b"k", value=b"v"), timeout=BOUND_S)
            [response] = await watch.receive_all()
        assert [event.kv.value for event in response.events] == [b"v"]


class Vanishing:
    """Listens where a proxyd should; takes a request and drops the connection without a word."""

    def __init__(self) -> None:
        self.requests = 0

    async def serve(self, task_status: trio.TaskStatus[str]) -> None:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        task_status.started("127.0.0.1:{1}".format(*listener.socket.getsockname()))
        await trio.serve_listeners(self._take, [listener])

    async def _take(self, stream: trio.SocketStream) -> None:
        if await stream.receive_some():
            self.requests += 1


async def test_what_may_have_been_sent_is_never_sent_again(grpc_front: Front) -> None:
    """A put that died with its proxyd is of unknown outcome: nginx gives it to nobody else (hazard 87)."""
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            fakes = [Vanishing(), Vanishing()]
            addresses = [await nursery.start(fake.serve) for fake in fakes]
            async with grpc_front.running(addresses) as nginx, grpc_front.dial(nginx.address) as link:
                with pytest.raises(Status) as failed:
                    await link.unary(KV["Put"], PutRequest(key=b"k", value=b"v"), timeout=BOUND_S)
            assert failed.value.code == errors.UNAVAILABLE
            assert sum(fake.requests for fake in fakes) == 1
            nursery.cancel_scope.cancel()


async def test_what_was_not_sent_goes_to_the_other(front: Front, cluster: LocalCluster) -> None:
    """No put fails for a proxyd that is down."""
    with closing(PortGuard()) as ports:
        down = f"127.0.0.1:{ports.take_free()}"
        async with front.running([down, cluster.address("p2")]) as nginx:
            for number in range(4):
                async with front.dial(nginx.address) as link:
                    put = PutRequest(key=b"k%d" % number, value=b"v")
                    await link.unary(KV["Put"], put, timeout=BOUND_S)
            assert "Connection refused" in nginx.log


async def test_refusals_are_in_words_of_grpc(grpc_front: Front, cluster: LocalCluster) -> None:
    """nginx's own refusals are gRPC statuses and no HTML pages."""
    put = PutRequest(key=b"k", value=bytes(2**20))
    narrow = {"client_max_body_size     11m": "client_max_body_size     64k"}
    async with grpc_front.running(both(cluster), narrow) as nginx:
        async with grpc_front.dial(nginx.address) as link:
            await refused(link, put, errors.RESOURCE_EXHAUSTED, "nginx: request is too large")
        ca = (grpc_front.certificates / "server-ca.crt").read_bytes()
        unknown = TlsCredentials(ca_bundle=ca)
        async with connect(nginx.address, credentials=unknown, isolated=True) as link:
            await refused(link, put, errors.UNAUTHENTICATED, "nginx: a client certificate is needed")
    with closing(PortGuard()) as ports:
        down = [f"127.0.0.1:{ports.take_free()}" for _ in range(2)]
        async with grpc_front.running(down) as nginx, grpc_front.dial(nginx.address) as link:
            text = "nginx: no proxyd answered, or too many calls"
            await refused(link, put, errors.UNAVAILABLE, text)


async def test_a_hung_proxyd_costs_a_new_client_one_retry(cluster: LocalCluster) -> None:
    """The kernel accepts connections for it, and it has fewer of them than the other."""
    with socket.create_server(("127.0.0.1", 0)) as hung:
        proxies = [f"127.0.0.1:{hung.getsockname()[1]}", cluster.address("p2")]
        with running_nginx(proxies) as nginx:
            async with AsyncExitStack() as stack:
                served = 0
                for _ in range(6):
                    stream = await http.open_stream(nginx.address, None)
                    stack.push_async_callback(stream.aclose)
                    served += await is_served(stream, hung)
    assert served == 3


async def is_served(stream: trio.SocketStream, hung: socket.socket) -> bool:
    """Send a request. If it arrives at `hung`, give up."""
    await stream.send_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n")
    own_port = b" %d " % stream.socket.getsockname()[1]
    while hung in await until(lambda: select.select([hung, stream.socket], [], [], 0)[0]):
        with hung.accept()[0] as accepted:
            if own_port in accepted.recv(1000):
                await stream.aclose()
                return False
    return True


async def test_a_configuration_without_proxy_headers_still_works(cluster: LocalCluster) -> None:
    with running_nginx(both(cluster), changes={"proxy_protocol on;": "", "proxy_bind $source;": ""}) as nginx:
        assert (await http.get(nginx.address, "/version")).status == 200


async def refused(link: Link, put: PutRequest, code: int, text: str) -> None:
    with pytest.raises(Status) as failed:
        await link.unary(KV["Put"], put, timeout=BOUND_S)
    assert (failed.value.code, failed.value.text) == (code, text)


async def test_json_and_pages_pass_too(grpc_front: Front, cluster: LocalCluster) -> None:
    """By either version of HTTP. An error is the proxy's own answer, and not a status of gRPC."""
    body = '{"key":"anNvbg==","value":"dg=="}'
    files = grpc_front.certificates
    curl = ["curl", "-sS", "--max-time", "20", "-w", " %{http_code}", "--cacert", f"{files}/server-ca.crt"]
    curl += ["--cert", f"{files}/client.crt", "--key", f"{files}/client.key"]
    async with grpc_front.running(both(cluster)) as nginx:
        for version in ("--http1.1", "--http2"):
            for path, data, wanted in (
                ("/health", (), '{"health":"true","reason":""} 200'),
                ("/v3/kv/put", ("--data", body), '"revision"'),
                ("/v3/kv/range", ("--data", body), '"value":"dg=="'),
                ("/metrics", (), "grpc_server_started_total"),
                ("/none", (), "404"),
            ):
                said = await run(*curl, version, *data, f"https://{nginx.address}{path}")
                assert wanted in said.stdout, (version, path, said)
