"""Changing one value of a TOML text."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clientctl.tools.machines.raftd_python.toml_text import with_value


@pytest.mark.parametrize(
    ("text", "path", "value", "changed"),
    [
        ("a = 1\n# b\nb = 2\nc = 3", ("b",), "x", 'a = 1\n# b\nb = "x"\nc = 3\n'),
        ('a = [\n  "b = 1",\n]\nb = 2\n', ("a",), None, "b = 2\n"),
        ("[t]\na = 1\n", ("a",), 2, "a = 2\n\n[t]\na = 1\n"),
        ("a = 1\r\n", ("t", "b"), 2, "a = 1\r\n\r\n[t]\r\nb = 2\r\n"),
        ("[t]\n\n# u\n[u]\n", ("t", "a.b"), [1], '[t]\n"a.b" = [1]\n\n# u\n[u]\n'),
        ("[t]\na = 1\n[t.b]\nc = 2\nd = 3\n", ("t", "b"), None, "[t]\na = 1\n"),
        ("a = 'as  written'", ("a",), "as  written", "a = 'as  written'"),
    ],
)
def test_only_the_key_changes(text, path, value, changed):
    assert with_value(text, path, value) == changed


@pytest.mark.parametrize(("value", "table"), [(None, {"b": 2}), (3, {"a": 3, "b": 2})])
def test_a_key_in_an_inline_table_changes(value, table):
    assert tomllib.loads(with_value("t = { a = 1, b = 2 }\n", ("t", "a"), value)) == {"t": table}


@given(st.text(), st.text())
def test_any_text_stays_text(key, value):
    assert tomllib.loads(with_value("[t]\n", ("t", key), value)) == {"t": {key: value}}
