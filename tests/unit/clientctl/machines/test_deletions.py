"""A delivery marks each change of a setting that will delete data."""

from dataclasses import replace

import pytest

from clientctl.tools.machines.describe.last_seen import LastSeen
from clientctl.tools.machines.raftd_python.receiver import EMPTY, MEMBER, Receiver
from clientctl.tools.machines.raftd_python.retention import retention_in
from clientctl.tools.machines.ssh.remote import Reply
from tests.unit.clientctl.machines.observations import MANIFEST, observed, plan

URL = "BACKUP_URL=/backup\n"
LIMIT, FLAGS, HISTORY = "BACKUP_MAX_SIZE=", "BACKUP_FLAGS=", "auto-compaction-retention = "
AUTOMATIC = "CLIENTCTL_BACKUP_RUN_MAX_SIZE_BYTES="
REVISIONS = '\nauto-compaction-mode = "revision"'


def marked(seen):
    steps = plan(seen).steps
    return [f"{step.name}: {step.text.partition(', which')[0]}" for step in steps if step.is_final]


@pytest.fixture
def change(tmp_path):
    """Returns what is marked if a machine has got the first text, and is to get the second."""

    def change(name, file, old, new, local=""):
        if old is not None:
            Receiver({file: old}, str(tmp_path)).install(updates=True)
            with (tmp_path / "etc/raftd" / file).open("a") as installed:
                installed.write(local)
        seen = observed()
        preview = Reply(**Receiver({file: new}, str(tmp_path)).preview())
        seen.previews[name] = preview._replace(node=seen.previews[name].node)
        return "; ".join(marked(seen))

    return change


@pytest.mark.parametrize(
    ("more", "less", "words"),
    [
        (f"{LIMIT}20GB", f"{LIMIT}20MB", "size limit from 20GB to 20MB"),
        (f"{LIMIT}20GiB", f'{LIMIT}"20 GB"', "size limit from 20GiB to 20 GB"),
        ("", f"{LIMIT}20MB", "size limit from its default of 2.0 GB to 20MB"),
        (f"{LIMIT}20GB", "", "size limit from 20GB to its default of 2.0 GB"),
        (f"{LIMIT}9GB", f"{LIMIT}9GB\n{FLAGS}--max-size 8GB", "size limit from 9GB to 8GB"),
        (f"{LIMIT}9GB", f"{AUTOMATIC}20MB", "size limit from 9GB to 20MB"),
        (f"{AUTOMATIC}9GB", f"{LIMIT}8GB\n{AUTOMATIC}9GB", "size limit from 9GB to 8GB"),
        ("", f"{FLAGS}--new-timeline --keep=3h", "--keep from 3d to 3h"),
        (f"{FLAGS}'--keep 1h --keep 30d'", "", "--keep from 30d to 3d"),
        ("", "CLIENTCTL_BACKUP_RUN_KEEP_S=1d", "--keep from 3d to 1d"),
        ("", f"{FLAGS}--keep-daily 0", "--keep-daily from 14 to 0"),
        (f"{FLAGS}--keep-weekly=52", f"{FLAGS}--keep-weekly=9", "--keep-weekly from 52 to 9"),
    ],
)
def test_a_backup_that_keeps_less(change, tmp_path, more, less, words):
    (tmp_path / "backup").mkdir()
    (tmp_path / "backup/size-limit").write_text("00000000002000000000 4096 0\n")
    more, less = (f"{URL}{text}\n" for text in (more, less))
    assert change("p1", "backup.env", None, less) == ""
    assert change("p1", "backup.env", more, less) == f"p1: change the backup's {words}"
    assert change("p1", "backup.env", less, more) == change("p1", "backup.env", less, less) == ""


def test_a_bucket_has_no_default_limit(change):
    url = "BACKUP_URL=s3://bucket\n"
    assert change("p1", "backup.env", url, f"{url}{LIMIT}1TB\n").endswith("from none to 1TB")
    assert change("p1", "backup.env", f"{url}{LIMIT}1TB\n", url) == ""


@pytest.mark.parametrize(
    ("more", "less", "words"),
    [
        (f'{HISTORY}"24h"', f'{HISTORY}"24m"', "from 24h to 24m"),
        ('auto_compaction_retention = "7d"', 'auto_compaction_retention = "1d"', "from 7d to 1d"),
        (f"{HISTORY}24", f"{HISTORY}7", "from 1d to 7h"),
        (f'{HISTORY}"0"', f'{HISTORY}"7d"', "from everything to 7d"),
        (f'{HISTORY}"0"', "", "from everything to as much as fits"),
        ("", f'{HISTORY}"7d"', "from as much as fits to 7d"),
        (f"{HISTORY}900{REVISIONS}", f"{HISTORY}90{REVISIONS}", "from 900 revisions to 90 revisions"),
        ('quota-backend-bytes = "8GB"', 'quota-backend-bytes = "8MB"', "compacted from 8GB to 8MB"),
    ],
)
def test_a_node_that_keeps_less(change, more, less, words):
    assert change("n1", "n1.toml", None, less) == ""
    assert change("n1", "n1.toml", more, less).endswith(words)
    assert change("n1", "n1.toml", less, more) == change("n1", "n1.toml", less, less) == ""


