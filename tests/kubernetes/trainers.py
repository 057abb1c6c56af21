"""Fill in the trainer examples, so that they run pod_trainer.py on CPUs."""

import copy
import json
import secrets
from pathlib import Path

import yaml

EXAMPLES = Path(__file__).parents[2] / "scripts/deploy/helm/examples"
SCRIPT = "/code/train.py"
RAY_TOKEN = secrets.token_hex(32)
CODE = {
    "apiVersion": "v1",
    "kind": "ConfigMap",
    "metadata": {"name": "trainer-code"},
    "data": {"train.py": Path(__file__).with_name("pod_trainer.py").read_text()},
}


def job(release, image, *arguments, name="trainer", pods=2):
    """Return the objects of job.yaml for a release's name. The pods' names begin with NAME-INDEX."""
    edits = {
        "name: trainer}": f"name: {name}}}",
        "subdomain: trainer": f"subdomain: {name}",
        "trainer-0.trainer": f"{name}-0.{name}",
        "&pods 2": f"&pods {pods}",
        "--nnodes=2": f"--nnodes={pods}",
        "--nproc-per-node=gpu": "--nproc-per-node=1",
        "[train.py]": json.dumps([SCRIPT, *map(str, arguments)]),
    }
    service, workload = example("job.yaml", release, image, edits)
    fit(workload["spec"]["template"]["spec"])
    return [CODE, service, workload]


def ray_pod(release, image, name, head=None):
    """Return the pod that KubeRay 1.7 makes from rayjob.yaml: Ray's head, or a worker of the head at an address."""
    (ray_job,) = example("rayjob.yaml", release, image, {})
    assert ray_job["metadata"]["annotations"]["ray.io/overwrite-container-cmd"] == "true", "it keeps our command"
    cluster = ray_job["spec"]["rayClusterSpec"]
    group = cluster["workerGroupSpecs"][0] if head else cluster["headGroupSpec"]
    fit(pod := group["template"]["spec"])
    (container,), address = pod["containers"], f"{head or '127.0.0.1'}:6379"
    container["resources"]["requests"]["cpu"] = "300m"  # Ray gives a node only 30 s to start
    container["env"] += [
        {"name": "RAY_USAGE_STATS_ENABLED", "value": "0"},
        {"name": "RAY_AUTH_MODE", "value": cluster["authOptions"]["mode"]},
        {"name": "RAY_AUTH_TOKEN", "value": RAY_TOKEN},
    ]
    if head:
        copied = {key: copy.deepcopy(container[key]) for key in ("image", "env", "securityContext", "volumeMounts")}
        wait = ["bash", "-c", f"until ray health-check --address {address}; do sleep 5; done"]
        pod["initContainers"] = [{"name": "wait-gcs-ready", "command": wait, **copied}]
    options = {"dashboard-agent-listen-port": 52365, "metrics-export-port": 8080, **group["rayStartParams"]}
    options |= {"num-cpus": 1, "object-store-memory": 100_000_000}
    start = "ray start --block " + (f"--address={address}" if head else "--head --dashboard-host=0.0.0.0")
    start += "".join(f" --{key}={value}" for key, value in options.items())
    container["env"] += [
        {"name": "KUBERAY_GEN_RAY_START_CMD", "value": start},
        {"name": "RAY_ADDRESS", "value": address},
    ]
    probe = {"httpGet": {"path": "/api/healthz", "port": 52365}, "periodSeconds": 5, "timeoutSeconds": 5}
    container |= {"readinessProbe": probe, "livenessProbe": probe | {"failureThreshold": 120}}
    container["volumeMounts"].append({"name": "shared-mem", "mountPath": "/dev/shm"})
    pod["volumes"].append({"name": "shared-mem", "emptyDir": {"medium": "Memory"}})
    metadata = {"name": name, "labels": {"ray.io/cluster": "trainer-x7k2p"}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod}


def example(file, release, image, edits):
    text = (EXAMPLES / file).read_text()
    for old, new in (edits | {"name: run-": f"name: {release}-", "registry.example.com/trainer:1": image}).items():
        assert old in text
        text = text.replace(old, new)
    return list(yaml.safe_load_all(text))


def fit(pod):
    """Give a pod the trainer's code, and requests that the test cluster can meet."""
    (container,) = pod["containers"]
    container["resources"] = {"requests": {"cpu": "100m"}}
    container["volumeMounts"].append({"name": "code", "mountPath": "/code"})
    pod["volumes"].append({"name": "code", "configMap": {"name": "trainer-code"}})
