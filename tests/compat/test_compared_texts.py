"""Texts that processes of different releases send to each other and compare, so that they cannot be reworded."""

from patchswarm.daemon.engines.plugin_protocol import UNPREPARED


def test_a_gateway_of_0_5_0_recognizes_a_plugin_that_has_not_prepared():
    assert UNPREPARED == "the workers have not prepared for relative deltas yet, which takes a version's files"
