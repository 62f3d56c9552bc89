"""Collects the text of each option from flags, the environment and a file, and remembers how it was spelt.

Precedence is flag, environment variable, file. `raftd.shared.settings.configuration` parses the result.
"""

import difflib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from raftd.shared.settings.configuration_files import Unquoted, as_written, read_options
from raftd.shared.settings.variables import is_service_link, value_in_file

OVERRULED: Final = "--config-file overrides it, as in etcd"
SWITCHED_OFF: Final = frozenset({"", "false", "f", "no", "off", "0", "0s"})
SHOWN_VALUE_CHARACTERS: Final = 60
_TYPO_SIMILARITY: Final = 0.85


@dataclass(frozen=True, slots=True)
class Foreign:
    """Describes the options of another program (etcd) whose configuration is also accepted.

    The other program's environment variables start with `prefix`. `renamed` maps its flags to our names for
    them. `sections` maps each section of its configuration file to the prefix that the section's keys have as
    flags. Options in `without_effect` are logged with the reason; options in `refused` stop our program with
    advice. Options of both kinds are silently ignored if they are switched off.
    """

    prefix: str
    renamed: Mapping[str, str]
    sections: Mapping[str, str]
    without_effect: Mapping[str, str]
    refused: Mapping[str, str]
    subcommands: Mapping[str, str] = field(default_factory=dict)
    """The other program's subcommands, each with advice on what to do instead."""
    lacks: frozenset[str] = frozenset()
    """Our flags that the other program lacks. They still apply alongside its configuration file, which
    overrides all other flags."""
    section_keys: frozenset[str] = frozenset()
    """The keys that the other program's file has in each of the `sections`."""
    in_nanoseconds: frozenset[str] = frozenset()
    """The durations that the other program's file gives as bare numbers of nanoseconds."""
    restrictions: frozenset[str] = frozenset()
    """The flags that limit who may connect. The other program ignores unknown keys and variables. We warn
    about them, and refuse to start if one looks like a misspelling of one of these flags."""
    misnomers: Mapping[str, str] = field(default_factory=dict)
    """Maps wrong names that users give to one of the `restrictions` to the real flag."""
    file_prefix: str = ""
    """Variables with this prefix set keys of the other program's file."""
    beside_file: tuple[str, ...] = ()
    """The flags whose variables apply even with a configuration file."""
    from_files: frozenset[str] = frozenset()
    """The flags whose variables have a second form, with `_FILE`, that names a file with the value."""
    waivers: tuple[str, ...] = ()
    """Variables that allow running without a secret. If one is present, the secret's own variable may be
    empty."""
    fulfilled: Mapping[str, str] = field(default_factory=dict)
    """For options in `without_effect`: a pattern of the values that only ask for what we always do. These are
    accepted without a warning."""

    def __contains__(self, flag: str) -> bool:
        return flag in self.renamed or flag in self.without_effect or flag in self.refused

    @property
    def flags(self) -> tuple[str, ...]:
        """The other program's flags that we lack, or name differently."""
        return (*self.renamed, *self.without_effect, *self.refused)

    def key_of(self, flag: str) -> str:
        """Return the path of a flag's key in the other program's file, such as `section.key`."""
        for section, prefix in self.sections.items():
            if flag.startswith(prefix) and flag.removeprefix(prefix) in self.section_keys:
                return f"{section}.{flag.removeprefix(prefix)}"
        return flag


NOTHING_FOREIGN: Final = Foreign(prefix="", renamed={}, sections={}, without_effect={}, refused={})


@dataclass(frozen=True, slots=True)
class Option:
    """The properties of an option that are needed to find its text in the sources."""

    parse: Callable[[str], object]
    is_boolean: bool
    is_secret: bool = False
    is_never_empty: bool = False

    def accepts(self, text: str) -> bool:
        try:
            self.parse(text)
        except ValueError:
            return False
        return True


@dataclass(frozen=True, slots=True)
class Given:
    """An option's text, and its `name` as the user wrote it, such as "--name" or "RAFTD_NAME". `spell` writes
    another flag's name in the same style."""

    value: str
    name: str
    spell: Callable[[str], str] = lambda flag: f"--{flag}"
    file: Path | None = None
    overrides: Given | None = None
    """The setting in the file that this flag or variable overrides, if any."""

    @property
    def where(self) -> str:
        return self.name if self.file is None else f"{self.name} in {self.file}"


