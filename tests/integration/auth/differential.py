"""Random calls by random users, while their permissions change, at a node and at an etcd: every answer must
be the same.

    python -m tests.integration.auth.differential --operations 10000 --seed 1

A difference prints the seed, the number of the operation, the caller, the request and both answers.
"""

import argparse
import sys
import tempfile
from collections import Counter
from pathlib import Path
from random import Random

import trio

from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect
from tests.integration.auth.authentication import METHODS
from tests.support.needs import reason_to_skip
from tests.support.nodes.serving import serving
from tests.support.processes.real_etcd import start_etcd, until_it_serves
from tests.support.waiting import BOUND_S
from tests.unit.kv.operations import KEYS, random_request
from tests.unit.kv.replies import comparable

USERS = ("root", "ann", "bob", "joe")
ROLES = ("root", "r", "s", "t")
NOBODY, UNKNOWN = "", "an unknown client"
"""Callers without a token, and with one that nobody has given out."""
PERMISSION_TYPES = auth.Permission.Type.values()


class Differential:
    """One run: counts what it saw, and raises AssertionError at the first difference."""

    def __init__(self, ours, etcd, seed):
        self._servers = (ours, etcd)
        self._seed = seed
        self._random = Random(seed)
        self._tokens = dict.fromkeys(USERS, (None, None))
        self._is_enabled = False
        self._revision = 1
        self.operations = 0
        self.counts = Counter()

    async def run(self, operations):
        for name in USERS:
            await self._compare(NOBODY, auth.AuthUserAddRequest(name=name, password="pw"))
        for role in ROLES:
            await self._compare(NOBODY, auth.AuthRoleAddRequest(name=role))
        await self._compare(NOBODY, auth.AuthUserGrantRoleRequest(user="root", role="root"))
        while self.operations < operations:
            if not self._is_enabled:
                await self._enable()
            elif self._random.random() < 0.003:
                self._is_enabled = await self._compare("root", auth.AuthDisableRequest()) is None
            elif self._random.random() < 0.1:
                await self._compare("root", self._permission_change())
            else:
                caller = self._random.choice((*USERS[1:], *USERS, NOBODY, UNKNOWN))
                request = random_request(self._random, self._revision)
                if caller == "root" or not etcd_lets_through(request):
                    await self._compare(caller, request)

    async def _enable(self):
        """Also calls that nobody checks yet, and a token for each user."""
        for _ in range(10):
            await self._compare(NOBODY, random_request(self._random, self._revision))
        await self._compare(NOBODY, auth.AuthEnableRequest())
        self._is_enabled = True
        for name in USERS:
            request = auth.AuthenticateRequest(name=name, password="pw")
            self._tokens[name] = [(await answer(server, request)).token for server in self._servers]

    def _permission_change(self):
        random = self._random
        user, role, key = random.choice(USERS[1:]), random.choice(ROLES), random.choice(KEYS)
        # etcd 3.4 takes permissions for ranges that are empty.
        range_end = random.choice((b"", b"", b"\0", *(it for it in KEYS if it > key)))
        permission = auth.Permission(permType=random.choice(PERMISSION_TYPES), key=key, range_end=range_end)
        return random.choice(
            (
                auth.AuthUserGrantRoleRequest(user=user, role=role),
                auth.AuthUserRevokeRoleRequest(name=user, role=role),
                auth.AuthRoleGrantPermissionRequest(name=role, perm=permission),
                auth.AuthRoleGrantPermissionRequest(name=role, perm=permission),
                auth.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=range_end),
                auth.AuthRoleDeleteRequest(role=random.choice(ROLES[1:])),
                auth.AuthRoleAddRequest(name=role),
                auth.AuthRoleGetRequest(role=random.choice(ROLES[1:])),
                auth.AuthUserGetRequest(name=user),
            )
        )

    async def _compare(self, caller, request):
        """Return the answer of both, or None if both refused."""
        answers = []
        for server, token in zip(self._servers, self._tokens.get(caller, ("x.1", "x.1")), strict=True):
            metadata = {"token": token} if caller and token else None
            try:
                answers.append(comparable(request, await answer(server, request, metadata)))
            except Status as refused:
                answers.append((refused.code, refused.text))
        ours, theirs = answers
        if caller in (NOBODY, UNKNOWN) and self._is_enabled and isinstance(theirs, tuple):
            theirs = ours if isinstance(ours, tuple) else theirs  # an etcd looks at the request first
        self.operations += 1
        self.counts["refused" if isinstance(ours, tuple) else type(request).__name__] += 1
        assert ours == theirs, (
            f"seed {self._seed}, operation {self.operations}: {caller or 'nobody'} calls "
            f"{type(request).__name__}\n{request}\n--- ours\n{ours}\n--- etcd\n{theirs}"
        )
        if isinstance(ours, tuple):
            self.counts[ours[1]] += 1
            return None
        self._revision = max(self._revision, ours.header.revision)
        return ours


async def answer(server, request, metadata=None):
    method = METHODS[request.DESCRIPTOR.full_name]
    reply = await server.unary(method, request, metadata=metadata, timeout=BOUND_S)
    if isinstance(reply, auth.AuthRoleGetResponse):  # an etcd sorts by the first key alone
        reply.perm.sort(key=lambda permission: (permission.key, permission.range_end))
    return reply


def etcd_lets_through(request):
    """True for what an etcd 3.4 may allow although the user has no right to it: empty transactions, and the
    subjects of tests/integration/auth/test_advisories.py."""
    if isinstance(request, rpc.TxnRequest):
        operations = (*request.success, *request.failure)
        return not operations or any(
            operation.HasField("request_txn") or operation.request_put.prev_kv or operation.request_put.lease
            for operation in operations
        )
    return isinstance(
        request,
        rpc.LeaseGrantRequest | rpc.LeaseRevokeRequest | rpc.LeaseTimeToLiveRequest | rpc.LeaseLeasesRequest,
    )


async def compare(directory, seed, operations):
    """Return what a new node and a new etcd did equally. Raises AssertionError."""
    (directory / "etcd").mkdir(parents=True)
    process, theirs = start_etcd(directory / "etcd")
    try:
        await until_it_serves(theirs)
        async with serving(directory / "raftd", 1) as members, connect(theirs) as etcd:
            async with connect(members.all[0].address, isolated=True) as ours:
                run = Differential(ours, etcd, seed)
                await run.run(operations)
    finally:
        process.kill()
        process.wait()
    return run.counts


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.integration.auth.differential")
    parser.add_argument("--operations", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if reason := reason_to_skip("etcd"):
        sys.exit(reason)
    with tempfile.TemporaryDirectory() as directory:
        try:
            counts = trio.run(compare, Path(directory), options.seed, options.operations)
        except* AssertionError as differences:
            while isinstance(differences, BaseExceptionGroup):
                (differences,) = differences.exceptions
            sys.exit(str(differences))
    for what, count in sorted(counts.items()):
        print(f"{count:6} {what}")


if __name__ == "__main__":
    main()
