"""Every combination of the sources of settings, against the invariants of docs/reference/settings.md."""

from itertools import product

import pytest

from clientctl.arguments.precedence import Sources, choose_settings, merged

ORDER = ("flags", "config_file", "directory", "variables", "variable_file", "machine_file")
TYPED_FILES = ("config_file", "directory")
CONTENTS = (
    *((), ("timeout",), ("cacert", "cert"), ("user",)),
    *(("endpoints",), ("endpoints", "cacert", "cert"), ("endpoints", "user", "timeout")),
)
OF_DIRECTORY = ((), ("endpoints", "cacert", "cert", "timeout"))


def combinations(scheme):
    """Yield the contents of all sources. Each value is its source's name, so a result shows its origin."""
    for chosen in product(*(OF_DIRECTORY if source == "directory" else CONTENTS for source in ORDER)):
        yield {
            source: {name: (f"{scheme}{source}:1",) if name == "endpoints" else source for name in names}
            for source, names in zip(ORDER, chosen, strict=True)
        }


def decide(rule, contents):
    *parsed, variable_file, machine_file = contents.values()
    return rule(Sources(*parsed, lambda: variable_file, lambda: machine_file))


def having(name, contents):
    return [source for source in ORDER if name in contents[source]]


def violations(rule, contents, needs_certificates):
    result, naming = decide(rule, contents), having("endpoints", contents)
    if result.get("endpoints") != (contents[naming[0]]["endpoints"] if naming else None):
        yield "the most explicit source that names a cluster wins"
    for source in set(ORDER) - set(naming):
        without = decide(rule, contents | {source: {}})
        changed = {name for name in {*result, *without} if result.get(name) != without.get(name)}
        if changed - {*contents[source]}:
            yield "a source that names no cluster changes only its own settings"
    for name in ("cert", "user", "timeout"):
        first = next(iter(having(name, contents)), None)
        is_explicit = first and (not naming or ORDER.index(first) <= ORDER.index(naming[0]))
        if is_explicit and result.get(name) != first:
            yield "a source at least as explicit as the cluster's is obeyed"
    if any(source in naming for source in TYPED_FILES):
        if result.get("user") in ORDER[3:] or (result.get("cert") in naming and result["cert"] in ORDER[3:5]):
            yield "a file that names its cluster gets no credentials of another"
    elif "endpoints" in contents["flags"]:
        for name in ("cert", "user"):
            if having(name, contents)[:1] == ["variables"] and result.get(name) != "variables":
                yield "variables apply beside --endpoints, as in etcdctl"
    if naming and naming[0] != "machine_file":
        if result.get("user") == "machine_file":
            yield "the machine's password goes to no other cluster"
        if result.get("cert") == "machine_file" and not needs_certificates:
            yield "a plaintext endpoint stays in plaintext"
        if needs_certificates and "cert" in contents["machine_file"] and "cert" not in result:
            yield "the machine's certificates are found in any shell"


@pytest.mark.parametrize("scheme", ["https://", "http://"])
def test_every_combination_of_sources_keeps_the_invariants(scheme):
    for contents in combinations(scheme):
        assert not list(violations(choose_settings, contents, scheme == "https://")), contents


def variables_over_one_file(sources):
    values = merged(merged(sources.directory, sources.variables), sources.flags)
    file = sources.config_file or sources.read_variable_file()
    return merged(file or ({} if "endpoints" in values else sources.read_machine_file()), values)


def any_typed_file_hides_the_variables(sources):
    if not (typed_files := merged(sources.directory, sources.config_file)):
        return variables_over_one_file(sources)
    general = {name: value for name, value in sources.variables.items() if name == "timeout"}
    return merged(merged(general, typed_files), sources.flags)


@pytest.mark.parametrize("rule", [variables_over_one_file, any_typed_file_hides_the_variables])
def test_the_invariants_catch_the_rules_of_0_4_0_and_0_5_0(rule):
    wrong_cluster = "the most explicit source that names a cluster wins"
    assert any(wrong_cluster in violations(rule, contents, False) for contents in combinations("http://"))


@pytest.mark.parametrize(
    ("flags", "borrows"),
    [
        ({"endpoints": ("10.0.1.11:2379",)}, True),
        ({"endpoints": ("https://localhost:2379",)}, True),
        ({"endpoints": ("127.0.0.1:2379",)}, False),
        ({"endpoints": ("10.0.1.11:2379",), "plaintext_networks": "private"}, False),
        ({"endpoints": ("https://public.example:2379",), "insecure_transport": False}, False),
        ({"endpoints": ("https://10.0.1.11:2379",), "cacert": "own"}, False),
    ],
)
def test_the_machines_file_is_read_only_for_endpoints_that_lack_certificates(flags, borrows):
    def read_machine_file():
        assert borrows
        return {"endpoints": ("https://own:1",), "cert": "machine", "user": "ann:secret"}

    result = choose_settings(Sources(flags, {}, {}, {}, dict, read_machine_file))
    assert result == flags | ({"cert": "machine"} if borrows else {})
