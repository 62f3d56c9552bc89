"""The archives that a computer keeps of the releases that it has built."""

import pytest

from deploy.release import __main__ as release
from tests.support.small_release import DAMAGES, small_release

LOSSES = DAMAGES | {"empty": lambda _: b"", "zeros": lambda content: bytes(len(content))}


@pytest.mark.parametrize("damage", LOSSES)
def test_an_archive_is_built_again_only_if_it_is_damaged(tmp_path, monkeypatch, damage):
    whole, builds = small_release(), []

    def build(workspace, *_):
        builds.append(workspace / "archive")
        builds[-1].write_bytes(whole)
        return builds[-1]

    (checkout := tmp_path / "checkout").mkdir()
    (checkout / "setup.cfg").write_text("[metadata]\nversion = 9.9.9\n")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(release, "ROOT", checkout)
    monkeypatch.setattr(release, "_build", build)
    release.archive_of("x86_64", "").write_bytes(LOSSES[damage](whole))
    for _ in range(2):
        assert (release.archive_of("x86_64", "").read_bytes(), len(builds)) == (whole, 2)
