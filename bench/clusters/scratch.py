"""The temporary directory of a cluster that a command starts."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from bench.clusters.cluster_under_test import ClusterFailed


@contextmanager
def own_directory(base: Path, what: str) -> Iterator[Path]:
    """Create a temporary directory for a cluster. It is removed afterwards, unless the benchmark fails and
    its logs are needed."""
    try:
        directory = Path(tempfile.mkdtemp(prefix=f"bench-{what}-", dir=base))
    except OSError as error:
        raise ClusterFailed(f"cannot use {base}: {error.strerror}") from None
    try:
        yield directory
    except BaseException:  # including Ctrl-C: say where the kept logs are
        click.echo(f"The processes' logs are in {directory}", err=True)
        raise
    shutil.rmtree(directory)
