"""Namespaces, releases and traffic in the lab's cluster, driven through kubectl and helm."""

import contextlib
import http.client
import itertools
import json
import os
import secrets
import shutil
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from kubelab import images
from kubelab.cluster import KUBECONFIG
from kubernetes import pod_client
from kubernetes.pod_client import STREAM, Answer
from support.system.chart import CHART

ROOT = Path(__file__).parents[2]
SMALL_IMAGE, STAND_IN_IMAGE, VLLM_IMAGE = images.DAEMON, images.LAB, images.VLLM
SMALL_REQUESTS = {
    part: {"resources": {"requests": {"cpu": "50m", "memory": "64Mi"}}} for part in ("head", "routers", "hosts")
}
CHECKPOINT = """
import json, os, pathlib
header = json.dumps({"w": {"dtype": "BF16", "shape": [64, 64], "data_offsets": [0, 8192]}}).encode().ljust(128)
(folder := pathlib.Path("/tmp/step")).mkdir(exist_ok=True)
weights = bytes(byte % 64 for byte in os.urandom(8192))
(folder / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + weights)
(folder / "config.json").write_text("{}")
"""


def publish(release):
    release.namespace.exec(release.pods("head")[0], "python3", "-c", CHECKPOINT)
    release.patchswarm("publish", "/tmp/step", "--stream", STREAM)


def until(condition, what, timeout_s=300):
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {timeout_s} s for {what}"
        time.sleep(1)
    return result


def merged(values, more):
    both = {key for key in more if isinstance(values.get(key), dict) and isinstance(more[key], dict)}
    return values | more | {key: merged(values[key], more[key]) for key in both}


def is_ready(pod):
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Namespace:
    """A new namespace at a Pod Security level. It records every pod and its logs, because both go with the pod."""

    def __init__(self, name, level):
        self.name = f"{name}-{secrets.token_hex(2)}"
        self.folder = Path(tempfile.mkdtemp(prefix=f"kubernetes-{self.name}-"))
        self.environment = os.environ | {"KUBECONFIG": str(shutil.copy(KUBECONFIG, self.folder))}
        self.seen = {}
        """The last state of each pod that has ever been here, by its UID."""
        self.kubectl("config", "set-context", "--current", "--namespace", self.name)
        metadata = {"name": self.name, "labels": {"pod-security.kubernetes.io/enforce": level}}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
        until(lambda: self.items("serviceaccounts"), "the default account")
        self._followers = {}
        self._watch = self._start("get", "--raw", self._pods_watch, output=subprocess.PIPE)
        self._recorder = threading.Thread(target=self._record, daemon=True)
        self._recorder.start()

    def run(self, *command, input=None, check=True):  # noqa: A002
        words = list(map(str, command))
        done = subprocess.run(
            words, input=input or "", env=self.environment, cwd=ROOT, capture_output=True, text=True, check=False
        )
        assert not (check and done.returncode), f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stdout

    def kubectl(self, *arguments, **options):
        return self.run("kubectl", *arguments, **options)

    def helm(self, *arguments, **options):
        return self.run("helm", *arguments, **options)

    def shell(self, text):
        return self.run("bash", "-eo", "pipefail", "-c", text)

    def exec(self, pod, *command, **options):
        return self.kubectl("exec", "-i", pod, "--", *command, **options)

    def get(self, kind, name):
        return json.loads(self.kubectl("get", kind, name, "-o", "json"))

    def items(self, kind, selector=""):
        return json.loads(self.kubectl("get", kind, "-l", selector, "-o", "json"))["items"]

    def apply(self, *objects):
        """Apply YAML texts, objects or lists of objects."""
        flat = [each for given in objects for each in (given if isinstance(given, list) else [given])]
        text = "".join(f"---\n{each if isinstance(each, str) else json.dumps(each)}\n" for each in flat)
        self.kubectl("apply", "-f", "-", input=text)

    def logs(self, prefix=""):
        """Return the whole lines of all containers so far in pods whose names begin so, the oldest container first."""
        assert self._recorder.is_alive(), "the watch on pods has ended, so logs may be missing"
        texts = [file.read_text(errors="replace") for file in sorted(self.folder.glob(f"???-{prefix}*.log"))]
        return "".join(text[: text.rfind("\n") + 1] for text in texts)

    def records(self, prefix):
        return [json.loads(line) for line in self.logs(prefix).split("\n") if line.startswith('{"')]

    def install(self, name, values=None, *, wait=True):
        """Install the chart with one router and one stand-in engine, unless `values` say otherwise."""
        small = {"stream": STREAM, "image": STAND_IN_IMAGE, "modelSize": "10MB"}
        small |= merged(SMALL_REQUESTS, {"hosts": {"replicas": 1}, "routers": {"replicas": 1}})
        self.helm("install", name, CHART, "-f", "-", input=json.dumps(merged(small, values or {})))
        release = Release(self, name)
        if wait:
            release.wait()
        return release

    def close(self, *, keep_logs):
        if keep_logs:
            (self.folder / "events.txt").write_text(self.kubectl("events", check=False))
            (self.folder / "objects.txt").write_text(self.kubectl("describe", "all,pvc", check=False))
        self._watch.kill()
        self._recorder.join()
        for process in (self._watch, *self._followers.values()):
            with process:
                process.kill()
        self.kubectl("delete", "namespace", self.name, "--wait=false")
        self.kubectl("delete", "pods", "--all", "--now", "--wait=false")
        if not keep_logs:
            shutil.rmtree(self.folder)

    @property
    def _pods_watch(self):
        return f"/api/v1/namespaces/{self.name}/pods?watch=true&resourceVersion=0&timeoutSeconds=86400"

    def _start(self, *arguments, output):
        return subprocess.Popen(["kubectl", *arguments], env=self.environment, stdout=output, stderr=output)

    def _record(self):
        for line in self._watch.stdout:
            if not line.endswith(b"\n"):
                return
            pod = json.loads(line)["object"]
            name, status = pod["metadata"]["name"], pod["status"]
            self.seen[pod["metadata"]["uid"]] = pod
            for container in status.get("initContainerStatuses", []) + status.get("containerStatuses", []):
                if (key := container.get("containerID")) and key not in self._followers:
                    with (self.folder / f"{len(self._followers):03}-{name}.{container['name']}.log").open("w") as file:
                        self._followers[key] = self._start("logs", "-f", name, "-c", container["name"], output=file)


