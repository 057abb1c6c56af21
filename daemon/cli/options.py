"""Options and parameter types shared by the commands."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from ..config.home import Home
from ..config.units import Rate, Size, format_host, is_ambiguous_rate, listen_address, parse_address, parse_duration_s
from ..errors import BadInputError
from . import completers

ENVIRONMENT_PREFIX: Final = "PATCHSWARM"
PEER_PORT: Final = 7340
"""Equal to `config.schema.DEFAULT_PORT`, whose module is too slow to import here."""


class Quantity(click.ParamType):  # type: ignore[type-arg]  # older supported versions are not generic
    """An option value with a unit. A numeric default is used as it is."""

    def __init__(self, name: str, parse: Callable[[str], object]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse `value`, or fail with a usage error that shows a valid form."""
        try:
            return self._parse(value) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _positive_duration_s(text: str) -> float:
    if not (duration_s := parse_duration_s(text)):
        raise ValueError("the duration must be greater than zero; write for example '30s'")
    return duration_s


def _rate(text: str) -> Rate:
    if is_ambiguous_rate(text):
        raise ValueError(f"{text!r} could mean bits or bytes; write for example '2Gbit/s' or '250MB/s'")
    return Rate.parse(text)


def _bare_host(text: str) -> str:
    """Return a name or IP address that has no port, as HOST:PORT spells it. Return "" for any other text."""
    if ":" in text and not text.startswith("[") and text not in {"::", "::1"}:  # its last group may be meant as a port
        return ""
    try:
        return format_host(str(ipaddress.ip_address(text[1:-1] if text[:1] + text[-1:] == "[]" else text)))
    except ValueError:
        is_name = re.fullmatch(r"[\w-]+(\.[\w-]+)*\.?", text) and not text.rstrip(".").rpartition(".")[2].isdigit()
        return text if is_name else ""


def expand_listen(default_host: str, default_port: int, text: str) -> str:
    """Give a host alone or a port alone the other's default. ":PORT" means every interface. Other text stays."""
    if text.isdigit():
        return f"{default_host}:{text}"
    return f"{host}:{default_port}" if (host := _bare_host(text)) else listen_address(text)


def _listen(expand: Callable[[str], str], text: str) -> str:
    address = expand(text)
    if address:
        parse_address(address.removesuffix(":0") + ":1" if address.endswith(":0") else address)
    return address


def listen_type(default_host: str, default_port: int) -> Quantity:
    """Return the type of a gateway's or router's address, as `expand_listen` reads it. "" and port 0 are allowed."""
    return Quantity("[host]:port", partial(_listen, partial(expand_listen, default_host, default_port)))


def _status_page(text: str) -> str:
    from ..config.schema import Local

    try:
        return Local(tcp=listen_address(text, "127.0.0.1")).tcp
    except ValueError:
        raise ValueError(f"{text!r} is not a loopback address; write for example '127.0.0.1:7341'") from None


def _rebuild(text: str) -> str:
    if (when := text.replace("-", "_")) not in {"each_step", "on_demand"}:
        raise ValueError(f"{text!r} is neither 'each-step' nor 'on-demand'")
    return when


DURATION: Final = Quantity("duration", parse_duration_s)
"""Seconds as a float, from "60", "60s", "30min" or "1h30m"."""
POSITIVE_DURATION: Final = Quantity("duration", _positive_duration_s)
SIZE: Final = Quantity("size", Size.parse)
"""Bytes, from "16G", "16Gi" or "512MiB"."""
RATE: Final = Quantity("rate", _rate)
"""Bytes per second, from "2Gbps" or "250MB/s"."""
LISTEN: Final = Quantity("[host]:port", partial(_listen, listen_address))
"""HOST:PORT to listen on, or "". ":7340" means every interface; port 0 is allowed.

A host alone would ignore the port of --advertise or of a backup, and a port alone would open every interface.
"""
GATEWAY_ADDRESS: Final = "127.0.0.1", 9000


def size(_ctx: click.Context, _parameter: click.Parameter, value: str | None) -> int:
    """Parse a model size; 0 if none is given. Parameter counts such as "700B" are refused."""
    size_bytes = int(SIZE.convert(value or 0, _parameter, _ctx))
    if value and value.strip() != "0" and size_bytes < 10_000:
        raise click.BadParameter(
            f"{value!r} is {size_bytes} bytes; give the checkpoint's size on disk, not its parameter count: "
            "for example '1400GB' for 700 billion BF16 parameters"
        )
    return size_bytes


def name_environment_variables(group: click.Group, prefix: str = ENVIRONMENT_PREFIX) -> None:
    """Let PATCHSWARM_<COMMAND>_<FLAG> set each option. By itself, click uses the Python name."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            name_environment_variables(command, f"{prefix}_{name}")
        for option in command.params:
            if isinstance(option, click.Option) and option.envvar is None:
                option.envvar = f"{prefix}_{name}_{max(option.opts, key=len).lstrip('-')}".upper().replace("-", "_")


class _Text(click.types.StringParamType):
    """Text that is read as UTF-8, also under an ASCII locale."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(value, param, ctx).encode(errors="surrogateescape").decode()
        except UnicodeError:
            self.fail("the text is not valid UTF-8", param, ctx)


