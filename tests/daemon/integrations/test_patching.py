"""A wrapped part of a framework that is missing or bypassed fails at the start."""

import functools
import types

import pytest

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations.patching import require, require_reached, wrap


class Trainer:
    def _end(self):
        return "end"


def test_every_missing_name_is_listed_with_the_tested_release():
    with pytest.raises(BadInputError, match=r"SkyRL has no Trainer\._begin, rollouts\.run, Trainer\.step") as raised:
        require("skyrl", (Trainer, "_end _begin"), (types.ModuleType("rollouts"), "run"), (Trainer(), "step"))
    assert raised.value.remedy.startswith("use SkyRL 0.")


def test_a_wrapper_gets_the_inherited_method_and_leaves_the_base_class_alone():
    used = type("Used", (Trainer,), {})
    wrap("verl", used, "_end", lambda end: lambda self: f"flush, {end(self)}")
    assert (used()._end(), Trainer()._end()) == ("flush, end", "end")
    with pytest.raises(BadInputError, match=r"verl has no Used\._begin"):
        wrap("verl", used, "_begin", lambda begin: begin)
    assert not hasattr(used, "_begin")


def test_an_override_of_the_framework_is_refused_unless_it_calls_the_wrapped_method():
    class Calling(Trainer):
        @functools.cache  # noqa: B019
        def _end(self):
            return [Trainer._end(self) for _ in range(2)]

    class Bypassing(Trainer):
        __module__ = "verl.trainer"

        def _end(self):
            return "another end"

    class Below(Bypassing):
        def _end(self):
            return super()._end()

    for used in (Trainer, Calling, type("Plain", (Calling,), {})):
        require_reached("verl", used, Trainer, "_end")
    for used in (Bypassing, Below):
        with pytest.raises(BadInputError, match=r"Bypassing\._end overrides Trainer\._end"):
            require_reached("verl", used, Trainer, "_end")


def test_a_users_override_that_may_bypass_the_method_gets_one_warning(caplog):
    def finish(trainer):
        return Trainer._end(trainer)

    class Delegating(Trainer):
        __module__ = "verl_recipes"

        def _end(self):
            return finish(self)

    for _ in range(2):
        require_reached("verl", Delegating, Trainer, "_end")
    assert caplog.messages == [
        "Delegating._end overrides Trainer._end, which patchswarm needs: make sure that it calls super()._end"
    ]
