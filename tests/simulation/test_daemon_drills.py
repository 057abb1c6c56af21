"""Run the drills of the folder daemon_drills. See docs/internals/simulator.md.

To print a drill's trace: PYTHONHASHSEED=0 PYTHONPATH=scripts/lib:tests python -P THIS_FILE NAME
"""

import sys
from dataclasses import replace

import pytest
from daemon_simulator.runner import run_all
from simulation import worker
from simulation.daemon_drills import DRILLS
from simulation.daemon_drills.bugs import BUGS
from simulation.daemon_drills.stage import TIERS

simulator = worker.fixture(__file__)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=getattr(pytest.mark, tier) if tier else ()) for name, tier in TIERS.items()]
)
def test_drill(simulator, name):
    assert not simulator(name)


@pytest.mark.extended
@pytest.mark.parametrize("finding", BUGS)
def test_the_audit_notices_a_missing_safeguard(simulator, finding):
    assert finding in simulator(finding)


def run(name):
    drill, *bugs = BUGS.get(name, [name])
    (outcome,) = run_all([replace(DRILLS[drill], prepare=lambda: [pytest.MonkeyPatch().setattr(*bug) for bug in bugs])])
    return outcome.violation, outcome.trace


if __name__ == "__main__":
    worker.serve(run, sys.argv[1:])