def require_utf8(group: click.Group) -> None:
    """Refuse text that is not UTF-8 in every option and argument. File names may hold any bytes."""
    for command in group.commands.values():
        if isinstance(command, click.Group):
            require_utf8(command)
        for parameter in command.params:
            if parameter.type is click.STRING and parameter.metavar not in {"DIR", "FILE", "GLOB"}:
                parameter.type = _Text()


def _checked(address: str) -> str:
    try:
        parse_address(address)
    except ValueError as error:
        hint = "; an IPv6 host needs brackets" if address.count(":") > 1 and "[" not in address else ""
        raise click.BadParameter(f"{error}{hint}") from None
    return address


def addresses(_ctx: click.Context, _parameter: click.Parameter, value: Any) -> Any:
    """Validate a HOST:PORT option, single or repeated. Port 0 is refused, because peers could not dial it."""
    for address in value if isinstance(value, tuple) else (value,) if value else ():
        _checked(address)
    return value


def _dialed(_ctx: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Read other nodes' addresses. A host alone gets the usual port."""
    return tuple(f"{host}:{PEER_PORT}" if (host := _bare_host(each)) else _checked(each) for each in values)


def _advertised(_ctx: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Read this node's addresses. A host alone stays so, because `node.advertise` gives it the listening port."""
    return tuple(_bare_host(each) or _checked(each) for each in values)


def seconds(_ctx: click.Context, _parameter: click.Parameter, value: str) -> float:
    """Read a duration option."""
    try:
        return parse_duration_s(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _home_argument(_ctx: click.Context, _parameter: click.Parameter, value: str) -> Home:
    return Home.at(value)


def site(_ctx: click.Context, _parameter: click.Parameter, value: str) -> str:
    """Read a site name as UTF-8, also under an ASCII locale."""
    try:
        return value.encode(errors="surrogateescape").decode()
    except UnicodeError:
        raise click.BadParameter("the name is not valid UTF-8") from None


def stream_argument(_ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    """Check a stream's name."""
    from ...protocol.errors import MessageError
    from ...protocol.ids import check_stream_name

    try:
        return check_stream_name(value)
    except MessageError as error:
        raise BadInputError(f"{parameter.opts[0]}: {error}") from None


home = click.option(
    "--home",
    envvar=f"{ENVIRONMENT_PREFIX}_HOME",
    default="~/.patchswarm",
    show_default=True,
    show_envvar=True,
    metavar="DIR",
    callback=_home_argument,
    help="Directory with this node's keys, configuration and state.",
)
socket = click.option(
    "--socket",
    envvar=f"{ENVIRONMENT_PREFIX}_SOCKET",
    show_envvar=True,
    metavar="PATH",
    type=click.Path(path_type=Path),
    help="The daemon's Unix socket.  [default: from the home's config.toml]",
)
slot_dir = click.option(
    "--slot-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Directory for this node's copies of the weights. Use /dev/shm/NAME if a large model's files are rebuilt at "
    "each step.  "
    "[default: 'slots' in the home]",
)
rebuild = click.option(
    "--rebuild",
    type=Quantity("when", _rebuild),
    help="When a version's files are written. each-step: at once. on-demand: the host keeps one copy, which stays "
    "behind until something reads it.  "
    "[default: each-step; for 'serve', on-demand if --slot-dir is on disk and the engine has the plugin]",
)
model_size = click.option(
    "--model-size",
    "model_bytes",
    metavar="SIZE",
    callback=size,
    help="Checkpoint size, for example 500GB. Checks that it fits, and keeps one copy if two do not.",
)
status_page = click.option(
    "--status-page",
    type=Quantity("[host]:port", _status_page),
    help="Serve the status page and the API on this loopback address, such as 127.0.0.1:7341.  [default: off]",
)
reconfigure = click.option(
    "--reconfigure",
    is_flag=True,
    help="Apply the given options also to a home that has joined. It keeps its ID and its weights.",
)
staging = click.option(
    "--staging",
    envvar=f"{ENVIRONMENT_PREFIX}_STAGING",
    show_envvar=True,
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Directory for temporary files that the daemon reads.  [default: beside the weights]",
)
address_list = partial(click.option, multiple=True, metavar="HOST[:PORT]", callback=_dialed)
advertise = partial(click.option, "--advertise", multiple=True, metavar="HOST[:PORT]", callback=_advertised)
peer_listen = partial(click.option, type=LISTEN, metavar="HOST:PORT", callback=addresses)
json = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
json_log = click.option("--json", "as_json", is_flag=True, help="Log in JSON on a terminal too.")
stream = click.option(
    "--stream",
    required=True,
    metavar="NAME",
    callback=stream_argument,
    shell_complete=completers.streams,
    help="The stream: the name under which a model's versions are published.",
)
