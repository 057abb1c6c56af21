"""Fixtures for fleets of several releases."""

import asyncio
import contextlib
from types import SimpleNamespace

import aiohttp
import pytest
from compat.mixed_fleet import Service
from daemon.conftest import empty_fleet
from local_fleet import free_port

from daemon.gateway import host


@pytest.fixture
def fleet(request, root):
    with empty_fleet(request, root) as made:
        yield made


@pytest.fixture
async def site(fleet, root):
    async with contextlib.AsyncExitStack() as stack:
        session = await stack.enter_async_context(aiohttp.ClientSession())

        def start(program, *arguments, port=0):
            port = port or free_port()
            service = Service(root / f"{port}.log", *arguments, "--listen", f"127.0.0.1:{port}")
            stack.push_async_callback(asyncio.to_thread, service.stop)
            service.start(program)
            return host.Gateway(f"http://127.0.0.1:{port}", session, None), service

        yield SimpleNamespace(fleet=fleet, start=start, enter=stack.enter_async_context)
