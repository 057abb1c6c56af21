"""Forward packets between TUN devices on schedule (the compiled part of the hub).

Interpreted, it took a quarter of the processor time that the hosts need themselves, and was up to 33 ms late.

A packet passes its host's access link, its site's WAN uplink, the way between the sites, the other site's WAN
downlink and the receiver's access link; within a site the two access links only. Each link is a queue in front of
a wire: a packet waits until those before it have left, and is dropped when more than the queue holds wait.

As with a network card that segments by itself, a host's kernel hands over several TCP segments as one packet, and
takes them so. They are carried, counted and lost as the packets that they stand for.

All of it stands in this one file, for numba compiles anew only what is in a file that has changed.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
from numba import njit, types
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Numbers = NDArray[np.int64]
Bytes = NDArray[np.uint8]

MOST_PACKETS: Final = 65536
"""Under way at a time; more wait in the hosts' devices."""

MOST_FLOWS: Final = 65536
"""Directions of TCP connections that are told apart."""

VNET_BYTES: Final = 10
"""Before each packet: a virtio_net_hdr, which says how it is segmented, and that its checksum is still to be made."""

MOST_BYTES: Final = VNET_BYTES + 65536
"""Of a packet with what is before it."""

FIRST_BYTES: Final = 8
NETWORK: Final = (10, 66)
"""First two bytes of every address."""

# Columns of `Net.links` and what it has counted of them, and of `Net.ways` and of those.
RATE, QUEUE, FREE_AT = range(3)
CARRIED, PACKETS, DROPPED = range(3)
DELAY, LOSS, IS_CUT = range(3)
LOST, CUT_OFF = range(2)

# Columns of `Net.packets`, and of `Net.totals`.
_SIZE, _SOURCE, _TARGET, _HOP, _SERIAL, _SEGMENTS = range(6)
_FREE, _WAITING, _SERIALS = range(3)

# Columns of `Flows.table`.
ADDRESSES, PORTS, BEGIN, STREAM, SEEN_FIRST = range(5)

# What `forward` reports.
LATE, REJECTED = range(2)

_BURST: Final = 64
"""Packets taken from one device before the others are looked at again."""

_ROUND_S: Final = 0.0003
"""Least time between two looks at the devices: packets gather meanwhile, as in a network card. Delays grow by up
to as much, rates stay exact."""

_MAX_WAIT_S: Final = 1.0

_TCP: Final = 6
_SYN: Final = 2
_FIN_PSH: Final = 9
_WINDOW: Final = 1 << 31
_MONOTONIC: Final = 1
_POLLIN: Final = 1

compiled: Any = njit(cache=True, inline="never")

# The system's own calls, as the C library has them.
_clock_gettime: Any = types.ExternalFunction("clock_gettime", types.intc(types.intc, types.uintp))
_nanosleep: Any = types.ExternalFunction("nanosleep", types.intc(types.uintp, types.uintp))
_ppoll: Any = types.ExternalFunction("ppoll", types.intc(types.uintp, types.uintp, types.uintp, types.uintp))
_read: Any = types.ExternalFunction("read", types.intp(types.intc, types.uintp, types.uintp))
_write: Any = types.ExternalFunction("write", types.intp(types.intc, types.uintp, types.uintp))


class Net(NamedTuple):
    """Links, ways and packets. Rates in bytes per second, times in seconds of the monotonic clock."""

    links: Floats  # (links, 3): rate, bytes that its queue holds, when it is free again
    link_counts: Numbers  # (links, 3): bytes and packets that it carried, packets dropped
    ways: Floats  # (ways, 3): delay, share of packets lost, whether it is cut
    way_counts: Numbers  # (ways, 2): packets lost at random, and by a partition
    hosts: NDArray[np.int16]  # (256, 256): a host's number by the last two bytes of its address, or -1
    hops: NDArray[np.int16]  # (hosts, hosts, 5, 2): link, and the way behind it or -1; link -1: it is there
    bodies: Bytes  # (packets, MOST_BYTES)
    packets: Numbers  # (packets, 6)
    free: Numbers  # (packets,): rows that are free, as a stack
    due_s: Floats  # (packets,): a heap of when something happens to a packet
    due: Numbers  # (packets,): and to which
    totals: Numbers  # (3,): rows free, entries of the heap, packets so far


class Flows(NamedTuple):
    """Directions of TCP connections, in a table with open addressing."""

    table: Numbers  # (flows, 5): addresses, ports, first sequence number, stream bytes, bytes of `first`
    first: Bytes  # (flows, FIRST_BYTES)


