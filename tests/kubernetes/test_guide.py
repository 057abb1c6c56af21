"""Follow docs/kubernetes.md, and disturb its fleet while it trains and serves. The tests share that fleet, in order.

The engine is real vLLM until the upgrade. The new image has the stand-in, because the later events restart engines.
"""

import contextlib
import json
import re
import time
from datetime import datetime

import pytest
import yaml
from docs.markdown import Page
from kubelab import images
from kubernetes.harness import SMALL_IMAGE, SMALL_REQUESTS, STAND_IN_IMAGE, VLLM_IMAGE, Release, is_ready, merged, until
from kubernetes.runs import Run
from kubernetes.trainers import job

IMAGE, NEW_IMAGE = "registry.example.com/patchswarm-vllm:1", "registry.example.com/patchswarm-vllm:2"
NEW_SITE = "eu-west/provider-b"
INSTALL, TRAIN, UPGRADE, SCALE, REMOVE = (block.text for block in Page("docs/kubernetes.md").blocks)
ROW = "{:<34}{:>8}{:>10}{:>6}{:>9}{:>7}{:>13}"


def paste(namespace, text, count=None):
    """Run blocks of the page in one shell. This function holds every difference from the page."""
    trainer, cpu = namespace.folder / "trainer.yaml", namespace.folder / "cpu.yaml"
    trainer.write_text(yaml.safe_dump_all(job("run", IMAGE, "--model=llama", "--seed=1", "--pause=4")))
    # On a CPU, vLLM would otherwise add a worker process, which spins for a second after each request.
    hosts = {"env": {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}, "resources": {"requests": {"cpu": "200m"}}}
    cpu.write_text(json.dumps(merged(SMALL_REQUESTS, {"hosts": hosts, "engine": {"args": images.VLLM_ARGUMENTS}})))
    changes = {
        # What the reader fills in.
        "IMAGE": IMAGE,
        "NEW_IMAGE": f"{NEW_IMAGE},site={NEW_SITE}",
        "16GB": "1MB",
        "trainer.yaml": trainer,
        "COUNT": count,
        # What a node with two cores and no GPU needs.
        "helm install": f"helm install -f {cpu}",
    }
    return namespace.shell(re.sub("|".join(changes), lambda found: str(changes[found[0]]), text))


@pytest.fixture(scope="module")
def run(cluster, new_module_namespace, summary):
    images.tag(cluster, VLLM_IMAGE, IMAGE)
    images.tag(cluster, STAND_IN_IMAGE, NEW_IMAGE)
    namespace, began_s = new_module_namespace("guide"), time.time()
    completion = json.loads(paste(namespace, INSTALL + TRAIN).split("\n")[-1])
    assert completion["weight_version_start"] >= 1
    summary.append(f"vLLM answered {time.time() - began_s:.0f} s after helm install.")
    summary.append(ROW.format("event", "seconds", "requests", "lost", "no host", "steps", "longest gap"))
    return Run(Release(namespace, "run"), "trainer", seed=1)


@pytest.fixture(scope="module")
def event(run, summary):
    """A context after which the fleet must have recovered and lost nothing. It yields a list of expected refusals.

    Each event counts from the end of the one before, so no request goes unchecked.
    """
    counted, version = 0, 0

    @contextlib.contextmanager
    def watch(name):
        nonlocal counted, version
        refused = []
        try:
            yield refused
            run.release.wait()
            run.advance()
        finally:
            requests, steps = run.traffic.requests()[counted:], run.latest() - version
            counted, version, began_s = counted + len(requests), version + steps, requests[0].sent_s
            lost = [each for each in requests if each.error and each not in refused]
            seconds, gap = round(time.time() - began_s), f"{run.traffic.longest_gap_s(began_s):.1f} s"
            summary.append(ROW.format(name, seconds, len(requests), len(lost), len(refused), steps, gap))
        run.check()
        assert lost == []
        assert [pod["metadata"]["name"] for pod in fleet_pods(run) if has_restarted(pod)] == []

    return watch


def fleet_pods(run):
    return run.namespace.items("pods", run.release.selector)


def has_restarted(pod):
    return any(each["restartCount"] for each in pod["status"]["containerStatuses"])


def status(run, pod):
    code = "import msgspec, patchswarm; print(msgspec.json.encode(patchswarm.Client().node()).decode())"
    return json.loads(run.namespace.exec(pod, "python3", "-c", code))


def delete(run, name):
    """Delete a pod of a StatefulSet, and wait until its replacement is ready."""
    run.namespace.kubectl("delete", "pod", name)
    run.namespace.kubectl("wait", "pod", name, "--for=create", "--timeout=5m")
    run.namespace.kubectl("wait", "pod", name, "--for=condition=Ready", "--timeout=15m")


def test_the_page_gives_a_fleet_that_follows_the_trainer(run, event):
    with event("install"):
        assert [len(run.release.pods(each)) for each in ("head", "route", "serve")] == [1, 2, 2]
    assert all(each.logprobs for each in run.traffic.answers())
    until(lambda: [each["gateways"][0]["method"] for each in run.hosts()] == ["delta"] * 2, "patches in place")


