"""Configure and run a gateway, in its own process or inside the daemon."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import structlog

from ..config.schema import Gateway, Log
from ..config.units import format_address
from ..errors import ConfigError, reason
from ..runtime import allocator
from ..runtime.descriptors import raise_open_file_limit
from ..runtime.signals import serve_until_stopped
from ..runtime.threads import first
from ..telemetry import logs
from .access import Access
from .server import GatewayConfig, listen_address, serve_gateway, with_format
from .version_policy import Staleness

_log = structlog.get_logger(__name__)

_FEW_FILES = 8192


def configured(section: Gateway, socket: Path | str) -> GatewayConfig:
    """Build the settings from the [gateway] section. Raises ConfigError."""
    if not section.listen:
        raise ConfigError("the gateway needs an address: give --listen, or gateway.listen in config.toml")
    keeps_prefixes = section.prefix_cache == "session"
    if keeps_prefixes and section.engine == "openai":
        raise ConfigError("--prefix-cache session needs vllm or sglang: use --prefix-cache strict")
    has_idle_age = not keeps_prefixes and section.prefix_cache_age != Gateway().prefix_cache_age
    grouped = bool(section.group) or section.engine == "none"
    try:
        token = section.group_token_file.read_text().strip() if grouped else ""
    except OSError as error:
        raise ConfigError(f"{section.group_token_file}: cannot read the group's token: {reason(error)}") from None
    return GatewayConfig(
        engine=section.engine,
        engine_url=section.engine_url,
        listen=listen_address(section.listen),
        socket=socket,
        stream=section.stream,
        format=section.format.lower(),
        adapters=dict(section.adapters),
        adapter_patterns=section.adapter_patterns,
        quiesce=section.commit_mode == "quiesce",
        staleness=Staleness(section.max_lag_versions, section.max_lag_s),
        patience_s=section.patience_s,
        drain_s=section.drain_s,
        grace_s=section.grace_s,
        restart_percent=section.restart_percent,
        load_timeout_s=section.load_timeout_s,
        stall_timeout_s=section.stall_timeout_s,
        read_timeout_s=section.read_timeout_s,
        body_limit_bytes=section.body_limit,
        reload_path=section.reload_path,
        group=section.group,
        token=token,
        update=section.update,
        hold=None if section.hold == "none" else section.hold,
        delta_check=section.delta_check,
        full_delta_check=section.full_delta_check,
        verify_period_s=section.verify_period_s,
        access=Access.of(section),
        wait_on_update_calls=section.update_calls == "wait",
        pause_timeout_s=section.pause_timeout_s,
        prefix_cache_age=section.prefix_cache_age if keeps_prefixes else 0,
        warnings=("--prefix-cache-age has no effect without --prefix-cache session",) if has_idle_age else (),
        engine_keys=_engine_keys(section.engine_key_file),
    )


def _engine_keys(file: str) -> tuple[str, ...]:
    """Read whitespace-separated keys from a file or the environment. Errors never quote a key."""
    source = file or "PATCHSWARM_ENGINE_KEY"
    try:
        text = Path(file).expanduser().read_text("utf-8-sig", "replace") if file else os.environ.get(source, "")
    except OSError as error:
        raise ConfigError(f"{source}: cannot read the engine key: {reason(error)}") from None
    keys = tuple(text.split())
    if (file and not keys) or not all(key.isascii() and key.isprintable() for key in keys):
        raise ConfigError(f"{source}: the engine key is empty or not printable ASCII", remedy="write one key per line")
    return keys


async def keep_gateway(config: GatewayConfig, stop: asyncio.Event | None = None, *, gives_up: bool = False) -> None:
    """Serve until cancelled, or until `stop` is set and the running requests have had their grace period.

    With `gives_up`, a wrong format raises BadInputError. That must not end a daemon that the gateway runs in.
    """
    if (limit := raise_open_file_limit()) < _FEW_FILES:
        _log.warning("raise the hard limit on open files: each request needs two", limit=limit)
    stop = stop or asyncio.Event()
    if config.format:
        config.check()
        chosen = await first(with_format(config, gives_up=gives_up), stop.wait())
        if not isinstance(chosen, GatewayConfig):
            return
        config = chosen
    async with serve_gateway(config) as running:
        _log.info("gateway ready", listen=format_address(*running.address), engine=config.engine)
        await stop.wait()
        await running.stop()


def run(section: Gateway, socket: Path | str, log: Log, log_format: logs.LogFormat | None = None) -> None:
    """Serve until SIGTERM or SIGINT, then for the grace period or until a second signal.

    `log_format` overrides `log.format`.
    """
    import uvloop

    config = configured(section, socket)
    config.check()
    logs.configure(log.level, log_format or log.format)
    allocator.keep_loaded()  # looking through it again and again would stop tokens for tens of milliseconds
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve_until_stopped(lambda stop: keep_gateway(config, stop, gives_up=True)))
