"""Users, roles and permissions of an etcd: the same commands have the same output as etcdctl's, each on an
etcd of its own."""

from tests.clientctl.at_etcd.real_etcd import NEEDS_ETCD, Etcd

pytestmark = NEEDS_ETCD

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


def test_the_same_words_as_etcdctl(both: tuple[Etcd, Etcd]) -> None:
    etcdctl, clientctl = both
    for step in STEPS:
        arguments = [word.strip('"') for word in step.split()]
        theirs = etcdctl(*arguments, stdin=b"changed\n")
        ours = clientctl("etcdctl", *arguments, stdin=b"changed\n")
        assert ours.returncode == theirs.returncode, (step, ours, theirs)
        if "member" not in step and "fields" not in step:
            assert ours.stdout == theirs.stdout, step
        # etcdctl also writes warnings, in JSON.
        errors = [line for line in theirs.stderr.splitlines() if not line.startswith(b"{")]
        assert ours.stderr.splitlines() == errors, step