def test_deleting_the_head_loses_nothing(run, event):
    with event("delete the head"):
        delete(run, "run-head-0")


def test_deleting_a_router_loses_nothing(run, event):
    with event("delete each router"):
        for pod in run.release.pods("route"):  # the client uses only one of them
            delete(run, pod)


def test_deleting_a_trainer_pod_loses_nothing(run, event):
    with event("delete a trainer pod"):
        (pod,) = run.namespace.items("pods", "job-name=trainer,batch.kubernetes.io/job-completion-index=0")
        run.namespace.kubectl("delete", "pod", pod["metadata"]["name"])


def test_a_head_that_loses_its_claim_restores_itself(run, event):
    claim = "pvc", "home-run-head-0"
    volume, before = run.namespace.get(*claim)["spec"]["volumeName"], status(run, "run-head-0")
    with event("lose the head's claim"):
        run.namespace.kubectl("delete", *claim, "--wait=false")
        delete(run, "run-head-0")
    assert run.namespace.get(*claim)["spec"]["volumeName"] != volume
    assert status(run, "run-head-0")["node"] == before["node"]


def test_an_upgrade_gives_every_pod_the_new_image_and_site(run, event):
    with event("upgrade the image and the site"):
        paste(run.namespace, UPGRADE)
        pods = fleet_pods(run)
    assert [each["image"] for pod in pods for each in pod["spec"]["containers"]] == [NEW_IMAGE] * 5
    assert [status(run, pod["metadata"]["name"])["site"] for pod in pods] == [NEW_SITE] * 5
    assert [each["site"] for each in run.hosts()] == [NEW_SITE] * 2
    assert not run.traffic.answers()[-1].logprobs, "the old image's engine still answers"


def test_deleting_a_host_loses_nothing(run, event):
    nodes = {each["node"] for each in run.hosts()}
    with event("delete a host"):
        delete(run, "run-serve-0")
    assert {each["node"] for each in run.hosts()} == nodes


def test_steps_go_on_with_zero_hosts_which_then_catch_up(run, event):
    hosts = f"{run.release.selector},app.kubernetes.io/component=serve"
    with event("scale to zero and back") as refused:
        down_s = time.time()
        paste(run.namespace, SCALE, count=0)
        until(lambda: not run.namespace.items("pods", hosts), "the hosts to stop")
        version = run.train(3)
        paste(run.namespace, SCALE, count=2)
        run.release.wait()
        up_s = min(ready_since_s(pod) for pod in run.namespace.items("pods", hosts))
        refused += [each for each in run.traffic.lost(down_s) if each.sent_s < up_s and each.status == 503]
    assert refused
    assert min(each.version for each in run.traffic.answers(up_s)) >= version


def ready_since_s(pod):
    """Kubernetes rounds this time down to a second, so return the end of that second."""
    assert is_ready(pod)
    (ready,) = (each for each in pod["status"]["conditions"] if each["type"] == "Ready")
    return datetime.fromisoformat(ready["lastTransitionTime"]).timestamp() + 1


def test_releases_with_one_stream_name_serve_only_their_own_weights(run, event, new_namespace):
    small = {"head": {"image": SMALL_IMAGE}, "routers": {"image": SMALL_IMAGE}}
    with event("two more releases"), contextlib.ExitStack() as stack:
        releases, others = {}, []
        for seed, namespace, name in ((2, new_namespace("neighbor"), "run"), (3, run.namespace, "other")):
            releases[seed] = namespace.install(name, small, wait=False)
            stack.callback(namespace.helm, "uninstall", name)
            namespace.apply(job(name, IMAGE, "--model=llama", f"--seed={seed}", "--pause=4", name="second", pods=1))
            stack.callback(namespace.kubectl, "delete", "job", "second", "--cascade=foreground")
        for seed, release in releases.items():
            release.ask()
            others.append(Run(release, "second", seed))
            stack.callback(others[-1].traffic.stop)
        for other in others:
            other.advance()
            other.check()
            assert other.traffic.lost() == []
        assert [len(each.hosts()) for each in (run, *others)] == [2, 1, 1]


def test_the_hosts_end_with_the_trainers_bytes(run):
    run.namespace.kubectl("patch", "job", "trainer", "-p", '{"spec": {"suspend": true}}')
    until(lambda: not run.namespace.items("pods", "job-name=trainer"), "the trainer to stop")
    run.check_bytes()
    until(lambda: run.traffic.answers()[-1].version == run.latest(), "an answer from the last step")
    run.check()


def test_the_page_removes_everything(run):
    run.traffic.stop()
    paste(run.namespace, REMOVE)
    kinds = "all,pvc,secrets,configmaps,serviceaccounts,roles,rolebindings,networkpolicies,poddisruptionbudgets"
    until(lambda: not run.namespace.items(kinds, run.release.selector), "the release's objects to go")
