"""Which trainer may publish after pods and Ray jobs have come and gone."""

import sys
from unittest.mock import Mock

import msgspec

from patchswarm.daemon.ipc.job import job_header, new_run_name
from patchswarm.daemon.node.sharded.job_order import JobOrder


class Head:
    order = JobOrder()

    def hears(self, name, nodes, attempt="", *, publishes=False):
        nodes = [each.encode() for each in nodes]
        number = self.order.number(name, nodes[0])
        order = self.order.with_signed(self.order.publishing).with_job(name, number, nodes, publishes=publishes)
        order = order.with_attempt(number, attempt, publishes=publishes)
        self.order = msgspec.json.decode(msgspec.json.encode(order), type=JobOrder)
        return number == order.publishing and not order.is_replaced(number, attempt)

    def allows(self, *who):
        return self.hears(*who, publishes=True)


def test_a_pod_publishes_until_its_own_replacement_does():
    head = Head()
    assert head.allows("job", "ab", "pod-0:a")
    assert head.allows("job", "b", "pod-1:b")
    head.hears("job", "c", "pod-0:c")
    assert head.allows("job", "ab", "pod-0:a")
    assert head.allows("job", "cb", "pod-0:c")
    assert not head.allows("job", "a", "pod-0:a")
    assert head.allows("job", "b")
    assert head.allows("job", "cb", "pod-0:c")


def test_a_new_pod_does_not_revive_a_superseded_job():
    head = Head()
    assert head.allows("old", "a", "pod-0:a")
    assert head.allows("new", "b", "pod-0:b")
    assert not head.allows("old", "c", "pod-0:c")
    assert head.allows("new", "b", "pod-0:b")


def test_runs_without_a_name_become_one_job_by_publishing_together():
    head, runs = Head(), {node: new_run_name() for node in "abc"}
    for node, name in runs.items():
        head.hears(name, node)
    assert all(head.allows(runs[nodes[0]], nodes) for nodes in ("bac", "c", "a", "bac"))
    assert head.allows(later := new_run_name(), "c")
    assert not any(head.allows(runs[nodes[0]], nodes) for nodes in ("a", "bac"))
    assert head.allows(later, "c")


def test_a_backup_from_before_runs_were_united_inherits_the_later_jobs():
    head, runs = Head(), {node: new_run_name() for node in "ab"}
    for node, name in runs.items():
        head.hears(name, node)
    backup = head.order
    assert all(head.allows(runs[nodes[0]], nodes) for nodes in ("ab", "b"))
    assert head.allows("second", "c")
    assert head.allows("third", "d")
    head.order = backup.with_order(head.order)
    assert not head.allows("second", "c")
    assert head.allows("third", "d")


def test_an_older_daemon_sees_one_job_inside_and_outside_ray(monkeypatch):
    monkeypatch.setenv("PATCHSWARM_JOB", "run")
    monkeypatch.setitem(sys.modules, "ray", None)
    assert job_header() == {"Patchswarm-Job": "run"}
    context = Mock(get_session_name=lambda: "session", get_job_id=lambda: "01")
    monkeypatch.setitem(sys.modules, "ray", Mock(get_runtime_context=lambda: context))
    assert job_header() == {"Patchswarm-Job": "run"}
    monkeypatch.setenv("PATCHSWARM_POD", "uid")
    assert job_header() == {"Patchswarm-Job": "run", "Patchswarm-Job-Attempt": "ray:session/01"}
