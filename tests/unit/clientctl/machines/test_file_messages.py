"""A file that its reader would misread is refused, with the real cause."""

import pytest

from clientctl.tools.machines.describe.description import DescriptionFile
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.raftd_python.settings_files import environment_of


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ('[nodes]\nn1.example.com = "10.0.0.1"', "n1.example.com"),
        ('[proxies]\np.a = { hosts = "10.0.0.1" }', "p.a"),
        ('[people]\nann.lee = "admin"', "ann.lee"),
    ],
)
def test_a_name_with_a_dot_needs_quotes(tmp_path, text, name):
    (tmp_path / "cluster.toml").write_text(text)
    with pytest.raises(InvalidSetup, match=f'with a dot needs quotes; write "{name}"'):
        DescriptionFile(tmp_path).description()


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("# C:\\keys\\\nA=a\n", "ends with a backslash"),
        ("A=a\u00a0\n", "invisible character"),
        ("A=a\rB=b\n", "control character"),
        ("A=a\\\r\nb\r\n", "Windows line ending"),
        ("\u00c4=a\n", "not NAME=VALUE"),
        ("1A=a\n", "not NAME=VALUE"),
    ],
)
def test_what_systemd_would_misread_is_refused(text, cause):
    with pytest.raises(ValueError, match=f"line 1, .*{cause}"):
        environment_of(text)


@pytest.mark.parametrize(
    ("text", "value"), [('A="\\$a\\b"', "$a\\b"), ("A=a\\ \r\n", "a "), ("A='a\\\nb'", "a\\\nb")]
)
def test_the_rest_is_read_as_systemd_reads_it(text, value):
    assert environment_of(text) == {"A": value}
