"""Run real daemons in network namespaces, which are joined by links with a rate, a delay, a queue and loss.

Needs root and /dev/net/tun, and --baselines needs libtorrent. Nothing leaves the machine or touches its own network.
The exit code is 0 if every target is met, 3 if one is missed, and 4 if the lab cannot run here.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from local_fleet import CommandError, tmpfs
from measuring.targets import close

from patchswarm import LocalError

from . import baselines, report
from .baselines import LIBTORRENT, BaselineError
from .cases import NAMES, Case, case
from .experiment import run
from .lab import running
from .machine import mount_memory
from .namespaces import LabError, missing

_SKIPPED = 4


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench wan", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    runner = commands.add_parser("run", help="start the lab, run one case in it, print its table, clean up")
    runner.add_argument("case", choices=NAMES)
    runner.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to FILE")
    runner.add_argument("--seed", type=int, default=1, metavar="N", help="of lost packets and contents (default: 1)")
    runner.add_argument(
        "--congestion", default="", metavar="NAME", help="TCP's control on all hosts (default: bbr where there is it)"
    )
    runner.add_argument(
        "--after",
        type=int,
        choices=range(10),
        default=0,
        metavar="N",
        help="versions that go before, not measured (default: none, at most 9)",
    )
    runner.add_argument("--baselines", action="store_true", help="then HTTP and libtorrent too, in the same lab")
    runner.add_argument("--timeline", action="store_true", help="also show how full each WAN link was over time")
    runner.add_argument("--keep", action="store_true", help="keep the nodes' homes and logs")
    options = parser.parse_args()
    lacking = missing()
    if lacking:
        print(f"skipped: the lab needs {lacking}", file=sys.stderr)
        return _SKIPPED
    if options.baselines and not baselines.has_libtorrent():
        print(
            f"error: --baselines needs libtorrent, which is not installed and which nothing else here needs: "
            f"{sys.executable} -m pip install {LIBTORRENT}",
            file=sys.stderr,
        )
        return _SKIPPED
    return _run(replace(case(options.case, options.seed), earlier=options.after), options)


def _run(chosen: Case, options: argparse.Namespace) -> int:
    root = Path(tempfile.mkdtemp(prefix="wanlab-"))  # short, for a socket's path has at most 107 bytes
    mount_memory(root)  # so that no disk is measured
    document: dict[str, object] = {"case": chosen.name, "ok": False}
    done = False
    try:
        with running(chosen.plan, options.congestion) as lab:
            outcome = run(chosen, lab, root)
            print(report.text(outcome), flush=True)
            if options.timeline:
                print(f"\n{report.timeline(outcome)}", flush=True)
            found = report.targets(outcome)
            against = baselines.run(lab, root, chosen.size_bytes) if options.baselines else []
            if against:
                print(f"\n{report.baselines_text(outcome, against)}")
                found += report.faster(outcome, against)
            print()
            document = report.document(outcome, against) | {"ok": all(target.met for target in found)}
            done = True
            return close(document, found, options.json)
    except (BaselineError, CommandError, LabError, LocalError, TimeoutError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    finally:
        if options.json and not done:
            options.json.write_text(json.dumps(document, indent=2) + "\n")
        if options.keep:
            print(f"homes and logs are in {root}, in memory: `umount {root}` frees it")
        else:
            if not done:
                print(f"logs are in {_save_logs(root)}")
            tmpfs.unmount(root)
            root.rmdir()


def _save_logs(root: Path) -> Path:
    """What the daemons of a run that failed have logged, where it does not take memory."""
    saved = Path(tempfile.mkdtemp(prefix="wanlab-logs-"))
    for log in root.rglob("*.log"):
        shutil.copy(log, saved)
    return saved
