"""An install of 0.4.0's manifests moves to the chart as the upgrade notes say, or only gets new images."""

import json
import re

import pytest
import yaml
from kubelab import images
from kubernetes import trainers
from kubernetes.harness import ROOT, SMALL_IMAGE, SMALL_REQUESTS, STAND_IN_IMAGE, STREAM, Release, merged, until

RELEASED = "73d1808"
HEAD, HOST = "patchswarm-head-0", "patchswarm-serve-0"
NOTES = (ROOT / "docs/reference/upgrade-notes.md").read_text()
PAGE = NOTES.partition("### From the Kubernetes manifests")[2].partition("\n## ")[0]
VALUES, RETIRE, INSTALL = re.findall(r"```\w+\n(.*?)```", PAGE, re.DOTALL)
LINUX = {"kubernetes.io/os": "linux"}
DAEMON_SET = {"enabled": True, "nodeSelector": LINUX} | SMALL_REQUESTS["hosts"]

PLAIN_TRAINER = """
import json, pathlib, sys, tempfile, numpy, patchswarm, xxhash
(base := pathlib.Path(tempfile.mkdtemp())).joinpath("config.json").write_text("{}")
publisher = patchswarm.Publisher("policy", side_files=base)
for step in map(int, sys.argv[1:]):
    weights = numpy.random.default_rng(0).random((256, 256), numpy.float32)
    weights[0] += step
    version = publisher.publish({"w": weights})
    print(json.dumps({"version": version, "digest": xxhash.xxh3_64_hexdigest(weights)}), flush=True)
"""
MODEL_BYTES = 256 * 1024
STATE = """
import hashlib, http.client, json, os, pathlib, socket, tomllib
home = pathlib.Path(os.environ["PATCHSWARM_HOME"])
address = home / tomllib.loads((home / "config.toml").read_text()).get("local", {}).get("socket", "patchswarm.sock")
api = http.client.HTTPConnection("localhost")
api.sock = socket.socket(socket.AF_UNIX)
api.sock.connect(str(address))
def get(path):
    api.request("GET", path)
    return api.getresponse().read().decode()
received = [line.split()[-1] for line in get("/metrics").splitlines() if line.startswith("patchswarm_received_bytes")]
cluster = hashlib.sha256((home / "keys/ca.crt").read_bytes()).hexdigest()
print(json.dumps({"identity": [cluster, json.loads(get("/v1/node"))["node"]], "received": sum(map(float, received))}))
"""


class Install:
    """The released manifests, with the edits that their manual asked for, and host paths for this namespace."""

    def __init__(self, namespace, small, engine):
        self.namespace, self.images, self.release = namespace, (small, engine), Release(namespace, "patchswarm")
        self.home_path, self.slot_path = (f"{each}/patchswarm-{namespace.name}" for each in ("/var/lib", "/dev/shm"))

    def read(self, name):
        text = self.namespace.run("git", "show", f"{RELEASED}:scripts/deploy/k8s/{name}.yaml")
        for old, new in {
            "patchswarm:0.4.0": self.images[0],
            "patchswarm-vllm:0.4.0|your-trainer": self.images[1],
            "qwen": STREAM,
            "16GB|1TB": "10MB",
            "replicas: 2\n": "replicas: 1\n",
            r"requests: \{cpu.*?\}": f"requests: {SMALL_REQUESTS['head']['resources']['requests']}",
            "timeoutSeconds: 10": "timeoutSeconds: 60",
            r"\{storage: \w+": "{storage: 5Gi",
            r"nodeSelector: \{.*\}": f"nodeSelector: {LINUX}",
            "/dev/shm/patchswarm": self.slot_path,
            "path: /var/lib/patchswarm": f"path: {self.home_path}",
            "/run/patchswarm-head": f"/run/{self.namespace.name}",
        }.items():
            text = re.sub(old, new, text)
        return text

    def start(self, *hosts):
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        metadata = {"name": "checkpoints"}
        self.namespace.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim})
        self.apply_head()
        token = self.head("invite", "--uses", 100).strip()
        self.namespace.kubectl("create", "secret", "generic", "patchswarm-join", f"--from-literal=token={token}")
        self.namespace.apply(*map(self.read, ("route", *hosts)))

    def apply_head(self):
        self.namespace.apply(self.read("head").replace("replicas: 1", "replicas: 0"))  # saves a start before the patch
        self.namespace.kubectl("patch", "statefulset", "patchswarm-head", "--patch", self.read("patches/route"))
        self.namespace.kubectl("scale", "statefulset", "patchswarm-head", "--replicas=1")
        self.wait("statefulset/patchswarm-head")

    def wait(self, workloads):
        self.namespace.kubectl("rollout", "status", workloads, "--timeout=15m")

    def head(self, *arguments):
        return self.namespace.exec(HEAD, "patchswarm", *arguments)

    def states(self, part, *pods):
        return [json.loads(self.namespace.exec(pod, "python3", "-c", STATE))[part] for pod in pods]

    def train_beside_head(self, name, *command):
        pod = yaml.safe_load(self.read("trainer")) | {"metadata": {"name": name}}
        trainers.fit(pod["spec"])
        pod["spec"]["containers"][0]["command"] = list(command)
        pod["spec"]["containers"][0]["env"].append({"name": "PATCHSWARM_STREAM", "value": STREAM})
        self.namespace.apply(trainers.CODE, pod)

    def assert_serves(self, version):
        def published():
            lines = self.namespace.records("trainer")
            return {each["version"]: each["digest"] for each in lines if "digest" in each}.get(version)

        digest = until(published, f"the trainer's version {version}", 600)
        answer = self.release.ask(version)
        assert (answer.version, answer.text) == (version, digest)
        return digest

    def paste(self, block, values):
        mine = {"stream": STREAM, "image": STAND_IN_IMAGE, "modelSize": "10MB"}
        mine |= merged(SMALL_REQUESTS, {"hosts": {"replicas": 1}, "routers": {"replicas": 1}})
        file = self.namespace.folder / "values.yaml"
        file.write_text(json.dumps(merged(merged(yaml.safe_load(VALUES), mine), values)))
        self.namespace.shell(block.replace("values.yaml", str(file)))


