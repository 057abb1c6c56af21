"""LocalError catches the errors of the calling process too, and they keep their exit codes and HTTP types."""

import asyncio
import pickle

import numpy as np
import pytest
from support.daemons.local_api import TOKEN

import patchswarm
from patchswarm import BadInputError, Client, InvalidRequestError, LocalError
from patchswarm.daemon.errors import DaemonError, Exit
from patchswarm.daemon.node.api.problems import as_local


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("BadInputError", Exit.BAD_INPUT),
        ("LayoutChangedError", Exit.BAD_INPUT),
        ("StagingError", Exit.HOME),
        ("ShardedPublishError", Exit.TIMEOUT),
        ("RolloutError", Exit.REFUSED),
    ],
)
def test_an_error_of_the_calling_process_keeps_its_code_and_survives_the_way_to_another_rank(name, code):
    error = pickle.loads(pickle.dumps(getattr(patchswarm, name)("cause", remedy="cure")))
    assert isinstance(error, LocalError)
    assert isinstance(error, DaemonError)
    assert (error.exit, error.detail, str(error)) == (code, "cause", "cause; cure")


def test_bad_input_inside_the_daemon_reaches_the_caller_as_an_invalid_request():
    problem = as_local(BadInputError("cause")).problem
    assert (problem.slug, problem.status) == ("invalid-request", 400)
    error = LocalError.of(problem)
    assert (type(error), str(error)) == (InvalidRequestError, "cause")


def test_a_wrong_home_is_named_as_the_reason_why_no_daemon_answers(tmp_path, monkeypatch):
    monkeypatch.delenv("PATCHSWARM_SOCKET", raising=False)
    for home, is_missing in (tmp_path / "typo", True), (tmp_path, False):
        monkeypatch.setenv("PATCHSWARM_HOME", str(home))
        with pytest.raises(patchswarm.NotRunningError, match="no daemon answers here") as raised:
            Client().node()
        assert (f"the folder {home} does not exist" in str(raised.value)) == is_missing


def test_a_token_may_end_with_a_newline_and_a_malformed_one_is_refused(api):
    url = "http://{}:{}".format(*api.api.tcp)
    assert Client(url, token=TOKEN + "\n").ready()
    for token in ("two\nlines", "€"):
        with pytest.raises(BadInputError, match="token"):
            Client(url, token=token)


async def test_a_name_that_safetensors_cannot_hold_is_refused(head):
    publisher = patchswarm.Publisher("qwen", client=Client(head.config.local.socket))
    for name in (3, "__metadata__"):
        tensors = {name: np.zeros(4, np.float32)}
        for source in (tensors, iter(tensors.items())):
            with pytest.raises(patchswarm.BadTensorError, match=str(name)):
                await asyncio.to_thread(publisher.publish, source)
    assert publisher.last is None
