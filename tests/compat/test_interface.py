"""A program written against a released commit keeps working: the interface may only grow."""

import importlib.util
import inspect
import json
import pkgutil
from operator import attrgetter
from pathlib import Path

import pytest
from compat import interface

import patchswarm

RELEASES = {path.stem: json.loads(path.read_text()) for path in Path(__file__).with_name("interfaces").glob("*.json")}

# Old import paths may warn; they must still work.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def accepts_the_same_calls(old, new):
    old, new = old.split(), new.split()
    old_positions, new_positions = ([word.rstrip("=") for word in words if word[0] not in ":*"] for words in (old, new))
    old_required, new_required = ({word.lstrip(":") for word in words if word[-1] not in "=*"} for words in (old, new))
    return (
        new_positions[: len(old_positions)] == old_positions
        and {word.strip(":=") for word in old} <= {word.strip(":=") for word in new}
        and new_required <= old_required
    )


def released(section):
    """Return a section's entries in all releases, as (commit, name, value)."""
    entries = [(commit, *entry) for commit, each in RELEASES.items() for entry in each.get(section, {}).items()]
    assert entries, section
    return sorted(entries)


def missing(section, current):
    gone = [(commit, name) for commit, name, _ in released(section) if name not in current]
    return gone + [
        (commit, name, each)
        for commit, name, members in released(section)
        for each in members
        if each not in current.get(name, ())
    ]


@pytest.mark.parametrize(
    ("old", "new", "compatible"),
    [
        ("a b=", "a b= c= :d=", True),
        ("a :b", "a= b", True),
        ("a b", "b a", False),
        ("a b=", "a b", False),
        ("a", "a :b", False),
        ("a b", "a :b", False),
        ("a :b=", "a", False),
        ("a **", "a", False),
    ],
)
def test_the_signature_check_tells_additions_from_breaks(old, new, compatible):
    assert accepts_the_same_calls(old, new) is compatible


def breaks(path, names):
    try:
        if path.endswith(interface.NEED_AN_ENGINE) and importlib.util.find_spec(path):
            return
        module = importlib.import_module(path)
        if path.endswith((".trl_async", ".trl_grpo")) and not importlib.util.find_spec("trl"):
            return
    except ImportError as error:
        yield f"{path} does not import: {error}"
        return
    for name, old in names.items():
        try:
            new = interface.signature(attrgetter(name)(module))
        except AttributeError:
            owner, _, member = name.rpartition(".")
            kind = getattr(module, owner, None)
            if old is not None or not inspect.isclass(kind) or member not in interface.members(kind):
                yield f"{path}.{name} is gone"
            continue
        if old is not None and (new is None or not accepts_the_same_calls(old, new)):
            yield f"{path}.{name}({old}) became ({new})"


def test_a_lost_module_name_or_parameter_is_reported():
    assert not list(breaks("json", {"loads": "s"}))
    assert len(list(breaks("json", {"no_such_name": None, "loads": "text"}))) == 2
    assert len(list(breaks("patchswarm.no_such_module", {}))) == 1


def test_a_lost_method_or_instance_attribute_is_reported(monkeypatch):
    names = RELEASES["636e4a4"]["python"]["patchswarm"]
    monkeypatch.delattr(patchswarm.Client, "pin")
    monkeypatch.setattr(patchswarm.Client, "unpin", lambda self, stream: None)
    gone, changed, attribute = breaks("patchswarm", names | {"Publisher.first": names["Publisher.last"]})
    assert (gone, attribute) == ("patchswarm.Client.pin is gone", "patchswarm.Publisher.first is gone")
    assert changed.startswith("patchswarm.Client.unpin(")


def test_no_private_module_is_frozen_since_the_docs_say_what_is_public():
    for commit in RELEASES.keys() - {"b788435", "907d539"}:
        assert not [path for path in RELEASES[commit]["python"] if "._" in path]
        assert not RELEASES[commit].keys() & set(interface.BY_CLASS_NAME)


@pytest.mark.parametrize("commit", sorted(RELEASES))
def test_released_names_import_and_accept_the_same_calls(commit):
    broken = [each for path, names in RELEASES[commit]["python"].items() for each in breaks(path, names)]
    assert not broken, "\n".join(broken)


def test_released_commands_keep_their_flags_and_require_no_new_ones():
    current = interface.commands()
    for _, command, flags in released("commands"):
        assert {flag.rstrip("!") for flag in flags} <= {flag.rstrip("!") for flag in current[command]}, command
        assert {flag for flag in current[command] if flag.endswith("!")} <= set(flags), command


def test_released_entry_points_remain_and_lead_to_the_same_functions():
    current = interface.entry_points()
    for _, group, targets in released("entry points"):
        for name, target in targets.items():
            assert pkgutil.resolve_name(target) is pkgutil.resolve_name(current[group][name])


DESCRIPTIONS = {
    "config keys": interface.config_keys,
    "variables, headers and exit codes": lambda: {"names": interface.spelled_names()},
    "choices and variables of options": lambda: {"option values": interface.option_values()},
    "probe": lambda: {"module commands": interface.module_commands({row[1] for row in released("module commands")})},
    "error classes": lambda: {"error classes": interface.error_classes()},
    "daemon": interface.http_api,
    "gateway": interface.gateway_api,
    "router": interface.router_api,
}


@pytest.mark.parametrize("part", DESCRIPTIONS)
def test_released_keys_routes_fields_and_metrics_remain_and_a_loss_is_reported(part):
    for section, current in DESCRIPTIONS[part]().items():
        assert missing(section, current) == []
        commit, name, (lost, *_) = next(row for row in released(section) if row[2])
        assert (commit, name, lost) in missing(section, current | {name: [x for x in current[name] if x != lost]})
        assert (commit, name) in missing(section, {key: value for key, value in current.items() if key != name})
