"""The slow tests and the tests of real programs that `make check` adds for a changed path."""

from collections.abc import Iterable
from pathlib import Path

from tests.tiers.runner import files_from_git

TESTS = Path(__file__).parents[1]
STORIES, SERVICE = "full_stack/test_full_stack.py", "full_stack/test_service.py"
LEAKS = "cluster/test_leaks.py"
CALLS_FOR = {
    "bench/": ("bench/test_commands.py", "processes/test_demo.py"),
    "bench/etcdload/": ("torture/test_torture.py",),
    "bench/trials/": ("bench/test_failover.py",),
    "clientctl/": (STORIES, "clientctl/test_sync.py", "clientctl/watch"),
    "clientctl/cli/": ("clientctl/cli", "cluster/test_health.py"),
    "clientctl/connection/": (STORIES, SERVICE),
    "clientctl/recipes/": (STORIES, "clientctl/recipes"),
    "clientctl/tools/backup/": (STORIES, "backup"),
    "clientctl/tools/certificates/": ("clientctl/test_certificates.py", "processes/test_certificates.py"),
    "clientctl/tools/machines/": ("clientctl/machines", "machines/test_deliveries.py"),
    "deploy/": ("deploy/test_install.py", "machines/test_services.py"),
    "deploy/cloudformation.yaml": ("deploy/test_cloudformation.py",),
    "deploy/container/": ("processes/test_compose.py",),
    "deploy/debian/": ("machines/test_package.py",),
    "deploy/ec2/": ("machines/test_ec2.py",),
    "deploy/helm/": ("deploy/test_chart.py",),
    "deploy/nginx/": ("processes/test_nginx.py",),
    "docs/": ("manual/test_pages.py", "manual/test_programs.py"),
    "docs/theme/": ("manual/test_site.py",),
    "proto/": ("project",),
    "proxyd/": (STORIES, "proxyd", "auth", "cluster/test_health.py"),
    "proxyd/pages/": ("proxyd",),
    "proxyd/routing/": (STORIES, SERVICE),
    "raftd/": (STORIES, "node"),
    "raftd/backup/": ("backup", "auth/test_tokens.py"),
    "raftd/core/": ("core", "simulation", "exhaustive"),
    "raftd/duties/": (STORIES, "node/duties", LEAKS),
    "raftd/duties/health/": (SERVICE, "node/duties"),
    "raftd/kv/": (STORIES, "kv", "node/duties/test_divergence.py", "auth/test_tokens.py"),
    "raftd/services/": (STORIES, "node/services", "auth"),
    "raftd/shared/": (STORIES, "shared", "cluster/test_client_port.py", "node/services/test_locks.py"),
    "raftd/shared/http2/": ("http2", "processes/conformance/test_http2_clients.py"),
    "raftd/store/": ("store", "torture/test_torture.py", "processes/faults/test_durability.py"),
    "raftd/testing/": ("testing",),
    "setup.": ("project", "deploy/test_distribution.py"),
    "tests/machines/": ("machines/test_deliveries.py",),
}
"""Files and directories in `tests`, by the longest prefix of the changed path."""


def changed_paths(since: str) -> list[str]:
    """Return the files that differ from that commit, including new and deleted ones."""
    untracked = files_from_git("ls-files", "--others", "--exclude-standard")
    return files_from_git("diff", "--name-only", "--no-renames", since, "--") + untracked


def called_for(changed: Iterable[str]) -> list[str]:
    """Return the files and directories in `tests` that these changes call for. None is inside another."""
    names = {name for path in changed for name in _called_for(Path(path)) if (TESTS / name).exists()}
    return sorted(name for name in names if not names.intersection(map(str, Path(name).parents)))


def _called_for(path: Path) -> tuple[str, ...]:
    is_in_tests = path.parts[0] == "tests"
    if is_in_tests and path.name.startswith("test_"):
        return (str(path.relative_to("tests")),)
    if prefixes := [prefix for prefix in CALLS_FOR if str(path).startswith(prefix)]:
        return CALLS_FOR[max(prefixes, key=len)]
    if is_in_tests and path.suffix != ".md":
        # A helper or a story belongs to the nearest tests.
        folders = path.relative_to("tests").parents[:-1]
        return tuple(str(folder) for folder in folders if any((TESTS / folder).glob("test_*.py")))[:1]
    return ()
