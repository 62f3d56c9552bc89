"""The alarms of the cluster, as its leader knows them."""

from typing import Final

from google.protobuf.message import DecodeError

from proxyd.routing.unary_calls import Nodes
from raftd.shared import errors, rpc_pb2
from raftd.shared.errors import Status
from raftd.shared.gateway.calls import own_call

_ALARM: Final = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Alarm"]


class Alarms:
    """Asks for the alarms that are raised."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    async def raised(self, deadline: float) -> list[tuple[int, str]]:
        """Return the member and the name of each alarm, such as NOSPACE. `deadline` is on Trio's clock.
        Raises Status."""
        call = own_call("http:alarms", deadline)
        try:
            reply = rpc_pb2.AlarmResponse.FromString(await self._nodes.ask_leader(_ALARM, b"", call))
        except DecodeError as error:
            raise Status(errors.INTERNAL, f"malformed AlarmResponse: {error}") from error
        except Status as status:
            if status.code != errors.UNIMPLEMENTED:
                raise
            return []
        return [(alarm.memberID, rpc_pb2.AlarmType.Name(alarm.alarm)) for alarm in reply.alarms]
