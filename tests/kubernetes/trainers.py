"""Fill in the trainer examples, so that they run pod_trainer.py on CPUs."""

import json
from pathlib import Path

import yaml

EXAMPLES = Path(__file__).parents[2] / "scripts/deploy/helm/examples"
SCRIPT = "/code/train.py"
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
