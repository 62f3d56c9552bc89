"""A teardown finds every file that deliveries and the backup write, and no other."""

from pathlib import Path

import pytest

from clientctl.tools.backup.objects import MARKS
from clientctl.tools.backup.volume import LIMIT_FILE
from clientctl.tools.machines.raftd_python.folder import CLIENT_FILE, PROXY_FILE, TARGETS_FILE
from clientctl.tools.machines.system_python import claim, removal


def test_the_inventory_has_all_records_of_the_cluster_and_its_backup(tmp_path, monkeypatch):
    for name in ("_CONFIGURATION", "_DATA", "DIRECTORY"):
        monkeypatch.setattr(removal, name, tmp_path)
    monkeypatch.setattr(removal.Systemd, "services", lambda *_: [])
    records = [
        tmp_path / "delivered" / Path(path).name for path in (claim.MANIFEST_FILE, claim.LAST_SEEN_PATH)
    ]
    backup = [tmp_path / "backup" / name for name in (MARKS, "capacity", LIMIT_FILE)]
    settings = [tmp_path / name for name in (CLIENT_FILE, PROXY_FILE, TARGETS_FILE)]
    for path in (*records, *backup, *settings, tmp_path / "backup/notes"):
        path.parent.mkdir(exist_ok=True)
        path.touch()
    found = removal.inventory("p1", str(tmp_path / "backup"))
    assert set(map(Path, found["claim"])) == set(records)
    assert set(map(Path, found["backup"])) == set(backup)
    assert set(map(Path, found["settings"])) == set(settings)


@pytest.mark.parametrize("state", ["masked", "disabled"])
def test_the_mask_on_nginx_is_among_the_leftovers(tmp_path, monkeypatch, state):
    for name in ("_DATA", "_CONFIGURATION", "_UNITS", "_BACKUP", "CURRENT_RELEASE"):
        monkeypatch.setattr(removal, name, tmp_path / name)
    monkeypatch.setattr(removal.Systemd, "show", lambda *_: state)
    assert ("systemctl unmask nginx" in str(removal.leftovers(""))) == (state == "masked")