# -- packets that wait ------------------------------------------------------------------------------------------


@compiled
def _push(net: Net, at_s: float, packet: int) -> None:
    place = net.totals[_WAITING]
    net.totals[_WAITING] += 1
    net.totals[_SERIALS] += 1
    net.packets[packet, _SERIAL] = net.totals[_SERIALS]
    while place > 0:
        above = (place - 1) >> 1
        if net.due_s[above] <= at_s:
            break
        net.due_s[place], net.due[place] = net.due_s[above], net.due[above]
        place = above
    net.due_s[place], net.due[place] = at_s, packet


@compiled
def _is_before(net: Net, one: int, other: int) -> bool:
    if net.due_s[one] != net.due_s[other]:
        return net.due_s[one] < net.due_s[other]
    return net.packets[net.due[one], _SERIAL] < net.packets[net.due[other], _SERIAL]


@compiled
def _pop(net: Net) -> int:
    first = net.due[0]
    net.totals[_WAITING] -= 1
    last = net.totals[_WAITING]
    net.due_s[0], net.due[0] = net.due_s[last], net.due[last]
    place = 0
    while 2 * place + 1 < last:
        below = 2 * place + 1
        if below + 1 < last and _is_before(net, below + 1, below):
            below += 1
        if _is_before(net, place, below):
            break
        net.due_s[place], net.due_s[below] = net.due_s[below], net.due_s[place]
        net.due[place], net.due[below] = net.due[below], net.due[place]
        place = below
    return first


@compiled
def take_row(net: Net) -> int:
    """A row for a packet, -1 when all are taken."""
    if not net.totals[_FREE]:
        return -1
    net.totals[_FREE] -= 1
    return net.free[net.totals[_FREE]]


@compiled
def release(net: Net, packet: int) -> None:
    """Forget a packet."""
    net.free[net.totals[_FREE]] = packet
    net.totals[_FREE] += 1


# -- segments ---------------------------------------------------------------------------------------------------


@compiled
def _headers(body: Bytes) -> int:
    """Bytes of the IPv4 and TCP headers; there are no IP options here."""
    return 20 + (int(body[32]) >> 4) * 4


@compiled
def _segment_size(net: Net, packet: int) -> int:
    """Payload of each segment but the last, 0 for a packet that is one."""
    return int(np.int64(net.bodies[packet, 4]) | np.int64(net.bodies[packet, 5]) << 8) if net.bodies[packet, 1] else 0


@compiled
def _measure(net: Net, packet: int, size: int) -> None:
    """Note the size of a packet as it is here, and how many segments it stands for."""
    row, segment = net.packets[packet], _segment_size(net, packet)
    row[_SIZE], row[_SEGMENTS] = size, 1
    if segment:
        row[_SEGMENTS] = (size - _headers(net.bodies[packet, VNET_BYTES:]) + segment - 1) // segment


@compiled
def _add(body: Bytes, place: int, more: int) -> None:
    """Add to a 16-bit number in ones' complement, as checksums are (RFC 1071)."""
    number = _number(body, place, 2) + more
    while number >> 16:
        number = (number & 0xFFFF) + (number >> 16)
    body[place], body[place + 1] = number >> 8, number & 0xFF


@compiled
def _keep(net: Net, packet: int, first: int, segments: int) -> None:
    """Leave so many of a packet's segments, from `first` on."""
    body, row, segment = net.bodies[packet, VNET_BYTES:], net.packets[packet], _segment_size(net, packet)
    size, head = row[_SIZE], _headers(body)
    begin = head + first * segment
    end = min(begin + segments * segment, size)
    if end < size:
        body[33] &= ~_FIN_PSH & 0xFF  # they belong to the last one
    sequence = _number(body, 24, 4) + first * segment
    for place in range(4):
        body[24 + place] = sequence >> 8 * (3 - place) & 0xFF
    body[head : head + end - begin] = body[begin:end].copy()
    left = head + end - begin
    _add(body, 10, size + (~left & 0xFFFF))  # the IP header's, which is complemented
    _add(body, 36, left + (~size & 0xFFFF))  # TCP's, of which there is only the pseudo header's part
    body[2], body[3] = left >> 8, left & 0xFF
    if segments == 1:
        net.bodies[packet, 1:6] = 0
    _measure(net, packet, left)


# -- links ------------------------------------------------------------------------------------------------------