class Release:
    """An installed release of the chart."""

    def __init__(self, namespace, name):
        self.namespace, self.name = namespace, name
        self.selector = f"app.kubernetes.io/instance={name}"
        self.address = f"{name}-route.{namespace.name}.svc.cluster.local:8100"
        self.url = f"http://{self.address}"

    def upgrade(self, values, *, wait=True):
        self.namespace.helm("upgrade", self.name, CHART, "--reuse-values", "-f", "-", input=json.dumps(values))
        if wait:
            self.wait()

    def wait(self):
        """Wait until all pods are up to date and ready."""
        self.namespace.kubectl("rollout", "status", "statefulsets,deployments", "-l", self.selector, "--timeout=15m")

    def uninstall(self):
        self.namespace.helm("uninstall", self.name, "--cascade=foreground", "--wait")

    def pods(self, component):
        found = self.namespace.items("pods", f"{self.selector},app.kubernetes.io/component={component}")
        return [pod["metadata"]["name"] for pod in found if "deletionTimestamp" not in pod["metadata"]]

    def patchswarm(self, *arguments, **options):
        return self.namespace.exec(self.pods("head")[0], "patchswarm", *arguments, **options)

    def ask(self, version=None, timeout_s=600):
        """Repeat a request until it is answered, from `version` or a later one."""
        deadline = time.monotonic() + timeout_s
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=120)) as connection:
            while (answer := pod_client.complete(connection, weight_version={"min_version": version or 1})).error:
                assert time.monotonic() < deadline, f"{self.name} does not serve version {version}: {answer}"
                time.sleep(1)
        return answer

    def traffic(self, pause_s=0.5):
        return Traffic(self.namespace, f"client-{self.name}", self.address, pause_s)


class Traffic:
    """A pod that runs pod_client.py. Its first request has ended when the constructor returns."""

    def __init__(self, namespace, name, address, pause_s=0.5):
        self.namespace, self.name = namespace, name
        container = {
            "name": "client",
            "image": SMALL_IMAGE,
            "command": ["python", "-c", Path(pod_client.__file__).read_text(), address, str(pause_s)],
            "resources": {"requests": {"cpu": "10m"}},
            "securityContext": {
                "runAsNonRoot": True,
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        }
        spec = {"restartPolicy": "Never", "containers": [container]}
        namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
        until(self.requests, "the client's first request")

    def requests(self, since_s=0):
        found = (Answer(**record) for record in self.namespace.records(f"{self.name}."))
        return [each for each in found if each.ended_s > since_s]

    def answers(self, since_s=0):
        return [each for each in self.requests(since_s) if not each.error]

    def lost(self, since_s=0):
        return [each for each in self.requests(since_s) if each.error]

    def longest_gap_s(self, since_s=0):
        ends = [each.ended_s for each in self.answers()]
        return max((end - start for start, end in itertools.pairwise(ends) if end > since_s), default=0)

    def stop(self):
        self.namespace.kubectl("delete", "pod", self.name)
