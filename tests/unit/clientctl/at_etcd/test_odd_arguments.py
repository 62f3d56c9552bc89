"""Arguments with punctuation or nothing in them, and standard input, have the same effect on the store as
with etcdctl. Each program has an etcd of its own."""

import shlex

import pytest
import trio

from clientctl.client import Client
from clientctl.user import AUTH
from raftd.shared.pb import auth_pb2
from tests.support.processes.real_etcd import NEEDS_ETCD
from tests.support.waiting import BOUND_S

pytestmark = NEEDS_ETCD

WORDS = ["a:b", "a:", ":a", "a,b", "a=b", "-a", "--prefix=true", "-", "", "a b"]
LINES = [
    *("put @ v", "put -- @ w", "put k @", "put k -- @", "put k <@", "put k <@\n\n", "put -- @ <v"),
    *("get @", "get -- @", "get --prefix -- @", "get --from-key -- @", "get -- a @", "get -- @ z"),
    *(
        "txn <\nput t @\n\n\n",
        'txn <\nput -- "@" "@"\n\n\n',
        'txn <value("k") = "@"\n\nput t 1\n\nput t 2\n\n',
    ),
    *("del -- a @", "del @", "del -- @", "del --prefix -- @", "lock -- @ true", "lock name -- echo @"),
    *("role add @", "role add -- @", "role add r", "role grant-permission -- @ read k"),
    *("role grant-permission r read -- @", "role grant-permission r write --prefix -- @"),
    *("role grant-permission r read --from-key -- @", "role grant-permission r read -- + @"),
    *("role revoke-permission r -- @", "role revoke-permission r --prefix -- @"),
    *("role revoke-permission r --from-key -- @", "role revoke-permission r -- + @"),
    *("user add --no-password -- @", "user grant-role -- @ @", "user get -- @", "user revoke-role -- @ @"),
    *(
        "user delete -- @",
        "user add --new-user-password p -- @",
        "user passwd -- @ <q\nq\n",
        "user delete -- @",
    ),
    *("user add -- @ <p\np\n", "user delete -- @", "user delete a", "user add --interactive=false -- @ <p\n"),
    *("user delete -- @", "user delete a", "role delete -- @", "role delete r"),
    *("member add m --learner --peer-urls @", "member remove -- @", "move-leader -- @"),
    *("lease grant -- @", "lease revoke -- @", "compaction -- @", "put k v --lease @"),
    *("get k --order @", "get k --sort-by @", "get k --consistency @", "get k --user= --password @"),
]
"""@ stands for each word, and what follows < is standard input."""
SIGN_INS = [
    *(
        "user add u1:@",
        "user add u2 --new-user-password @ <p\np\n",
        "user add u3 <@\n@\n",
        "user add u4 <@\r\n@",
    ),
    *(
        "user add u5 --interactive=false <@\n",
        "user add u6 <@\nother\n",
        "user add --new-user-password p -- @",
    ),
    *(f"user grant-role -- {user} root" for user in ("u1", "u2", "u3", "u4", "u5", "@")),
    "auth enable",
    *(f"put k {user} --user {user}:@" for user in ("u1", "u2", "u3", "u4", "u5")),
    *("put k v --user u2:p", "put k v --user u1 --password @", "put k v --user @ --password p"),
    *("put k v --user u1 <@\n", "txn --user u1 <@\n\nput k t\n\n\n", "user add u7 --user u1 <p\np\n@\n"),
    "auth disable --user root:root",
    *(f"user delete -- {user}" for user in ("u1", "u2", "u3", "u4", "u5", "u7", "@")),
]
REFUSED = {
    ("txn <\nput t @\n\n\n", "a b"),
    ("user add u5 --interactive=false <@\n", ""),
    ("lock -- @ true", ""),
}
"""An extra argument, an empty password and an empty name, which docs/reference/etcd-api.md lists as
differences."""


async def contents(endpoint, user):
    """Return the keys, users, roles and number of members."""
    async with Client([endpoint], timeout=BOUND_S, user=user, password=user) as client:

        async def call(method, **fields):
            return await client.call_once(AUTH[method], getattr(auth_pb2, f"Auth{method}Request")(**fields))

        return (
            [(pair.key, pair.value) for pair in (await client.get("", prefix=True)).kvs],
            {name: list((await call("UserGet", name=name)).roles) for name in (await call("UserList")).users},
            {
                role: [(it.permType, it.key, it.range_end) for it in (await call("RoleGet", role=role)).perm]
                for role in (await call("RoleList")).roles
            },
            len((await client.member_list()).members),
        )


def differences(both, lines, word, user=""):
    found = []
    for line in (line for line in lines if (line, word) not in REFUSED):
        typed, _, stdin = line.partition(" <")
        arguments = [
            f"--command-timeout={BOUND_S}s",
            f"--dial-timeout={BOUND_S}s",
            *(it.replace("@", word) for it in typed.split()),
        ]
        effects = []
        for program, name in zip(both, ([], ["etcdctl"]), strict=True):
            done = program(*name, *arguments, stdin=stdin.replace("@", word).encode())
            output = done.stdout if not done.returncode and line.startswith(("get", "lock")) else b""
            effects.append((done.returncode == 0, output, trio.run(contents, program.endpoint, user)))
        if effects[0] != effects[1]:
            found.append(f"{line!r}: etcdctl {effects[0]}, clientctl {effects[1]}")
    return found


@pytest.mark.parametrize("word", WORDS)
def test_names_and_values(both, word):
    for program in both:
        program("del", "--from-key", "\x01")
    assert not (found := differences(both, LINES, word)), "\n".join(found)


@pytest.mark.parametrize("word", ["a:b", "a=b,c", "--debug=true", "--", "", "a b"])
def test_passwords(both, word):
    for program in both:
        for line in (
            "del --from-key \x01",
            "user add root:root",
            "role add root",
            "user grant-role root root",
        ):
            program(*shlex.split(line))
    assert not (found := differences(both, SIGN_INS, word, "root")), "\n".join(found)
