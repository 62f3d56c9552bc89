"""Options: their sources, their precedence, and one-line error messages."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from raftd.shared.settings.configuration import (
    Answered,
    Configuration,
    boolean,
    changed,
    choice,
    host_port,
    integer,
    listing,
    load,
    option,
    path,
    text,
    url,
)
from raftd.shared.settings.configuration_files import ConfigurationError, read_options


@dataclass(frozen=True, kw_only=True)
class Demo(Configuration):
    name: str = option("name", text, "Name of the node.", default="default")
    data_dir: Path = option("data-dir", path, "Where the data are.", "DIRECTORY")
    election_timeout_ms: int = option(
        "election-timeout", integer(10, 50_000), "Milliseconds.", "MS", default=300
    )
    heartbeat_interval_ms: int = option(
        "heartbeat-interval", integer(1, 10_000), "Milliseconds.", "MS", default=50
    )
    client_urls: tuple[str, ...] = option(
        "listen-client-urls", listing(url), "Addresses.", default=("http://127.0.0.1:2379",)
    )
    verify: bool = option("verify", boolean, "Read all of it at the start.", default=False)

    def problems(self, invalid=()):
        if self.election_timeout_ms < 5 * self.heartbeat_interval_ms:
            yield "--election-timeout must be at least five times --heartbeat-interval"


def demo(*arguments: str, **environ: str) -> Demo:
    return load(Demo, "raftd", "1.2.3", "A data node.", arguments, environ)


def refusal(*arguments: str, **environ: str) -> str:
    with pytest.raises(ConfigurationError) as refused:
        demo(*arguments, **environ)
    assert "\n" not in str(refused.value)
    return str(refused.value)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "raftd.toml"
    path.write_text('name = "file"\ndata-dir = "/file"\nelection-timeout = 1000\nverify = true\n')
    return path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_files_as_editors_save_them(tmp_path: Path, encoding: str, newline: str) -> None:
    file = tmp_path / "raftd.toml"
    lines = ["", "name = 'Zoë'\t", "  data-dir = '/file'", "", "verify=true"]
    file.write_bytes(newline.join(lines).encode(encoding))
    told = demo("--config-file", str(file))
    assert (told.name, told.data_dir, told.verify) == ("Zoë", Path("/file"), True)


def test_flag_before_environment_before_file_before_default(file: Path) -> None:
    told = demo(
        "--config-file", str(file), "--name", "flag", RAFTD_NAME="variable", RAFTD_DATA_DIR="/variable"
    )
    assert (told.name, told.data_dir, told.election_timeout_ms) == ("flag", Path("/variable"), 1000)
    assert (told.heartbeat_interval_ms, told.verify) == (50, True)


def test_the_file_may_be_named_by_the_environment(file: Path) -> None:
    assert demo(RAFTD_CONFIG_FILE=str(file)).name == "file"


def test_a_variable_set_to_nothing_is_not_set() -> None:
    assert demo("--data-dir", "d", RAFTD_NAME="").name == "default"


def test_forms_of_a_flag() -> None:
    assert demo("--data-dir=a=b").data_dir == Path("a=b")
    assert demo("--data-dir", "d", "--verify").verify
    assert demo("--data-dir", "d", "--verify", "--name", "n").name == "n"
    assert not demo("--data-dir", "d", "--verify=false").verify
    assert not demo("--data-dir", "d", "--verify", "false").verify


def test_words_may_be_written_in_capitals() -> None:
    told = demo("--data-dir", "d", "--verify", "True", "--log-level", "INFO")
    assert (told.verify, told.log_level) == (True, "info")


def test_lists_are_separated_by_commas_or_arrays_in_the_file(tmp_path: Path) -> None:
    two = ("http://a:1", "http://b:2")
    assert demo("--data-dir", "d", "--listen-client-urls", "http://a:1,http://b:2/").client_urls == two
    file = tmp_path / "it.toml"
    file.write_text('data-dir = "d"\nlisten-client-urls = ["http://a:1", "http://b:2"]')
    assert demo("--config-file", str(file)).client_urls == two


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["--nmae", "x"], "unknown flag --nmae (did you mean --name?); see raftd --help"),
        (["--zzz"], "unknown flag --zzz; see raftd --help"),
        (["start"], "unexpected argument 'start'; see raftd --help"),
        (["-x"], "unexpected argument '-x'; see raftd --help"),
        (["--name"], "--name needs a value"),
        (["--name", "--data-dir", "d"], "--name needs a value"),
        (["--name", "", "--data-dir", "d"], "--name must be something, not ''"),
        (["--log-level", "loud"], "--log-level must be one of debug, info, warning, error, not 'loud'"),
        (
            ["--election-timeout", "1s"],
            "--election-timeout must be a whole number from 10 to 50000, not '1s'",
        ),
        (["--verify=maybe"], "--verify must be true or false, not 'maybe'"),
        (
            ["--listen-client-urls", "127.0.0.1:1"],
            "--listen-client-urls must be http://HOST:PORT, not '127.0.0.1:1'",
        ),
        (
            ["--name", "x" * 100, "--verify=" + "y" * 100],
            f"--verify must be true or false, not '{'y' * 60}...'",
        ),
        (
            ["--election-timeout", "100"],
            "--election-timeout must be at least five times --heartbeat-interval",
        ),
    ],
)
def test_wrong_flags(arguments: list[str], complaint: str) -> None:
    assert refusal(*arguments, RAFTD_DATA_DIR="d") == complaint


def test_a_missing_option_lists_all_its_sources() -> None:
    assert refusal() == (
        "--data-dir is missing; specify it, or set RAFTD_DATA_DIR, or data-dir in the --config-file"
    )


def test_a_wrong_variable_is_named() -> None:
    assert refusal(RAFTD_DATA_DIR="d", RAFTD_ELECTION_TIMEOUT="soon") == (
        "RAFTD_ELECTION_TIMEOUT must be a whole number from 10 to 50000, not 'soon'"
    )


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (b'nmae = "x"', "unknown key nmae in {} (did you mean name?); remove or correct it"),
        (
            b'config-file = "x"',
            "unknown key config-file in {} (did you mean config-file?); remove or correct it",
        ),
        (b"[raftd]\nname = 1", "unknown key raftd in {}; remove or correct it"),
        (b"name = 1.5", "name in {} must be a string, a whole number, true, false or an array of strings"),
        (b"name = []", "name in {} must be a string, a whole number, true, false or an array of strings"),
        (
            b"election-timeout = -1",
            "election-timeout in {} must be a whole number from 10 to 50000, not '-1'",
        ),
        (b"name = ", "--config-file {} is not valid TOML: Invalid value (at end of document)"),
        (b"name = '\xff'", "--config-file {} is not UTF-8 text; save it as UTF-8"),
    ],
)
def test_wrong_files(tmp_path: Path, content: bytes, complaint: str) -> None:
    file = tmp_path / "raftd.toml"
    file.write_bytes(content)
    assert refusal("--data-dir", "d", "--config-file", str(file)) == complaint.format(file)


@pytest.mark.parametrize(
    ("ending", "content"),
    [
        ("yaml", "name: 2001-02-30"),
        ("yaml", "name: " + "[" * 3000),
        ("toml", "name = " + "[" * 3000),
        ("toml", "name = " + "9" * 5000),
    ],
)
@pytest.mark.slow
def test_files_on_which_a_parser_gives_up(tmp_path: Path, ending: str, content: str) -> None:
    """It raises an error that is not its own: a date that does not exist, too many brackets or digits."""
    file = tmp_path / f"raftd.{ending}"
    file.write_text(content)
    complaint = refusal("--data-dir", "d", "--config-file", str(file))
    assert complaint.startswith(f"--config-file {file} is not valid {ending.upper()}: ")


def test_unreadable_files(tmp_path: Path) -> None:
    absent = tmp_path / "absent.toml"
    assert refusal("--config-file", str(absent)) == (
        f"cannot read --config-file {absent}: No such file or directory"
    )
    assert refusal("--config-file", str(tmp_path)) == f"cannot read --config-file {tmp_path}: Is a directory"


@pytest.mark.parametrize("flag", ["--help", "-h"])
def test_help_shows_every_flag_with_default_and_variable(flag: str) -> None:
    with pytest.raises(Answered) as answer:
        demo("--name", "x", flag, "--unknown")
    shown = " ".join(str(answer.value).split())
    assert "--data-dir DIRECTORY Where the data are. [required; RAFTD_DATA_DIR]" in shown
    assert "--election-timeout MS Milliseconds. [default: 300; RAFTD_ELECTION_TIMEOUT]" in shown
    assert "--config-file FILE TOML file to read options from. [RAFTD_CONFIG_FILE]" in shown
    assert "--verify Read all of it at the start. [default: false; RAFTD_VERIFY]" in shown
    assert max(map(len, str(answer.value).splitlines())) <= 100


def test_version() -> None:
    with pytest.raises(Answered, match=r"^raftd 1\.2\.3$"):
        demo("--version")


def test_what_differs_from_the_defaults_can_be_logged() -> None:
    told = demo(
        "--data-dir", "d", "--verify", "--listen-client-urls", "http://a:1,http://b:2", "--name", "default"
    )
    assert changed(told) == {
        "data-dir": "d",
        "verify": "true",
        "listen-client-urls": "http://a:1,http://b:2",
    }


@pytest.mark.parametrize("good", ["127.0.0.1:1", "localhost:0", "[::1]:65535", "a-b.example.org:80"])
def test_addresses(good: str) -> None:
    assert host_port(good) == good
    assert url(f"https://{good}/") == f"https://{good}"


@pytest.mark.parametrize(
    "bad", ["", "host", ":1", "host:", "host:65536", "host:-1", "::1:1", "a/b:1", "u@h:1", "h:١", "h:1/x"]
)
def test_invalid_addresses(bad: str) -> None:
    with pytest.raises(ValueError, match="HOST:PORT"):
        host_port(bad)
    with pytest.raises(ValueError, match="http://HOST:PORT"):
        url(f"http://{bad}")


def test_choices() -> None:
    assert choice("new", "existing")("new") == "new"
    with pytest.raises(ValueError, match="one of new, existing"):
        choice("new", "existing")("old")


@pytest.mark.parametrize("bad", ["", "-", "1.0", "1e3", " 1", "+1", "٣", "9" * 30, "--5"])
def test_invalid_integers(bad: str) -> None:
    with pytest.raises(ValueError, match="a whole number from -5 to 5"):
        integer(-5, 5)(bad)


@pytest.mark.parametrize("name", ["no", "on", "010", "0x1f", "1_000", "1.50", "12:30", "2001-02-03"])
def test_text_in_yaml_stays_as_it_is_written(tmp_path, name):
    file = tmp_path / "raftd.yaml"
    file.write_text(f"name: {name}\nverify: yes\nelection-timeout: 1000\n")
    found = demo("--data-dir", "d", "--config-file", str(file))
    assert (found.name, found.verify, found.election_timeout_ms) == (name, True, 1000)


def test_comments_and_quotes_in_yaml_may_have_any_character(tmp_path):
    file = tmp_path / "raftd.yaml"
    file.write_text('#\u00a0a comment\nname: "n\u00a01" # \u200b\n')
    assert demo("--data-dir", "d", "--config-file", str(file)).name == "n\u00a01"


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("raftd.conf", "# a comment\nname: [n1", "is not valid YAML"),
        ("raftd.yaml", "verify: true\nname:\u00a0n1", "no-break space (U+00A0) on line 2"),
        ("raftd.yaml", "verify: true\n\u00a0\nname: n1", "no-break space (U+00A0) on line 2"),
        ("raftd.yaml", "name: n1\u200b", "zero width space (U+200B) on line 1"),
        ("raftd.yaml", "name: n1\n---\nverify: true", "several documents"),
        pytest.param("raftd.yaml", "- " * 100_000, "is not valid YAML", id="deep"),
        ("raftd.toml", 'name\u00a0= "n1"', "line 1, column 5"),
    ],
)
def test_the_cause_of_an_unreadable_file_is_named(tmp_path, name, content, cause):
    (tmp_path / name).write_text(content)
    assert cause in refusal("--data-dir", "d", "--config-file", str(tmp_path / name))


@pytest.mark.parametrize("name", ["etcd.yml", "etcd.conf"])
@pytest.mark.parametrize("content", ["name: n1\t\t# me", "name:\tn1", "name\t: n1\t", "---\nname: n1\n---\n"])
def test_yaml_that_etcd_reads_is_read(tmp_path, name, content):
    (tmp_path / name).write_text(content)
    assert read_options(tmp_path / name) == ({"name": "n1"}, True)