def plain_job(release, *steps):
    *_, job = trainers.job(release, STAND_IN_IMAGE, pods=1)
    (container,) = job["spec"]["template"]["spec"]["containers"]
    container["command"][container["command"].index("torchrun") :] = ["python3", "-c", PLAIN_TRAINER]
    container["args"] = list(steps)
    return [trainers.CODE, job]


@pytest.fixture
def install(cluster, new_namespace):
    released = images.provide_release(cluster, RELEASED)
    return Install(new_namespace("migration", "privileged"), *released)


def test_the_chart_takes_over_the_cluster_with_its_nodes_versions_and_pins(install):
    def versions():
        listed = json.loads(install.head("versions", "--stream", STREAM, "--json"))["versions"]
        return {each["version"]: (each["manifest"], each["pinned"]) for each in listed}

    namespace = install.namespace
    install.start("serve")
    install.train_beside_head("trainer-old", "python3", "-c", PLAIN_TRAINER, "1", "2", "3")
    install.assert_serves(3)
    install.head("pin", "--stream", STREAM, "--version", 1)
    # No host follows this stream, and its base goes with the pod. So its only copy is in the node's RAM.
    install.head("pull", "--stream", STREAM, "--out", "/tmp/lone")
    install.head("publish", "--stream", "lone", "--base", "/tmp/lone")
    lone = namespace.exec(HEAD, "sh", "-c", "sha256sum /tmp/lone/*")
    before = install.states("identity", HEAD, HOST), versions()
    assert [before[1][number][1] for number in (1, 2, 3)] == [True, False, False]
    assert install.states("received", HOST)[0] > MODEL_BYTES / 2

    install.paste(RETIRE, {})
    install.paste(INSTALL, {})

    install.assert_serves(3)
    assert (install.states("identity", HEAD, HOST), versions()) == before
    install.head("pull", "--stream", "lone", "--out", "/tmp/lone")
    assert namespace.exec(HEAD, "sh", "-c", "sha256sum /tmp/lone/*") == lone
    namespace.apply(plain_job("patchswarm", "4"))
    install.assert_serves(4)
    assert max(install.states("received", HEAD, HOST)) < MODEL_BYTES / 10
    for version, old in enumerate(namespace.records("trainer-old")[:2], 5):
        install.head("rollback", "--stream", STREAM, "--to", old["version"])
        assert install.release.ask(version).text == old["digest"]


