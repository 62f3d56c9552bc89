"""A client of our own that speaks to a proxy in a session stream."""

import trio

from raftd.shared.errors import Status
from raftd.shared.pb.session_pb2 import Registered
from raftd.shared.session.codec import encode_request
from raftd.shared.session.messages import Batch, Command, Kind, ReadResult, Result
from raftd.shared.transport.stream import StreamEnded
from tests.support.session_messages import answered
from tests.support.streams import InMemoryStream, admit, in_memory_pair
from tests.support.waiting import until
from tests.unit.proxyd.conftest import Running, Setting


class FakeClient:
    """One client's stream through the proxy, and what came back on it."""

    def __init__(self, setting: Setting, *, receives: bool = True, peer="ipv4:127.0.0.1:1") -> None:
        self.setting = setting
        self.receives = trio.Event()
        if receives:
            self.receives.set()
        self.stream, server_end = in_memory_pair()
        self.results: list[Result] = []
        self.reads: list[ReadResult] = []
        self.handler: Running = setting.start(self._serve, admit(server_end, setting.proxy.admission, peer))
        setting.nursery.start_soon(self._receive)

    async def _serve(self, server_end: InMemoryStream) -> None:
        try:
            await self.setting.proxy.anonymous.relay.stream(server_end)
        finally:
            server_end.close()

    async def _receive(self) -> None:
        await self.receives.wait()
        try:
            while True:
                for reply in await self.stream.receive_all():
                    self.results += answered(reply).results
                    self.reads += answered(reply).read_results
        except StreamEnded, Status:
            pass

    async def register(self) -> int:
        await self.send(0, Command(sequence=9, kind=Kind.REGISTER))
        await until(lambda: self.results)
        result = self.results.pop()
        assert (result.session, result.sequence) == (0, 9)
        return Registered.FromString(result.body).session

    async def send(self, session: int, *commands: Command, first_outstanding: int = 1) -> None:
        batch = Batch.of(session, first_outstanding, commands)
        await self.stream.send(encode_request(batches=[batch]))


def put(sequence: int, remaining_ms: int = 0) -> Command:
    return Command(sequence=sequence, kind=Kind.PUT, request=b"put", remaining_ms=remaining_ms)
