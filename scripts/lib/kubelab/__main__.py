"""Keep a cluster running between tests, or look into one."""

from __future__ import annotations

import argparse
import os
import sys

from . import images
from .cluster import Cluster
from .tools import LabError


def main() -> None:
    """Run one action. Raises LabError."""
    parser = argparse.ArgumentParser(prog="python -m kubelab", description=__doc__)
    actions = parser.add_subparsers(dest="action", required=True)
    actions.add_parser("start", help="start the cluster, and build the images that it lacks")
    actions.add_parser("images", help="build the images from the work tree, and load them")
    actions.add_parser("stop", help="end the cluster")
    run = actions.add_parser("run", help="run a command in the cluster's network, with kubectl and helm")
    run.add_argument("command", nargs=argparse.REMAINDER)
    given, cluster = parser.parse_args(), Cluster.attach()
    if given.action == "start":
        images.provide(cluster or Cluster.start(), rebuild=False)
    elif cluster is None:
        raise LabError("the lab's cluster is not running; `python -m kubelab start` starts it")
    elif given.action == "images":
        images.provide(cluster)
    elif given.action == "stop":
        cluster.stop()
    else:
        command = cluster.command(*(sys.argv[2:] or ["bash"]))  # argparse would drop the -- of `kubectl exec`
        os.execvp(command[0], command)  # noqa: S606


if __name__ == "__main__":
    try:
        main()
    except LabError as error:
        sys.exit(f"error: {error}")
