"""Trainer nodes and hosts in the head's site of a fleet of subprocesses."""

from local_fleet import Node
from support.timing import PATIENCE_S

from patchswarm.daemon.client.connection import DaemonAddress


def joined(fleet, token, *names, options=()):
    for name in names:
        node = fleet.nodes[name] = Node(fleet.root, name, fleet.head.site)
        node.join(token, *options)
        node.start()
        yield node


def add_host(fleet, name="host", *options, rebuild="on-demand"):
    return next(joined(fleet, fleet.head.invite(), name, options=("--rebuild", rebuild, *options)))


def sockets(*nodes):
    return [node.client.socket for node in nodes]


def get(node, path):
    with DaemonAddress(node.client.socket, "").exchange("GET", path, timeout_s=PATIENCE_S) as answer:
        return answer.read().decode()


def total(node, metric):
    lines = get(node, "/metrics").splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"patchswarm_{metric}"))