@compiled
def _admit(net: Net, link: int, packet: int, at_s: float) -> float:
    """When the last bit of a packet has left a link, or 0.0 when its queue is full and the packet is dropped."""
    segments = net.packets[packet, _SEGMENTS]
    size = net.packets[packet, _SIZE] + (segments - 1) * _headers(net.bodies[packet, VNET_BYTES:])
    rate, start_s = net.links[link, RATE], net.links[link, FREE_AT]
    if start_s < at_s:
        start_s = at_s
    elif (start_s - at_s) * rate > net.links[link, QUEUE]:
        net.link_counts[link, DROPPED] += segments
        return 0.0
    net.link_counts[link, CARRIED] += size
    net.link_counts[link, PACKETS] += segments
    net.links[link, FREE_AT] = start_s + size / rate
    return net.links[link, FREE_AT]


@compiled
def _pass_on(net: Net, random: np.random.Generator, packet: int, at_s: float) -> None:
    """Send a packet over the next link of its path, and along the way behind it."""
    row = net.packets[packet]
    link, way = net.hops[row[_SOURCE], row[_TARGET], row[_HOP]]
    at_s = _admit(net, link, packet, at_s)
    if at_s == 0.0:
        release(net, packet)
        return
    if way >= 0:
        if net.ways[way, IS_CUT]:
            net.way_counts[way, CUT_OFF] += row[_SEGMENTS]
            release(net, packet)
            return
        at_s += net.ways[way, DELAY]
        if net.ways[way, LOSS]:
            packet = _lose(net, random, packet, way, at_s)
            if packet < 0:
                return
    net.packets[packet, _HOP] += 1
    _push(net, at_s, packet)


@compiled
def _lose(net: Net, random: np.random.Generator, packet: int, way: int, at_s: float) -> int:
    """Lose segments of a packet at random. What is left before each goes on; returns what is left behind, or -1."""
    segment = 0
    while segment < net.packets[packet, _SEGMENTS]:
        if random.random() >= net.ways[way, LOSS]:
            segment += 1
            continue
        net.way_counts[way, LOST] += 1
        behind = net.packets[packet, _SEGMENTS] - segment - 1
        rest = take_row(net) if behind else -1
        if rest >= 0:
            size = VNET_BYTES + net.packets[packet, _SIZE]
            net.packets[rest] = net.packets[packet]
            net.bodies[rest, :size] = net.bodies[packet, :size]
            _keep(net, rest, segment + 1, behind)
        if segment:
            _keep(net, packet, 0, segment)
            net.packets[packet, _HOP] += 1
            _push(net, at_s, packet)
        else:
            release(net, packet)
        if rest < 0:
            return -1
        packet, segment = rest, 0
    return packet


@compiled
def enter(net: Net, random: np.random.Generator, source: int, packet: int, size: int, now_s: float) -> None:
    """Take the packet of `size` bytes in a row from host number `source`. One to nobody in the lab is dropped."""
    body = net.bodies[packet, VNET_BYTES:]
    target = net.hosts[body[18], body[19]] if body[16] == NETWORK[0] and body[17] == NETWORK[1] else -1
    if target < 0:
        release(net, packet)
        return
    row = net.packets[packet]
    row[_SOURCE], row[_TARGET], row[_HOP] = source, target, 0
    _measure(net, packet, size)
    _pass_on(net, random, packet, now_s)


@compiled
def next_s(net: Net) -> float:
    """When `next_arrived` has something to do; infinity when nothing is under way."""
    return net.due_s[0] if net.totals[_WAITING] else np.inf


@compiled
def next_arrived(net: Net, random: np.random.Generator, now_s: float) -> int:
    """The next packet that has arrived by now, in order, or -1. `release` it."""
    while net.totals[_WAITING] and net.due_s[0] <= now_s:
        # The packet is at its next link at that time, however late the clock is looked at: rates are exact.
        at_s, packet = net.due_s[0], _pop(net)
        row = net.packets[packet]
        if net.hops[row[_SOURCE], row[_TARGET], row[_HOP], 0] < 0:
            return packet
        _pass_on(net, random, packet, at_s)
    return -1


@compiled
def size_and_target(net: Net, packet: int) -> tuple[int, int]:
    """Bytes of a packet, and the number of the host that it is for."""
    return net.packets[packet, _SIZE], net.packets[packet, _TARGET]


# -- flows ------------------------------------------------------------------------------------------------------