def respelled(problem: str, given: Mapping[str, Given], flags: Iterable[str]) -> str:
    """Replace the `flags` in a message with the variables or keys that the user set them with.

    A flag that was not given is spelt in the style of the first flag in the message that was given. Only the
    flags themselves are matched, so the message can be worded freely.
    """
    pattern = rf"(?<![\w-])--({'|'.join(sorted(set(flags) - {'config-file'}))})(?![\w-])"
    first_given = next((given[flag] for flag in re.findall(pattern, problem) if flag in given), None)
    if first_given is None:
        return problem
    named_files: set[Path | None] = set()

    def spelling_of(flag_match: re.Match[str]) -> str:
        setting = given.get(flag_match[1])
        if setting is None:
            return first_given.spell(flag_match[1])
        is_file_named = setting.file in named_files
        named_files.add(setting.file)
        return setting.name if is_file_named else setting.where

    return re.sub(pattern, spelling_of, problem)


class Sources:
    """Reads a program's settings at startup. `given` has the text of each option by its flag, `ignored` has
    the reason for each setting without effect, and `problems` has a line for each setting that is refused."""

    def __init__(
        self,
        program: str,
        options: Mapping[str, Option],
        foreign: Foreign,
        synonyms: Mapping[str, str] | None = None,
    ) -> None:
        self._synonyms = synonyms or {}
        self._program = program
        self._options = options
        self._foreign = foreign
        self.given: dict[str, Given] = {}
        self.ignored: dict[str, str] = {}
        self.problems: list[str] = []
        self._flags = (*options, *foreign.flags)
        self._variables_looked_up: set[str] = set()

    def read(self, arguments: Sequence[str], environ: Mapping[str, str]) -> None:
        """Read all sources, unless `--help` or `--version` is given. Raises ConfigurationError for a file
        that cannot be read."""
        self._read_arguments(list(arguments))
        if self.given.keys() & {"help", "version"}:
            return
        foreign = self._foreign
        self._read_environment(environ, self._program, self._options)
        self._read_environment(environ, foreign.prefix, ["config-file", *foreign.beside_file])
        self._read_environment(environ, foreign.file_prefix, self._flags)
        config_file = self.given.get("config-file")
        if config_file is not None and config_file.value:
            self._read_file(Path(config_file.value))
        else:
            self._read_environment(environ, foreign.prefix, self._flags)
        self._drop_foreign_options()
        self._refuse_empty_secrets(environ)
        if foreign.prefix:
            for name, value in environ.items():
                is_unread = name.startswith(f"{foreign.prefix}_") and name not in self._variables_looked_up
                if is_unread and value and not is_service_link(name, value):
                    self._note_unread_variable(name, value)
        self._read_environment(environ, f"{self._program}_default", self._options.keys() - {"config-file"})

    # Flags and variables.

    def _read_arguments(self, remaining: list[str]) -> None:
        foreign = self._foreign
        while remaining:
            argument = remaining.pop(0)
            if argument == "-h":
                argument = "--help"
            # Accept a single dash too, as Go programs do.
            has_one_dash = bool(foreign.prefix) and len(argument) > 2 and argument[0] == "-"
            if not (argument.startswith("--") or has_one_dash):
                advice = foreign.subcommands.get(argument, f"see {self._program} --help")
                self.problems.append(f"unexpected argument {shortened(argument)}; {advice}")
                if argument in foreign.subcommands:
                    return  # the flags that follow are the subcommand's
                continue
            name, equals, value = argument.lstrip("-").partition("=")
            flag = foreign.renamed.get(name, name)
            if flag in ("help", "version"):
                self.given[flag] = Given("", argument)
                return
            text = value if equals else self._take_value(flag, remaining)
            if flag not in self._options and flag not in foreign:
                suggestion = self._suggestion(flag, "--")
                self.problems.append(f"unknown flag --{flag}{suggestion}; see {self._program} --help")
            elif text is None:
                self.problems.append(f"--{name} needs a value")
            else:
                self.given[flag] = Given(text, f"--{name}")  # as in etcd, the last one counts

    def _take_value(self, flag: str, remaining: list[str]) -> str | None:
        """Remove the value of a flag from the following arguments. Return None if it is missing."""
        option = self._options.get(flag)
        if option is None:
            return remaining.pop(0) if remaining and not remaining[0].startswith("-") else "true"
        if option.is_boolean:
            return remaining.pop(0) if remaining and option.accepts(remaining[0]) else "true"
        return remaining.pop(0) if remaining and not remaining[0].startswith("--") else None

    def _read_environment(self, environ: Mapping[str, str], prefix: str, flags: Iterable[str]) -> None:
        """Add these flags' values from the environment, unless they are already given."""
        if not prefix:
            return
        for flag in flags:
            name = variable(prefix, flag)
            own_flag = self._foreign.renamed.get(flag, flag)
            self._variables_looked_up.add(name)
            value = environ.get(name)
            if flag in self._foreign.from_files:
                self._variables_looked_up.add(f"{name}_FILE")
                if own_flag not in self.given and (file_value := value_in_file(f"{name}_FILE", environ)):
                    name, value = f"{name}_FILE", file_value
            # As in etcd, most empty variables count as unset.
            if own_flag not in self.given and value is not None and (value or self._is_never_empty(own_flag)):
                self.given[own_flag] = Given(value, name, lambda other: variable(prefix, other))

    def _is_never_empty(self, flag: str) -> bool:
        return flag in self._options and self._options[flag].is_never_empty

    def _refuse_empty_secrets(self, environ: Mapping[str, str]) -> None:
        """Refuse a secret's variable if it is empty. Other empty variables count as unset, but an unset
        secret would let anybody in."""
        is_waived = any(environ.get(name) for name in self._foreign.waivers)
        prefixes = [self._program] if is_waived else [self._program, self._foreign.prefix]
        self.problems += [
            f"{name} is empty; give it a value, or unset it"
            for flag, option in self._options.items()
            if option.is_secret and flag not in self.given
            for prefix in prefixes
            for name in (variable(prefix, flag), f"{variable(prefix, flag)}_FILE")
            if environ.get(name) == ""
        ]

    def _note_unread_variable(self, name: str, value: str) -> None:
        """Warn about an unused variable of the other program, or refuse the variable if it asks for a
        restriction that is not in force. The value is never shown, since it may be a secret."""
        foreign = self._foreign
        key = name.removeprefix(f"{foreign.file_prefix}_").removeprefix(f"{foreign.prefix}_")
        flag = key.lower().replace("_", "-")
        flag_without_file = flag.removesuffix("-file")
        if name == variable(foreign.prefix, flag) and (
            flag in self._flags or flag_without_file in foreign.from_files
        ):
            self.ignored[name] = OVERRULED
            return
        similar_flags = [
            match
            for spelling in (flag, flag_without_file)
            for match in difflib.get_close_matches(spelling, self._flags, n=1, cutoff=_TYPO_SIMILARITY)
        ]
        intended_flag = foreign.misnomers.get(flag, similar_flags[0] if similar_flags else "")
        hint = f" (did you mean {variable(foreign.prefix, intended_flag)}?)" if intended_flag else ""
        is_in_force = foreign.renamed.get(intended_flag, intended_flag) in self.given
        if intended_flag in foreign.restrictions and not is_in_force and value.lower() not in SWITCHED_OFF:
            self.problems.append(f"unknown variable {name}{hint}; remove or correct it")
        else:
            self.ignored[name] = f"there is no such variable{hint}"

    def _drop_foreign_options(self) -> None:
        """Remove from `given` the other program's options that we lack, and the empty values that it treats
        as unset."""
        foreign = self._foreign
        for flag, setting in list(self.given.items()):
            option = self._options.get(flag)
            source = setting.where.removeprefix("--")
            if option is None:
                del self.given[flag]
                if setting.value.lower() in SWITCHED_OFF:
                    continue
                if flag in foreign.fulfilled and re.fullmatch(foreign.fulfilled[flag], setting.value, re.I):
                    continue
                if flag in foreign.refused:
                    self.problems.append(f"{setting.where} is not available: {foreign.refused[flag]}")
                else:
                    self.ignored[source] = foreign.without_effect[flag]
            elif setting.value or option.is_never_empty or option.accepts(""):
                continue
            elif foreign.prefix and flag not in foreign.lacks:
                del self.given[flag]
                self.ignored[source] = "it is empty, so the default applies"

    # The file.

    def _read_file(self, file: Path) -> None:
        foreign = self._foreign
        keys, is_yaml = read_options(file)
        is_foreign = is_yaml and bool(foreign.prefix)
        if is_foreign:
            self._drop_overruled_flags()
        spell = foreign.key_of if is_foreign else str
        file_settings: dict[str, Given] = {}
        for name, key, value in _flattened_settings(keys, foreign.sections, ignores_case=is_foreign):
            flag = foreign.renamed.get(key, key)
            where = f"{name} in {file}"
            if (flag not in self._options and flag not in foreign) or flag == "config-file":
                self._note_unknown_key(key, where, is_foreign=is_foreign)
            elif (text := self._as_text(flag, value, is_foreign=is_foreign)) is None:
                self.problems.append(
                    f"{where} must be a string, a whole number, true, false or an array of strings"
                )
            elif text or flag not in file_settings:  # an empty value must not lift a restriction
                file_settings[flag] = Given(text, name, spell, file)
        self.given = file_settings | {
            flag: replace(given, overrides=file_settings.get(flag)) for flag, given in self.given.items()
        }

    def _drop_overruled_flags(self) -> None:
        """Drop the flags that the other program ignores when it has a configuration file."""
        foreign = self._foreign
        for flag, setting in list(self.given.items()):
            if setting.name.startswith("--") and flag != "config-file" and flag not in foreign.lacks:
                self.ignored[setting.name.removeprefix("--")] = OVERRULED
                del self.given[flag]

    def _note_unknown_key(self, key: str, where: str, *, is_foreign: bool) -> None:
        restrictions = self._foreign.restrictions
        if not is_foreign or difflib.get_close_matches(key, restrictions, cutoff=_TYPO_SIMILARITY):
            self.problems.append(f"unknown key {where}{self._suggestion(key, '')}; remove or correct it")
        else:
            self.ignored[where] = f"there is no such key{self._suggestion(key, '')}"

    def _as_text(self, flag: str, value: Any, *, is_foreign: bool) -> str | None:
        """Return a value of the file as it would be given to the flag, or None if that is impossible."""
        option = self._options.get(flag)
        if isinstance(value, Unquoted):
            value = value.text if option is not None and option.accepts(value.text) else value.value
            if isinstance(value, float) and value.is_integer():  # templates write large numbers as 8e+09
                value = int(value)
        match value:
            case bool():
                return "true" if value else "false"
            case int() if is_foreign and flag in self._foreign.in_nanoseconds:
                return f"{value}ns"
            case str() | int():
                return str(value)
            case list() if value and all(isinstance(part, str | Unquoted) for part in value):
                return ",".join(map(as_written, value))
        return "true" if option is None else None

    def _suggestion(self, name: str, dashes: str) -> str:
        similar_flags = difflib.get_close_matches(self._synonyms.get(name, name), self._options, n=1)
        return f" (did you mean {dashes}{similar_flags[0]}?)" if similar_flags else ""


def _flattened_settings(
    keys: Mapping[str, Any], sections: Mapping[str, str], *, ignores_case: bool
) -> Iterator[tuple[str, str, Any]]:
    """Yield each setting's path in the file, its name as a flag, and its value. Settings in sections come
    last, so that they override a top-level key of the same name, which etcd ignores."""
    fold_case = str.lower if ignores_case else str
    for key, value in sorted(keys.items(), key=lambda item: fold_case(item[0]) in sections):
        prefix = sections.get(fold_case(key))
        if prefix is None or not isinstance(value, dict):
            yield key, fold_case(key), value
            continue
        for inner_key, inner_value in value.items():
            if inner_value not in (None, []):
                name = as_written(inner_key)
                # Some installers write the flag's whole name, prefix included.
                yield f"{key}.{name}", prefix + fold_case(name).removeprefix(prefix), inner_value


def variable(program: str, flag: str) -> str:
    return f"{program}_{flag}".upper().replace("-", "_")


def shortened(value: str) -> str:
    too_long = len(value) > SHOWN_VALUE_CHARACTERS
    return repr(value[:SHOWN_VALUE_CHARACTERS] + "..." if too_long else value)
