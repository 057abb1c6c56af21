"""What a worker logs when it cannot carry out a command."""

from unittest.mock import Mock

import msgspec
import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.rig import drifting, two_ranks
from daemon.engines.sharded_model import checkpoint

from patchswarm.daemon.engines import worker
from patchswarm.daemon.engines.plugin_protocol import Reload
from patchswarm.daemon.ipc import errors


@pytest.mark.parametrize(
    "kind", [errors.UnavailableError, errors.UnknownVersionError, errors.VersionNotReadyError, errors.NotRunningError]
)
async def test_a_delta_that_the_daemon_cannot_give_is_a_reason_and_no_failure(rig, monkeypatch, caplog, kind):
    versions = drifting(checkpoint, 2)
    await rig.start(two_ranks(versions), versions)
    monkeypatch.setattr(worker, "_fetch", Mock(side_effect=kind("the step is not here")))
    plan = await rig.loader.plan(rig.files(1), 0)
    assert (plan.method, plan.reason) == ("full", "the delta is not available: rank 0: the step is not here")
    assert caplog.records == []


async def test_a_delta_of_another_dtype_is_a_reason_and_no_failure(rig, caplog):
    versions = drifting(checkpoint, 2)
    await rig.start(two_ranks(versions), versions)
    rig.versions = [each | {"q": each["q"].half()} for each in versions]
    assert await rig.stage(relative=False) is None
    assert "where the model has" in rig.files_reason
    assert caplog.records == []


async def test_only_an_unexpected_error_is_logged_with_its_traceback(rig, caplog):
    versions = drifting(checkpoint, 2)
    await rig.start(two_ranks(versions), versions)
    rank = rig.workers[0]
    assert "does not know this command" in rank.handle('{"type": "FromANewerGateway"}').error
    assert caplog.records == []
    rank.reload = lambda *_: 1 / 0
    assert "ZeroDivisionError" in rank.handle(msgspec.json.encode(Reload(rig.files(1).path)).decode()).error
    assert caplog.messages == ["patchswarm: Reload failed"]
    assert caplog.records[0].exc_info[0] is ZeroDivisionError


async def test_a_forbidden_update_has_its_kind_and_its_text(rig):
    versions = drifting(checkpoint, 2)
    await rig.start(two_ranks(versions), versions)
    rig.workers[1].forbidden = "it is wrapped"
    reply = rig.workers[1].handle(msgspec.json.encode(Reload(rig.files(1).path)).decode())
    assert reply.error == "the engine cannot be updated as it was started: it is wrapped"
    assert reply.error_kind == "updates_forbidden"
