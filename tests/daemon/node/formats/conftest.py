import pytest
from daemon.node.formats.runs import Run


@pytest.fixture
async def run(root):
    async with Run(root) as running:
        yield running