def test_hours_and_revisions_cannot_be_compared(change):
    texts = f"{HISTORY}24", f"{HISTORY}1000{REVISIONS}"
    assert change("n1", "n1.toml", *texts).endswith("from 1d to 1000 revisions")
    assert change("n1", "n1.toml", *reversed(texts)).endswith("from 1000 revisions to 1d")


@pytest.mark.parametrize("new", [f'{HISTORY}"soon"', f'{HISTORY}"1d"\nquota-backend-bytes = 1', HISTORY])
def test_a_setting_that_deletes_nothing(change, new):
    assert change("n1", "n1.toml", f'{HISTORY}"1d"', new) == ""


def test_what_was_typed_on_the_machine_counts(change):
    old, local = f"{URL}{LIMIT}1GB\n", f"{LIMIT}9GB\n"
    assert change("p1", "backup.env", old, f"{old}AWS_PROFILE=ours\n", local) == ""
    assert change("p1", "backup.env", old, f"{URL}{LIMIT}2GB\n").endswith("from 9GB to 2GB")


@pytest.mark.parametrize(
    ("file", "texts", "marks"),
    [
        ("n3.toml", [f'{HISTORY}"7d"', f'{HISTORY}"9d"', f'{HISTORY}"24h"'], ["from 7d to 24h"]),
        ("n3.toml", [f'{HISTORY}"7d"', f'{HISTORY}"1h"', f'{HISTORY}"24h"'], []),
        ("backup.env", [f"{FLAGS}--keep=9d", ""], ["from 9d to 3d"]),
    ],
)
def test_a_new_machine_is_compared_with_the_others(file, texts, marks):
    *others, own = (retention_in({file: text}) for text in texts)
    seen = replace(observed(), retention={"n3": own})
    del seen.previews["n3"]
    for name, retention in zip(("n1", "n2"), others, strict=False):
        seen.previews[name] = seen.previews[name]._replace(retention=retention)
    assert [text[text.index("from") :] for text in marked(seen)] == marks


@pytest.mark.parametrize("is_returning", [False, True])
def test_settings_that_a_moved_backup_has_left_behind_count_only_if_it_returns(tmp_path, is_returning):
    low, high = (f"{URL}{LIMIT}{size}\n" for size in ("20MB", "20GB"))
    (tmp_path / "etc/raftd").mkdir(parents=True)
    (tmp_path / "etc/raftd/backup.env").write_text(low)
    preview = Reply(**Receiver({"backup.env": low} if is_returning else {}, str(tmp_path)).preview())
    seen = observed()
    seen.previews["p1"] = preview._replace(node=seen.previews["p1"].node)
    seen.previews["n1"] = seen.previews["n1"]._replace(retention=retention_in({"backup.env": high}))
    assert marked(seen) == ["p1: change the backup's size limit from 20GB to 20MB"] * is_returning


@pytest.mark.parametrize(
    ("old", "new", "marks"),
    [
        (f"{URL}{LIMIT}20GB", f"{URL}{LIMIT}20MB", ["from 20GB to 20MB"]),
        (f"{URL}{FLAGS}--keep 30d", "BACKUP_URL=/backup/", ["from 30d to 3d"]),
        (f"{URL}{LIMIT}20MB", f"{URL}{LIMIT}20GB", []),
        (f"{URL}{LIMIT}20GB", f"BACKUP_URL=/other\n{LIMIT}20MB", []),
        ("", f"{URL}{LIMIT}20MB", []),
    ],
)
def test_a_backup_that_runs_nowhere_is_compared_with_its_record(old, new, marks):
    record = LastSeen(False, backup=retention_in({"backup.env": old})["backup"]).as_json()
    seen = observed(
        last_seen=LastSeen.of_texts([record]), retention={"p1": retention_in({"backup.env": new})}
    )
    assert [text[text.index("from") :] for text in marked(seen)] == marks


@pytest.mark.parametrize(
    ("url", "machine", "limit", "is_marked"),
    [
        ("/backup", "gone", "20MB", True),
        ("/backup", "gone", "30GB", False),
        ("/other", "gone", "20MB", False),
        ("/backup", "p1", "20MB", False),  # a first backup whose installation has failed
    ],
)
def test_without_a_record_the_delivered_description_tells_the_limit(url, machine, limit, is_marked):
    seen = observed(retention={"p1": retention_in({"backup.env": f"{URL}{LIMIT}{limit}"})})
    settings = {"backup": url, "backup-on": machine, "backup-max-size": "20GB"}
    seen.claims["n1"]["manifest"] = replace(MANIFEST, settings=settings).as_json()
    assert marked(seen) == ["p1: change the backup's size limit from 20GB to 20MB"] * is_marked


@pytest.mark.parametrize(("state", "is_bootstrapped"), [(EMPTY, False), (EMPTY, True), (MEMBER, False)])
def test_only_a_first_delivery_that_is_resumed_asks_nothing(state, is_bootstrapped):
    seen = observed(state, is_bootstrapped=is_bootstrapped)
    more, less = (retention_in({"backup.env": f"{LIMIT}{size}"}) for size in ("9GB", "1GB"))
    seen.previews["p1"] = Reply(node=EMPTY, retention=more, coming_retention=less)
    assert bool(marked(seen)) == (is_bootstrapped or state == MEMBER)


def test_no_secret_leaves_the_machine():
    text = f"AWS_SECRET_ACCESS_KEY=secret\n{FLAGS}--password secret --keep 1d\n"
    assert retention_in({"backup.env": text}) == {"backup": {"keep": "1d"}}