@compiled
def _number(body: Bytes, first: int, size: int) -> int:
    """A number in network order."""
    number = 0
    for place in range(first, first + size):
        number = number << 8 | int(body[place])
    return number


@compiled
def see(flows: Flows, body: Bytes, size: int) -> None:
    """Count a packet: the stream of its connection, not what TCP sends again (RFC 791, RFC 9293)."""
    if body[9] != _TCP:
        return
    addresses, ports = _number(body, 12, 8), _number(body, 20, 4)
    table = flows.table
    place = (addresses * 31 + ports * 0x9E3779B1) % MOST_FLOWS
    for _ in range(MOST_FLOWS):
        if not table[place, PORTS] or (table[place, ADDRESSES] == addresses and table[place, PORTS] == ports):
            break
        place = (place + 1) % MOST_FLOWS
    else:
        return
    flow = table[place]
    sequence = _number(body, 24, 4)
    if body[33] & _SYN:
        # A connection may take the ports of an earlier one: it begins anew, what was counted stays.
        flow[ADDRESSES], flow[PORTS] = addresses, ports
        flow[BEGIN] = (sequence + 1 - flow[STREAM]) & 0xFFFFFFFF
        flows.first[place] = 0
        flow[SEEN_FIRST] = 0
        return
    payload = _headers(body)
    if not flow[PORTS] or size <= payload:
        return
    end = (sequence + size - payload - flow[BEGIN]) & 0xFFFFFFFF
    if end > flow[STREAM] and end - flow[STREAM] < _WINDOW:
        while flow[SEEN_FIRST] < FIRST_BYTES and payload < size:
            flows.first[place, flow[SEEN_FIRST]] = body[payload]
            flow[SEEN_FIRST] += 1
            payload += 1
        flow[STREAM] = end


# -- devices ----------------------------------------------------------------------------------------------------


@compiled
def _now_s(time: Numbers) -> float:
    _clock_gettime(_MONOTONIC, time.ctypes.data)
    return time[0] + time[1] * 1e-9


@compiled
def _set(time: Numbers, seconds: float) -> None:
    time[0] = int(seconds)
    time[1] = int((seconds - time[0]) * 1e9)


@compiled
def _take_in(net: Net, random: np.random.Generator, flows: Flows, device: int, source: int, time: Numbers) -> None:
    """Take what a device has."""
    most = net.bodies.shape[1]
    for _ in range(_BURST):
        packet = take_row(net)
        if packet < 0:
            return
        size = _read(device, net.bodies.ctypes.data + packet * most, most) - VNET_BYTES
        if size <= 0 or net.bodies[packet, VNET_BYTES] >> 4 != 4:
            release(net, packet)
            if size <= 0:
                return
            continue
        see(flows, net.bodies[packet, VNET_BYTES:], size)
        enter(net, random, source, packet, size, _now_s(time))


@compiled
def forward(net: Net, random: np.random.Generator, flows: Flows, watched: NDArray[np.int32], report: Floats) -> None:
    """Move packets between the devices until the last descriptor of `watched`, which is none, has something to say.

    `watched` holds a pollfd of poll(2) in each row. `report` is the longest time that a packet was late, and how many
    a device did not take.
    """
    time = np.zeros(2, np.int64)
    devices = len(watched) - 1
    most = net.bodies.shape[1]
    round_s = 0.0
    while True:
        rest_s = round_s + _ROUND_S - _now_s(time)
        if rest_s > 0.0:
            _set(time, min(rest_s, _ROUND_S))
            _nanosleep(time.ctypes.data, 0)
        round_s = _now_s(time)
        _set(time, min(max(next_s(net) - round_s, 0.0), _MAX_WAIT_S))
        watched[:, 1] = _POLLIN  # and nothing that has happened
        _ppoll(watched.ctypes.data, len(watched), time.ctypes.data, 0)
        if watched[devices, 1] != _POLLIN:
            return
        for number in range(devices):
            if watched[number, 1] != _POLLIN:
                _take_in(net, random, flows, watched[number, 0], number, time)
        now_s = _now_s(time)
        report[LATE] = max(report[LATE], now_s - next_s(net))
        while True:
            packet = next_arrived(net, random, now_s)
            if packet < 0:
                break
            size, target = size_and_target(net, packet)
            if _write(watched[target, 0], net.bodies.ctypes.data + packet * most, VNET_BYTES + size) < 0:
                report[REJECTED] += 1  # the host's own queue is full, or it is going away
            release(net, packet)
