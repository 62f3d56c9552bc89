"""The alarms of the cluster, as its leader knows them."""

from google.protobuf.message import DecodeError

from proxyd.services.maintenance import ClusterServices
from raftd.shared import errors, rpc_pb2
from raftd.shared.errors import Status
from raftd.shared.gateway.calls import own_call


class Alarms:
    """Asks for the alarms that are raised."""

    def __init__(self, cluster: ClusterServices) -> None:
        self._ask = cluster.by_the_leader("Alarm")

    async def raised(self, deadline: float) -> list[tuple[int, str]]:
        """Return the member and the name of each alarm, such as NOSPACE. `deadline` is on Trio's clock.
        Raises Status."""
        call = own_call("http:alarms", deadline)
        try:
            reply = rpc_pb2.AlarmResponse.FromString(await self._ask(b"", call))
        except DecodeError as error:
            raise Status(errors.INTERNAL, f"malformed AlarmResponse: {error}") from error
        except Status as status:
            if status.code != errors.UNIMPLEMENTED:
                raise
            return []
        return [(alarm.memberID, rpc_pb2.AlarmType.Name(alarm.alarm)) for alarm in reply.alarms]
