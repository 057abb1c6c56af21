"""A trainer waits out an outage up to its limit, and nothing else."""

from unittest import mock

import pytest
from daemon.trainer.scripted import Clock, scripted_client

from patchswarm.daemon.ipc import errors
from patchswarm.daemon.trainer.outage import PAUSE_S, RETRY_S, Outage, Patience


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    return Clock(monkeypatch)


@pytest.mark.parametrize(
    "error", [errors.NotRunningError, errors.ConnectionLostError, errors.UnavailableError, errors.PublishBusyError]
)
def test_a_transient_error_is_retried_until_exactly_the_limit(clock, error):
    patience = Patience(scripted_client(), 4 * PAUSE_S)
    assert patience.call(mock.Mock(side_effect=[*[error("down")] * 4, "answer"])) == "answer"
    with pytest.raises(error):
        patience.call(mock.Mock(side_effect=[*[error("down")] * 5, "answer"]))
    assert (clock.now_s, patience.failures) == (8 * PAUSE_S, 9)


def test_each_outage_gets_the_whole_limit():
    shared = Outage("the head", PAUSE_S)
    for _ in range(2):
        assert shared.retry(mock.Mock(side_effect=[OSError(), "answer"]), lambda _: True) == "answer"


def test_an_unknown_stream_is_final_only_once_a_restored_head_has_caught_up():
    client, ask = scripted_client(), mock.Mock(side_effect=errors.UnknownStreamError("s"))
    client.cluster_streams.side_effect = [mock.Mock(catching_up=each) for each in (True, True, False)]
    with pytest.raises(errors.UnknownStreamError):
        Patience(client, 60).call(ask)
    assert ask.call_count == 3


def test_by_default_only_a_daemon_that_has_answered_is_awaited(monkeypatch):
    monkeypatch.setenv(RETRY_S, "60")
    client, down = scripted_client(), errors.NotRunningError("down")
    client.node.side_effect = [down, None, down]
    with pytest.raises(errors.NotRunningError):
        Patience(client).call(mock.Mock(side_effect=[down, "answer"]))
    for _ in range(2):
        assert Patience(client).call(mock.Mock(side_effect=[down, "answer"])) == "answer"


def test_a_read_outlives_its_lease_but_awaits_a_version_only_after_a_restart():
    patience, late = Patience(scripted_client(), 60), errors.VersionNotReadyError("late")
    restarts = errors.LeaseGoneError("gone"), late, errors.UnknownLeaseError("unknown")
    assert patience.read(mock.Mock(side_effect=[*restarts, "answer"])) == "answer"
    with pytest.raises(errors.VersionNotReadyError):
        patience.read(mock.Mock(side_effect=[late, "answer"]))


def test_a_barrier_keeps_its_version_and_its_whole_timeout_through_an_outage():
    client, timeout = scripted_client(), errors.BarrierTimeoutError("late", version=7)
    client.cluster_streams.side_effect = [mock.Mock(catching_up=each) for each in (True, False)]
    client.wait_fleet.side_effect = [timeout, errors.ConnectionLostError("cut"), timeout, timeout]
    with pytest.raises(errors.BarrierTimeoutError):
        Patience(client, 60).wait_fleet("s", None, "all", "serving", 5)
    polls = [(each.args[1], each.kwargs["timeout_s"]) for each in client.wait_fleet.call_args_list]
    assert (polls, client.cluster_streams.call_count) == ([(None, 2), (7, 2), (7, 2), (7, 1)], 2)
