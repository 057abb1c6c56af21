"""A client can tell a voided lease from one that has run out."""

import pytest

from patchswarm.daemon.ipc.errors import LeaseGoneError, LocalError
from patchswarm.daemon.node.api.problems import as_local
from patchswarm.storage import errors as storage


@pytest.mark.parametrize(
    ("error", "voided"),
    [
        (storage.LeaseVoidedError("any text"), True),
        (storage.LeaseGoneError("nothing was voided"), False),
        (LeaseGoneError("lease a on version 1 was voided: take a new one and load again"), True),  # from 0.3.0
        (LeaseGoneError("lease a on version 1 expired: take a new one and load again"), False),
    ],
)
def test_the_text_decides_only_if_the_daemon_says_no_more(error, voided):
    received = LocalError.of(as_local(error).problem)
    assert (type(received), received.voided) == (LeaseGoneError, voided)
