"""An operator who moves the leadership and replaces members, and repeats each step until it is done."""

from contextlib import suppress

from clientctl.connection.link import MAINTENANCE
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import Member, MoveLeaderRequest
from tests.e2e.torture.cluster import eventually
from tests.e2e.torture.faults.fault import ONE_NODE, Fault, Scene, Target
from tests.e2e.torture.faults.processes import die_in_sync, let_die
from tests.e2e.torture.machine import stop

JOINS_INTERRUPTED = 3
SYNCS_OF_A_JOIN = 35


async def leader_moved(scene: Scene):
    cluster = scene.cluster
    with suppress(Status):  # A second fault may prevent it.
        request = MoveLeaderRequest(targetID=(await _member(scene)).ID)
        await cluster.ask(cluster.leader, MAINTENANCE["MoveLeader"], request)
    yield


async def member_replaced(scene: Scene):
    await stop(scene.victims)
    yield
    await _remove(scene)
    await _add(scene)


async def member_removed(scene: Scene):
    """It is removed while it runs. The cluster is smaller for a while."""
    (victim,) = scene.victims
    victim.may_end = True
    await _remove(scene)
    await let_die(scene)
    yield
    await _add(scene)


async def power_loss_in_join(scene: Scene):
    (victim,) = scene.victims
    await stop([victim])
    await _remove(scene)
    await _add(scene)
    for _ in range(JOINS_INTERRUPTED):
        await die_in_sync(scene, SYNCS_OF_A_JOIN)
        victim.lose_power(scene.random)
        victim.start()
    yield


async def _member(scene: Scene) -> Member | None:
    (victim,) = scene.victims
    members = await scene.cluster.members()
    return next((member for member in members if victim.record.peer_url in member.peerURLs), None)


async def _remove(scene: Scene) -> None:
    async def attempt() -> object:
        member = await _member(scene)
        return member is None or await scene.cluster.operator.member_remove(member.ID)

    await eventually("the removal of a member", attempt)


async def _add(scene: Scene) -> None:
    """Add a member, and start the victim as that one, with an empty disk."""
    (victim,) = scene.victims

    async def attempt() -> object:
        return await _member(scene) or await scene.cluster.operator.member_add([victim.record.peer_url])

    await eventually("the addition of a member", attempt)
    # Without its last member of an earlier release, the cluster has moved to formats which that one refuses.
    victim.packages = scene.cluster.packages
    victim.reboot_with({})
    victim.start()


FAULTS = (
    Fault(leader_moved, (Target.FOLLOWER,)),
    *(Fault(act, ONE_NODE) for act in (member_replaced, member_removed, power_loss_in_join)),
)