def test_an_engine_on_two_pods_and_the_daemon_set_keep_their_homes_in_a_sharded_run(install):
    namespace = install.namespace
    renamed = {"patchswarm-group-0": HOST, "patchswarm-group-1": "patchswarm-serve-rank1-0"}
    install.start("serve-group", "rollouts")
    install.train_beside_head("trainer-old", "torchrun", "--nproc-per-node=2", trainers.SCRIPT, "--steps=2")
    install.assert_serves(2)
    install.wait("daemonsets")
    before = install.states("identity", *renamed, "daemonset/patchswarm")
    rename = "scripts/deploy/helm/rename_claim"
    assert "still uses" in namespace.shell(f"! {rename} home-patchswarm-group-0 home-{HOST} 2>&1")

    paths = {"homePath": install.home_path, "slotPath": install.slot_path}
    values = {"engine": {"pods": 2}, "daemonSet": DAEMON_SET | paths}
    install.paste(RETIRE, values)
    assert "another claim" in namespace.shell(f"! {rename} home-patchswarm-group-0 home-{HEAD} 2>&1")
    for old, new in renamed.items():
        for claim in "home", "cache":
            namespace.run(rename, f"{claim}-{old}", f"{claim}-{new}")
    namespace.kubectl("delete", "daemonset", "patchswarm")
    install.paste(INSTALL, values)

    install.assert_serves(2)
    namespace.apply(trainers.job("patchswarm", STAND_IN_IMAGE, "--steps=1", pods=1))
    install.assert_serves(3)
    hosts = [*renamed.values(), "daemonset/patchswarm-node"]
    namespace.exec(
        hosts[-1], "python3", "-c", f"import patchswarm; assert patchswarm.Client().wait('{STREAM}', 3, 120)"
    )
    assert install.states("identity", *hosts) == before
    assert max(install.states("received", *hosts)) < MODEL_BYTES / 10


def test_the_old_manifests_work_with_the_new_images(install):
    pods = HEAD, HOST, "daemonset/patchswarm"
    install.start("serve", "rollouts")
    install.train_beside_head("trainer-old", "python3", "-c", PLAIN_TRAINER, "1")
    install.assert_serves(1)
    install.wait("daemonsets")
    before = install.states("identity", *pods)

    install.images = SMALL_IMAGE, STAND_IN_IMAGE
    install.namespace.apply(install.read("serve"), install.read("rollouts"))
    install.wait("statefulsets,daemonsets")
    install.apply_head()

    running = install.namespace.items("pods", "app.kubernetes.io/name=patchswarm")
    assert {each["image"] for pod in running for each in pod["spec"]["containers"]} == set(install.images)
    install.train_beside_head("trainer-new", "python3", "-c", PLAIN_TRAINER, "2")
    install.assert_serves(2)
    assert install.states("identity", *pods) == before
    assert max(install.states("received", *pods)) < MODEL_BYTES / 10


def test_another_pod_reads_the_weights_in_the_folders_of_a_new_daemon_set(new_namespace):
    namespace = new_namespace("daemon-set", "privileged")
    namespace.install("run", {"hosts": {"replicas": 0}, "daemonSet": DAEMON_SET | {"port": 7350}}, wait=False)
    namespace.apply(plain_job("run", "1"))
    namespace.kubectl("rollout", "status", "daemonset/run-node", "--timeout=15m")
    paths = {"home": f"/var/lib/patchswarm-{namespace.name}.run", "slots": f"/dev/shm/patchswarm-{namespace.name}.run"}
    read = f"""
import json, pathlib, patchswarm, xxhash
with patchswarm.Client().lease("{STREAM}") as lease:
    (file,) = pathlib.Path(lease.path).glob("*.safetensors")
    print(json.dumps(dict(version=1, digest=xxhash.xxh3_64_hexdigest(file.read_bytes()[-{MODEL_BYTES}:]))))
"""
    container = {"name": "engine", "image": SMALL_IMAGE, "command": ["python", "-c", read]} | SMALL_REQUESTS["hosts"]
    container["env"] = [{"name": "PATCHSWARM_HOME", "value": paths["home"]}]
    container["volumeMounts"] = [{"name": name, "mountPath": path, "readOnly": True} for name, path in paths.items()]
    spec = {"containers": [container], "securityContext": {"runAsUser": 1234, "supplementalGroups": [10001]}}
    spec["volumes"] = [{"name": name, "hostPath": {"path": path, "type": "Directory"}} for name, path in paths.items()]
    namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "engine"}, "spec": spec})
    assert until(lambda: namespace.records("engine"), "the engine's read")[0] in namespace.records("trainer")
