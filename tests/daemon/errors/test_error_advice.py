"""An error reaches the user with its cause, followed by the advice of its class or of the place that raised it."""

import errno
import os

import pytest

from patchswarm.daemon.errors import reason
from patchswarm.daemon.gateway.errors import RouteBlockedError
from patchswarm.daemon.ipc.errors import PROBLEMS, LocalError, UnknownVersionError
from patchswarm.daemon.node.api import problems
from patchswarm.storage import errors as storage
from patchswarm.storage.checkpoint.completeness import IncompleteCheckpointError

STORAGE_ERRORS = [
    kind for kind in vars(storage).values() if isinstance(kind, type) and issubclass(kind, storage.StorageError)
]


@pytest.mark.parametrize("slug", PROBLEMS)
def test_every_kind_of_problem_adds_advice_to_its_cause(slug):
    error = PROBLEMS[slug]("the cause")
    assert error.remedy
    assert str(error) == f"the cause; {error.remedy}"
    assert (error.problem.detail, error.problem.remedy) == ("the cause", error.remedy)


def test_advice_given_with_the_error_replaces_that_of_its_class():
    assert str(UnknownVersionError("gone", remedy="wait")) == "gone; wait"
    assert str(UnknownVersionError("gone: wait", remedy="")) == "gone: wait"


@pytest.mark.parametrize("slug", PROBLEMS)
def test_the_client_raises_what_the_daemon_said(slug):
    for remedy in (None, "do this", ""):
        error = PROBLEMS[slug]("it went wrong", remedy=remedy)
        again = LocalError.of(error.problem)
        assert type(again) is PROBLEMS[slug]
        assert (str(again), again.remedy) == (str(error), error.remedy)


@pytest.mark.parametrize(
    ("number", "term"),
    [
        (errno.EACCES, "permission"),
        (errno.ENOSPC, "disk space"),
        (errno.ENOENT, "path"),
        (errno.EROFS, "mount"),
        (errno.EADDRINUSE, "port"),
        (errno.EMFILE, "LimitNOFILE"),
        (errno.EXDEV, "log"),
        (0, "log"),
    ],
)
def test_a_system_error_is_followed_by_advice_that_fits_it(number, term):
    cause, _, advice = reason(OSError(number, os.strerror(number))).partition("; ")
    assert cause == os.strerror(number)
    assert term in advice


@pytest.mark.parametrize("kind", STORAGE_ERRORS)
def test_a_storage_error_reaches_the_caller_as_a_known_problem_with_its_cause(kind):
    error = problems.as_local(kind("/slots/v7"))
    assert type(error) is not LocalError
    assert LocalError.of(error.problem).problem.detail == "/slots/v7"


@pytest.mark.parametrize(
    ("kind", "flag"), [(IncompleteCheckpointError, "--allow-incomplete"), (storage.BaseDiffersError, "--base")]
)
def test_a_storage_error_that_a_flag_decides_names_the_flag(kind, flag):
    assert flag in problems.as_local(kind("/m")).remedy


def test_a_bug_names_the_action_and_the_exception_and_points_to_the_log():
    error = problems.told_of(KeyError("x"), "publishing /m", "publish failed")
    assert "publishing /m" in error.problem.detail
    assert "KeyError" in error.problem.detail
    assert "log" in error.remedy


def test_the_gateway_puts_the_advice_into_its_message():
    assert RouteBlockedError.remedy
    assert RouteBlockedError("/load").body["error"]["message"] == f"/load; {RouteBlockedError.remedy}"
