"""Runs etcdctl or clientctl so that their outputs can be compared."""

import os
import re
import sys

import trio

from tests.support.processes.etcdctl import TIMEOUTS

OF_ONE_CLUSTER = re.compile(r"[0-9a-f]{8,16}|^[|┌├└│]|^\+--|http://|^{|Revision|RaftTerm")
"""Addresses, revisions, the IDs of members and leases, and tables that are as wide as these."""


async def run(tool, address, *arguments):
    """The exit status and output of etcdctl or clientctl, without what no two clusters have in common."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("CLIENTCTL", "ETCD"))}
    program = ["etcdctl"] if tool == "etcdctl" else [sys.executable, "-m", "clientctl.main"]
    ended = await trio.run_process(
        [*program, "--endpoints", address, *TIMEOUTS, *arguments],
        stdin=b"changed\n",
        capture_stdout=True,
        capture_stderr=True,
        check=False,
        env={**kept, "ETCDCTL_API": "3"},
    )
    lines = (ended.stdout + ended.stderr).decode().splitlines()
    return ended.returncode, [line for line in lines if not OF_ONE_CLUSTER.search(line)]


STEPS = """
user list
user add root:pw
user add joe:secret
user add joe:secret
user add ann --new-user-password=pw
user add cn --no-password
user list
role add r
role add r
role grant-permission r read a
role grant-permission r write b c
role grant-permission r readwrite p --prefix
role grant-permission r readwrite z --from-key
role grant-permission r read --prefix=true ""
role get r
role get r -w fields
role get absent
role list
role list -w fields
user grant-role joe r
user grant-role joe absent
user get joe
user get joe --detail
role revoke-permission r a
role revoke-permission r b c
role revoke-permission r z --from-key
role revoke-permission r absent
role get r
auth enable
get p1
put p1 v --user joe:secret
get p1 --user joe --password secret
get q1 --user joe:secret
put p1 v --user joe:wrong
del p1 --user cn:
lease grant 100 --user joe:secret -w table
member list --user root:pw -w table
user passwd joe --interactive=false --user root:pw
get p1 --user joe:changed
user revoke-role joe r --user root:pw
role delete r --user root:pw
user delete joe --user root:pw
auth disable --user root:pw
get p1
""".strip().splitlines()
"""Command lines that use every command for users and roles."""
