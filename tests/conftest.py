"""What every test shares: hypothesis judges results, never the speed of a shared machine; whole daemons in one loop."""

import gc
import signal

import pytest
from daemon.single import head_of, member_of, short_path
from hypothesis import settings

settings.register_profile("patchswarm", deadline=None, print_blob=True)
settings.load_profile("patchswarm")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # So a shell starts what it runs in the background, and all that the tests start would be deaf to Ctrl-C, too.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish():
    """Keep the garbage collector from walking torch, transformers and the collected tests again and again."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def root():
    """A short folder: a socket's path has at most 107 bytes."""
    with short_path() as path:
        yield path


@pytest.fixture
async def head(root):
    """A running head."""
    async with head_of(root) as running:
        yield running


@pytest.fixture
async def member(head, root):
    """A running member of the head's cluster."""
    async with member_of(head, root) as running:
        yield running
