"""Decides which cluster a command or a client uses, and with which settings.

The sources are, most explicit first: flags, --config-file, --dir, environment variables, the file in
CLIENTCTL_CONFIG_FILE, and the machine's file. `choose_settings` is the whole rule. This module avoids slow
imports.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from clientctl.arguments.endpoints import host_of, scheme_of
from clientctl.arguments.flags_and_toml import FLAGS, installed_settings, name_and_password, variable_of
lazy from raftd.shared.settings.loopback import is_loopback

type Values = Mapping[str, Any]
"""Parsed settings, by their names in `FLAGS`."""

_CERTIFICATES: Final = frozenset({"cacert", "cert", "key"})
_OF_ONE_CLUSTER: Final = _CERTIFICATES | {
    *("endpoints", "discovery_srv", "user", "insecure_transport", "insecure_skip_tls_verify")
}


class Sources(NamedTuple):
    """What each source contains. The last two fields are functions that read a file. They are called only if
    the file matters, so that a broken file does not stop a command that is meant for another cluster."""

    flags: Values
    config_file: Values
    directory: Values
    variables: Values
    read_variable_file: Callable[[], Values]
    read_machine_file: Callable[[], Values]


def choose_settings(sources: Sources) -> dict[str, Any]:
    """Combine the sources. The result lacks `endpoints` only if every source does.

    Each setting comes from the most explicit source that has it, with two exceptions. A --config-file or
    --dir with endpoints describes its cluster in full, so the environment adds only general settings, such
    as timeouts. And if another source has endpoints, the machine's file is about another cluster.

    In both cases, if the endpoints need TLS and no certificates are set, the certificates of the environment
    or of the machine's file are used after all.
    """
    explicit_files = merged(sources.directory, sources.config_file)
    variables = sources.variables
    # Keep the environment's user even if a flag overrides it: it tells whose password is in the environment.
    usable_variables = {name for name in variables if name not in sources.flags or name == "user"}
    if "endpoints" in explicit_files:
        # Keep a password that is in the environment without endpoints or a user. That is how a script
        # supplies the password of a user that it names elsewhere.
        has_other_owner = "endpoints" in variables or "user" in variables
        usable_variables -= _OF_ONE_CLUSTER | ({"password"} if has_other_owner else set())
    values = merged(merged(_only(usable_variables, variables), explicit_files), sources.flags)
    if "endpoints" not in explicit_files:
        values = merged(sources.read_variable_file(), values)
    if "endpoints" not in values:
        return merged(sources.read_machine_file(), values)
    if _lacks_certificates(values):
        return values | next(filter(None, _fallback_certificates(sources)), {})
    return values


def _only(names: Iterable[str], values: Values) -> dict[str, Any]:
    return {name: values[name] for name in sorted(names) if name in values}


def _lacks_certificates(values: Values) -> bool:
    """True if nothing sets up TLS, and an endpoint may not be dialled in plaintext."""
    if not _CERTIFICATES.isdisjoint(values) or not values.get("insecure_transport", True):
        return False
    return any(
        scheme_of(endpoint) == "https"
        or not (scheme_of(endpoint) or values.get("plaintext_networks") or is_loopback(host_of(endpoint)))
        for endpoint in values["endpoints"]
    )


def _fallback_certificates(sources: Sources) -> Iterator[dict[str, Any]]:
    """Yield the certificates of the environment, unless it names a cluster too, and then the machine's."""
    if "endpoints" not in sources.variables:
        yield _only(_CERTIFICATES, sources.variables)
        if "endpoints" not in (variable_file := sources.read_variable_file()):
            yield _only(_CERTIFICATES, variable_file)
    yield _only(_CERTIFICATES, sources.read_machine_file())


def merged(lower: Values, higher: Values) -> dict[str, Any]:
    """Merge two sources; `higher` takes precedence. A password is dropped if the other source has a user to
    whom it does not belong."""
    values = {**lower, **higher}
    if values.get("user") and values.get("password") and ("user" in higher) != ("password" in higher):
        owner = lower.get("user", "") if "password" in lower else ""
        if not _belongs_to(values["user"], values["password"], owner):
            del values["password"]
    return values


def _belongs_to(user: str, password: str, owner: str) -> bool:
    """True if `password` may be used for `user`. `owner` is the user that the password's own source names, if
    any."""
    if owner:
        return name_and_password(owner, password)[0] == name_and_password(user, password)[0]
    # To etcdctl, its variables and its flags are one source.
    is_one_source = user == os.environ.get("ETCDCTL_USER") or password == os.environ.get("ETCDCTL_PASSWORD")
    return is_one_source or not user.partition(":")[2]


class _Variables(Mapping[str, Any]):
    """The settings in the environment. A value is parsed when it is used, which may raise ValueError."""

    def __init__(self, names: Iterable[str]) -> None:
        self._variables = {name: variable for name in names if (variable := variable_of(name))}

    def __getitem__(self, name: str) -> Any:
        variable = self._variables[name]
        try:
            return FLAGS[name].parse(os.environ[variable])
        except ValueError as error:
            raise ValueError(f"{variable}: {error}") from None

    def __contains__(self, name: object) -> bool:
        return name in self._variables

    def __iter__(self) -> Iterator[str]:
        return iter(self._variables)

    def __len__(self) -> int:
        return len(self._variables)


def find_sources(given: Values, names: Iterable[str], directory: Values = frozendict()) -> Sources:
    """Return the sources of this process. `given` holds the parsed flags or arguments, and `directory` the
    settings that --dir stands for. Only the variables of the flags in `names` are read."""
    return Sources(
        flags={name: value for name, value in given.items() if name != "config_file"},
        config_file=given.get("config_file", {}),
        directory=directory,
        variables=_Variables(name for name in names if name != "config_file"),
        read_variable_file=lambda: _Variables(["config_file"]).get("config_file", {}),
        read_machine_file=installed_settings,
    )
