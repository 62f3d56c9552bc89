"""The slow tests and the tests of real programs that `make check` adds for a changed path."""

from collections.abc import Iterable
from pathlib import Path

from tests.harness.tiers.runner import files_from_git

TESTS = Path(__file__).parents[2]
STORIES, SERVICE = "full_stack/test_full_stack.py", "full_stack/test_service.py"
LEAKS = "integration/cluster/test_leaks.py"
CALLS_FOR = {
    "bench/": ("unit/bench/test_commands.py", "e2e/processes/test_demo.py"),
    "bench/etcdload/": ("e2e/torture/test_torture.py",),
    "bench/trials/": ("unit/bench/test_failover.py",),
    "clientctl/": (STORIES, "unit/clientctl/test_sync.py", "unit/clientctl/watch"),
    "clientctl/cli/": ("unit/clientctl/cli", "integration/cluster/test_health.py"),
    "clientctl/connection/": (STORIES, SERVICE),
    "clientctl/handles/": ("unit/clientctl/handles",),
    "clientctl/recipes/": (STORIES, "unit/clientctl/recipes"),
    "clientctl/threads/": ("unit/clientctl/handles", "unit/clientctl/test_sync.py"),
    "clientctl/tools/backup/": (STORIES, "unit/backup"),
    "clientctl/tools/certificates/": (
        "unit/clientctl/test_certificates.py",
        "e2e/processes/test_certificates.py",
    ),
    "clientctl/tools/machines/": ("unit/clientctl/machines", "e2e/machines/test_deliveries.py"),
    "deploy/": ("repository/deploy/test_install.py", "e2e/machines/test_services.py"),
    "deploy/cloudformation.yaml": ("repository/deploy/test_cloudformation.py", "e2e/machines/test_ec2.py"),
    "deploy/container/": ("e2e/processes/test_compose.py",),
    "deploy/debian/": ("e2e/machines/test_package.py",),
    "deploy/helm/": ("repository/deploy/test_chart.py",),
    "deploy/nginx/": ("e2e/processes/test_nginx.py",),
    "docs/": ("repository/manual/test_pages.py", "repository/manual/test_programs.py"),
    "docs/generators/": ("repository/manual",),
    "docs/theme/": ("repository/manual/test_site.py",),
    "proto/": ("repository/project",),
    "proxyd/": (STORIES, "unit/proxyd", "integration/auth", "integration/cluster/test_health.py"),
    "proxyd/pages/": ("unit/proxyd",),
    "proxyd/routing/": (STORIES, SERVICE),
    "raftd/": (STORIES, "integration/node"),
    "raftd/backup/": ("unit/backup", "integration/auth/test_tokens.py"),
    "raftd/core/": ("unit/core", "raft/simulation", "raft/exhaustive"),
    "raftd/duties/": (STORIES, "integration/node/duties", LEAKS),
    "raftd/duties/health/": (SERVICE, "integration/node/duties"),
    "raftd/kv/": (
        STORIES,
        "unit/kv",
        "integration/node/duties/test_divergence.py",
        "integration/auth/test_tokens.py",
    ),
    "raftd/services/": (STORIES, "integration/node/services", "integration/auth"),
    "raftd/shared/": (
        STORIES,
        "unit/shared",
        "integration/cluster/test_client_port.py",
        "integration/node/services/test_locks.py",
    ),
    "raftd/serving/": (
        STORIES,
        "unit/shared",
        "integration/cluster/test_client_port.py",
        "integration/node/services/test_locks.py",
    ),
    "raftd/shared/http2/": ("unit/http2", "e2e/processes/conformance/test_http2_clients.py"),
    "raftd/store/": ("unit/store", "e2e/torture/test_torture.py", "e2e/processes/faults/test_durability.py"),
    "raftd/testing/": ("unit/testing",),
    "setup.": ("repository/project", "repository/deploy/test_distribution.py"),
    "tests/e2e/machines/": ("e2e/machines/test_deliveries.py",),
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
