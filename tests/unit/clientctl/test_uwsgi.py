"""A client that is opened in uWSGI's master warns, unless uWSGI forks safely."""

import sys
from types import SimpleNamespace

import pytest

from clientctl.sync import Client


@pytest.mark.parametrize(
    ("worker", "options", "warns"),
    [(0, {}, True), (1, {}, False), (0, {"py-call-uwsgi-fork-hooks": True}, False)],
)
def test_the_warning_names_the_option(monkeypatch, recwarn, worker, options, warns):
    uwsgi = SimpleNamespace(worker_id=lambda: worker, mule_id=lambda: 0, masterpid=lambda: 7, opt=options)
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)
    Client("127.0.0.1:1").close()
    assert any("--lazy-apps" in str(it.message) for it in recwarn) == warns
