"""Users, roles and permissions of an etcd: the same commands have the same output as etcdctl's, each on an
etcd of its own."""

from tests.support.processes.real_etcd import NEEDS_ETCD, Etcd
from tests.support.processes.tools import STEPS

pytestmark = NEEDS_ETCD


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
