"""A program written against the released commit keeps working: the interface may only grow."""

import importlib
import json
from operator import attrgetter
from pathlib import Path

import pytest
from compat import interface

RELEASED = json.loads(Path(__file__).with_name("interface.json").read_text())


def accepts_the_same_calls(old, new):
    old, new = old.split(), new.split()
    old_positions, new_positions = ([word.rstrip("=") for word in words if word[0] not in ":*"] for words in (old, new))
    old_required, new_required = ({word.lstrip(":") for word in words if word[-1] not in "=*"} for words in (old, new))
    return (
        new_positions[: len(old_positions)] == old_positions
        and {word.strip(":=") for word in old} <= {word.strip(":=") for word in new}
        and new_required <= old_required
    )


def missing(released, current):
    gone = [name for name in released if name not in current]
    return gone + [(name, each) for name in released for each in released[name] if each not in current.get(name, ())]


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


@pytest.mark.parametrize("path", RELEASED["python"])
def test_released_names_import_and_accept_the_same_calls(path):
    module, broken = importlib.import_module(path), []
    for name, old in RELEASED["python"][path].items():
        try:
            new = interface.signature(attrgetter(name)(module))
        except AttributeError:
            broken.append(f"{name} is gone")
            continue
        if old is not None and (new is None or not accepts_the_same_calls(old, new)):
            broken.append(f"{name}({old}) became ({new})")
    assert not broken, broken


def test_released_commands_keep_their_flags_and_require_no_new_ones():
    current = interface.commands()
    for command, flags in RELEASED["commands"].items():
        assert {flag.rstrip("!") for flag in flags} <= {flag.rstrip("!") for flag in current[command]}, command
        assert {flag for flag in current[command] if flag.endswith("!")} <= set(flags), command


def test_released_config_keys_remain():
    assert missing(RELEASED["config"], interface.config_keys()) == []


def test_released_routes_fields_and_metrics_remain():
    for section, current in interface.http_api().items():
        assert RELEASED[section]
        assert missing(RELEASED[section], current) == []
