"""Fixtures for fleets of several releases."""

import asyncio
import contextlib
from types import SimpleNamespace

import aiohttp
import pytest
from compat.mixed_fleet import Service
from daemon.conftest import Fleet
from local_fleet import free_port

from daemon.gateway import host


@pytest.fixture
async def site(root):
    async with contextlib.AsyncExitStack() as stack:
        fleet, session = stack.enter_context(Fleet(root)), await stack.enter_async_context(aiohttp.ClientSession())

        def start(program, *arguments, port=0):
            port = port or free_port()
            service = Service(root / f"{port}.log", *arguments, "--listen", f"127.0.0.1:{port}")
            stack.push_async_callback(asyncio.to_thread, service.stop)
            service.start(program)
            return host.Gateway(f"http://127.0.0.1:{port}", session, None), service

        yield SimpleNamespace(fleet=fleet, start=start, enter=stack.enter_async_context)
