"""The trainer examples publish to a release while their pods come and go. Ray is real, but KubeRay does not run."""

import json
import re
import tomllib

import pytest
from kubernetes.harness import STAND_IN_IMAGE, is_ready, until
from kubernetes.trainers import CODE, RAY_TOKEN, SCRIPT, job, ray_pod

SLOW_S = 900
PUBLISH_ZEROS = """
import pathlib, tempfile, patchswarm, torch
pathlib.Path(base := tempfile.mkdtemp(), "config.json").write_text("{}")
zeros = {f"w{number}": torch.zeros(256, 128, dtype=torch.bfloat16) for number in range(4)}
print(patchswarm.Publisher("policy", side_files=base).publish(zeros))
"""


@pytest.fixture(scope="module")
def release(new_module_namespace):
    """The first trainer starts before the head is up."""
    return new_module_namespace("test-trainers").install("run", wait=False)


@pytest.fixture
def namespace(release):
    yield release.namespace
    release.namespace.kubectl("delete", "jobs,pods", "-l", "!app.kubernetes.io/instance", "--wait=false")


def digests(log):
    return {int(number): digest for number, digest in re.findall(r'{"version": (\d+),.*"digest": "(\w+)"', log)}


def check_served(release, log, after=0):
    """Wait until the engine has the bytes of a later version in the trainer's `log()`, and return its number."""
    later = until(lambda: [each for each in digests(log()) if each > after], "the trainer's next step", SLOW_S)
    answer = release.ask(max(later))
    assert answer.text.split()[0] == until(lambda: digests(log()).get(answer.version), "the trainer's line")
    return answer.version


def running(namespace, prefix, *, besides=""):
    def find():
        names = (pod["metadata"]["name"] for pod in list(namespace.seen.values()) if is_ready(pod))
        return next((name for name in names if name.startswith(prefix) and name != besides), None)

    return until(find, f"the pod {prefix}", SLOW_S)


def address_of(namespace, pod):
    return namespace.get("pod", running(namespace, pod))["status"]["podIP"]


def test_ray_jobs_publish_shards_from_workers_that_are_replaced(namespace, release):
    def submit(name, leader):
        """Submit over HTTP, as KubeRay does, and return a function that reads the job's log."""
        url, line = f"http://{head}:8265/api/jobs/", f"python3 {SCRIPT} --ray {leader} --seed {ord(name[0])}"
        curl = ("curl", "-sS", "--fail-with-body", "-H", f"x-ray-authorization: Bearer {RAY_TOKEN}")
        namespace.run(*curl, "--json", json.dumps({"entrypoint": line, "submission_id": name}), url)
        return lambda: json.loads(namespace.run(*curl, f"{url}{name}/logs"))["logs"]

    def add_worker(name):
        namespace.apply(ray_pod("run", STAND_IN_IMAGE, name, head))
        return address_of(namespace, name)

    namespace.apply(CODE, ray_pod("run", STAND_IN_IMAGE, "ray-head"))
    head = address_of(namespace, "ray-head")
    first = submit("first", add_worker("ray-worker-a"))
    check_served(release, first)
    check_served(release, first, int(namespace.exec("ray-head", "python3", "-c", PUBLISH_ZEROS)))

    second = submit("second", head)  # on a node that joined before the first job's leader
    check_served(release, second)
    until(lambda: "is superseded" in first(), "the end of the first job")
    assert max(digests(first())) < min(digests(second()))

    namespace.kubectl("delete", "pod", "ray-worker-a", "--timeout=3m")
    release.ask(max(digests(second())))
    check_served(release, submit("third", add_worker("ray-worker-b")))


def test_a_job_outlasts_a_publish_from_exec_and_the_deletion_of_each_pod(namespace, release):
    def log():
        return namespace.logs("trainer-0")

    namespace.apply(job("run", STAND_IN_IMAGE))
    check_served(release, log)
    for index in (1, 0):
        pod = running(namespace, f"trainer-{index}")
        assert "policy" in namespace.exec(pod, "patchswarm", "status")
        check_served(release, log, int(namespace.exec(pod, "python3", "-c", PUBLISH_ZEROS)))
        namespace.kubectl("delete", "pod", pod, "--timeout=3m")
        release.ask(last := max(digests(log())))
        check_served(release, log, last)
    assert "superseded" not in namespace.logs("trainer")


def test_a_stale_pod_and_an_earlier_job_are_superseded(namespace, release):
    def check_refused(pod):
        until(lambda: "is superseded" in namespace.logs(pod), f"the refusal of {pod}", SLOW_S)

    namespace.apply(job("run", STAND_IN_IMAGE, name="earlier", pods=1))
    stale = running(namespace, "earlier-0")
    check_served(release, lambda: namespace.logs(stale))

    # The Job and its Service lose the pod, which runs on, as after a forced deletion on a node that is cut off.
    uid = namespace.get("configmap", "trainer-code")["metadata"]["uid"]
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "trainer-code", "uid": uid, "controller": True}
    lost = {"ownerReferences": [owner], "finalizers": [], "labels": {"batch.kubernetes.io/job-name": None}}
    namespace.kubectl("patch", "pod", stale, "--type=merge", "-p", json.dumps({"metadata": lost}))
    check_refused(stale)
    namespace.kubectl("delete", "pod", stale)
    current = running(namespace, "earlier-0", besides=stale)
    check_served(release, lambda: namespace.logs(current))
    assert max(digests(namespace.logs(stale))) < min(digests(namespace.logs(current)))

    namespace.apply(job("run", STAND_IN_IMAGE, "--seed", 1, name="later", pods=1))
    check_refused(current)
    namespace.kubectl("delete", "pod", current)
    check_refused(running(namespace, "earlier-0", besides=current))
    check_served(release, lambda: namespace.logs("later"), release.ask().version)


def test_train_as_pid_1_reaps_orphans_and_moves_a_kept_home(namespace, release):
    def start(site):
        train = ["patchswarm", "train", "--dir=/scratch/patchswarm", "--reconfigure", f"--site={site}"]
        pod["containers"][0] |= {"command": train, "args": ["sh", "-c", "(true &); echo begun; exec sleep 1d"]}
        namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": site}, "spec": pod})

    pod = job("run", STAND_IN_IMAGE)[-1]["spec"]["template"]["spec"]
    pod |= {"hostname": "trainer-0", "shareProcessNamespace": False}
    pod["volumes"][0] = {"name": "scratch", "persistentVolumeClaim": {"claimName": "scratch"}}
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kind = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    namespace.apply(CODE, kind | {"metadata": {"name": "scratch"}, "spec": claim})
    for site in ("east", "west"):
        start(site)
        until(lambda site=site: "begun" in namespace.logs(site), "the command", SLOW_S)
        node = tomllib.loads(namespace.exec(site, "sh", "-c", "cat /scratch/patchswarm/*/config.toml"))["node"]
        assert node["advertise"][0].partition(":")[0] == address_of(namespace, site)
        assert site in release.patchswarm("peers")
        assert "zombie" not in namespace.exec(site, "sh", "-c", "cat /proc/[0-9]*/status", check=False)
        namespace.kubectl("delete", "pod", site, "--timeout=2m")

    namespace.kubectl("scale", "statefulset/run-head", "--replicas=0")
    namespace.kubectl("wait", "--for=delete", "pod/run-head-0", "--timeout=2m")
    pod["hostname"] = "trainer-1"
    start("north")
    until(lambda: "waiting for the head" in namespace.logs("north"), "the join")
    namespace.kubectl("delete", "pod", "north", "--timeout=1m")
    namespace.kubectl("scale", "statefulset/run-head", "--replicas=1")
