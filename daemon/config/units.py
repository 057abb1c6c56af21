"""Parse and format sizes, rates, durations and network addresses, and shorten lists of names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Final, Self

_NUMBER: Final = r"([0-9]{1,30}(?:\.[0-9]*)?|\.[0-9]+)"
_PREFIXES: Final = {
    "": 1,
    **{prefix: 1000**power for power, prefix in enumerate("kmgtp", start=1)},
    **{prefix + "i": 1024**power for power, prefix in enumerate("kmgtp", start=1)},
}
_SIZE: Final = re.compile(rf"{_NUMBER}\s*([kmgtp]i?|)(?:b|bytes?)?")
_RATE: Final = re.compile(rf"{_NUMBER}\s*([kKmMgGtT][iI]?|)\s*(\S+)")
_SECONDS: Final = {
    name: seconds
    for names, seconds in {
        "ms msec millisecond milliseconds": 0.001,
        "s sec secs second seconds": 1.0,
        "m min mins minute minutes": 60.0,
        "h hr hrs hour hours": 3600.0,
        "d day days": 86400.0,
        "w week weeks": 7 * 86400.0,
    }.items()
    for name in names.split()
}
_DURATION_PART: Final = re.compile(rf"{_NUMBER}\s*([A-Za-z]+)\s*")


class Size(int):
    """A number of bytes. "16G" and "16GB" are decimal; "16Gi" and "16GiB" are binary; a plain number is bytes."""

    @classmethod
    def parse(cls, value: object) -> Self:
        """Parse a string or a non-negative integer. Raises ValueError."""
        if isinstance(value, int) and not isinstance(value, bool) and value >= 0:
            return cls(value)
        if isinstance(value, str) and (match := _SIZE.fullmatch(value.strip().lower())):
            return cls(round(Decimal(match[1]) * _PREFIXES[match[2]]))
        raise ValueError(f"{value!r} is not a size; write for example '512MiB' or '2GB'")

    def __str__(self) -> str:
        return _largest_unit(self, [("TiB", 1024**4), ("GiB", 1024**3), ("MiB", 1024**2), ("KiB", 1024)]) or f"{self:d}"


class Rate(int):
    """Bytes per second, 0 for no limit. "2Gbit/s", "2Gb/s" and "2Gbps" count bits; "250MB/s" counts bytes."""

    @classmethod
    def parse(cls, value: object) -> Self:
        """Parse a string; "" means no limit. Raises ValueError."""
        if value == "":
            return cls(0)
        if isinstance(value, str) and (match := _RATE.fullmatch(value.strip())):
            unit_bits = 8 if is_ambiguous_rate(value) else _bits_per_unit(match[3])
            if bits := Decimal(match[1]) * _PREFIXES[match[2].lower()] * unit_bits:
                return cls(max(1, round(bits / 8)))
        raise ValueError(f"{value!r} is not a rate; write for example '2Gbit/s' or '250MB/s', or '' for no limit")

    def __str__(self) -> str:
        if not self:
            return ""
        bits = [("Tbit/s", 10**12), ("Gbit/s", 10**9), ("Mbit/s", 10**6), ("kbit/s", 10**3)]
        return _largest_unit(self * 8, bits) or f"{self * 8:d}bit/s"


def is_ambiguous_rate(text: str) -> bool:
    """Whether a rate is all lower case, like "250mb/s". It is read as bytes, which existing files rely on."""
    return re.search(r"[mgt]i?b/s\s*$", text) is not None


def _bits_per_unit(unit: str) -> int:
    """Return 1 for a spelling of bits per second, 8 for bytes per second and 0 for anything else."""
    if re.fullmatch(r"(?i:bits?(/s|/sec|ps)?)|b(?i:/s|/sec|ps)", unit):
        return 1
    return 8 if re.fullmatch(r"(B|(?i:bytes?))((?i:/s|/sec)|ps)", unit) else 0


def _largest_unit(value: int, units: list[tuple[str, int]]) -> str:
    """`value` in the largest unit that divides it, so that what is written reads back the same; "" if none does."""
    return next((f"{value // factor}{unit}" for unit, factor in units if value and value % factor == 0), "")


def parse_duration_s(text: str) -> float:
    """Return the seconds in "90", "90s", "30min", "1h 30m" or "7 days". Raises ValueError."""
    text = text.strip()
    if re.fullmatch(rf"\+?{_NUMBER}(?:[eE][-+]?[0-9]{{1,2}})?", text):
        return float(text)
    parts = _DURATION_PART.findall(text)
    # "M" is refused because systemd and others use it for months.
    if parts and not _DURATION_PART.sub("", text) and all(u != "M" and u.lower() in _SECONDS for _, u in parts):
        return sum(float(number) * _SECONDS[unit.lower()] for number, unit in parts)
    raise ValueError(f"{text!r} is not a duration; write for example '90s', '30min' or '1h30m'")


def listen_address(text: str, default_host: str = "0.0.0.0") -> str:  # noqa: S104 -- the usual meaning of ":7340"
    """Expand ":7340" to HOST:PORT. Any other text is returned unchanged."""
    return default_host + text if re.fullmatch(r":[0-9]+", text) else text


def parse_address(text: str) -> tuple[str, int]:
    """Host and port in "HOST:PORT"; an IPv6 host stands in brackets. Raises ValueError."""
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]
    shaped = bool(colon and host) and not re.search(r"[\s\[\]/@]", host) and (bracketed or ":" not in host)
    if not shaped or not (port.isascii() and port.isdigit()) or not 1 <= int(port) <= 65535 or len(text) > 128:
        raise ValueError(f"{text!r} is not an address; write HOST:PORT, for example '10.0.0.5:7340' or '[::1]:7340'")
    return host, int(port)


def format_host(host: str) -> str:
    """Format a host for use in HOST:PORT, by putting an IPv6 address in brackets."""
    return f"[{host}]" if ":" in host else host


def format_address(host: str, port: int) -> str:
    """HOST:PORT, an IPv6 host in brackets."""
    return f"{format_host(host)}:{port}"


def with_port(text: str, port: int) -> str:
    """HOST:PORT of an address that may leave the port out, which is then `port`. An IPv6 host stands in brackets."""
    return text if ":" in text.rpartition("]")[2] else f"{text}:{port}"


def is_wildcard(host: str) -> bool:
    """Whether listening on `host` means every interface, so that it is no address to dial."""
    return host in {"0.0.0.0", "::", "*"}  # noqa: S104 -- compared, never bound here


def format_size(size_bytes: float) -> str:
    """Format a size with three significant digits, such as "1.38 MiB"."""
    if size_bytes < 1024:
        return f"{size_bytes:.0f} B"
    for unit in ("KiB", "MiB", "GiB"):
        size_bytes /= 1024
        if size_bytes < 1000:
            return f"{size_bytes:.3g} {unit}"
    return f"{size_bytes / 1024:.4g} TiB"


def format_names(names: Sequence[str], most: int = 3) -> str:
    """Join the first names and count the rest: "a, b, c and 2 more"."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def format_duration(seconds: float) -> str:
    """Format a duration for display, such as "0.42 s", "3 min", "2 h" or "5 d"."""
    if seconds < 120:
        return f"{seconds:.3g} s"
    if seconds < 2 * 3600:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.0f} h" if seconds < 48 * 3600 else f"{seconds / 86400:.0f} d"
