"""A release under training and traffic, and what must hold for it."""

import base64
import itertools
import json
import re

import torch
from kubernetes import pod_trainer
from kubernetes.harness import until
from kubernetes.pod_client import PROMPT, STREAM
from transformers import LlamaConfig, LlamaForCausalLM

ROUNDING = 0.1
"""Over 300 steps, BF16 moves the top logprobs by up to 0.07, and a step moves one by 0.17 or more."""

DIGEST_OF_FILES = """
import json, pathlib, sys, xxhash
tensors = {}
for file in pathlib.Path(sys.argv[1]).glob("*.safetensors"):
    data = file.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    for name, entry in json.loads(data[8:start]).items():
        if name != "__metadata__":
            tensors[name] = data[start:][slice(*entry["data_offsets"])]
print(xxhash.xxh3_64_hexdigest(b"".join(tensors[name] for name in sorted(tensors))))
"""


class Run:
    """`trainer` is the name of a Job that trains pod_trainer.py's Llama from `seed`."""

    def __init__(self, release, trainer, seed):
        self.release, self.namespace, self.trainer = release, release.namespace, trainer
        self.traffic = release.traffic()
        self._weights = pod_trainer.steps("llama", seed)
        self._model = LlamaForCausalLM(LlamaConfig(**pod_trainer.LLAMA)).float().requires_grad_(requires_grad=False)
        self._digests, self._logprobs, self._signed, self._tokens = {}, {}, set(), set()
        self._checked_s = 0

    def steps(self):
        """Return a record for each publish that has returned."""
        return [each for each in self.namespace.records(f"{self.trainer}-0-") if "step" in each and "seed" in each]

    def latest(self):
        return max((each["version"] for each in self.steps()), default=0)

    def train(self, steps):
        version = self.latest() + steps
        until(lambda: self.latest() >= version, f"the trainer to publish version {version}")
        return version

    def advance(self):
        """Wait until a step that has not begun yet is on every host, and has answered the client."""
        version = self.train(2)
        self.wait_for(version)
        until(lambda: any(each.version >= version for each in self.traffic.answers()), f"an answer from {version}")

    def wait_for(self, version):
        hosts = len(self.release.pods("serve"))
        self.release.patchswarm("wait", "--stream", STREAM, "--version", version, "--hosts", hosts, "--timeout", "10m")

    def hosts(self):
        listed = json.loads(self.release.patchswarm("fleet", "--stream", STREAM, "--json"))["hosts"]
        return [each for each in listed if each["online"] and each["gateways"]]

    def check(self):
        self.check_steps()
        self.check_answers()
        self.check_tokens()

    def check_steps(self):
        """The trainer got each number once, and the head has had exactly one version under it."""
        told = [(each["version"], each["step"]) for each in self.steps()]
        assert told == [(number, number) for number in range(1, len(told) + 1)]
        listed = json.loads(self.release.patchswarm("versions", "--stream", STREAM, "--json"))["versions"]
        self._signed |= {(each["version"], each["label"], each["manifest"]) for each in listed}
        signed = [(version, label) for version, label, _ in sorted(self._signed) if version <= len(told)]
        assert signed == [(version, f"step {step}") for version, step in told]

    def check_answers(self):
        """Each answer comes from this trainer's weights, at the version that it names."""
        for answer in self.traffic.answers(self._checked_s):
            self._checked_s = answer.ended_s
            self._replay(answer.end_version + 1)
            named = range(answer.version, answer.end_version + 1)
            if answer.logprobs:  # vLLM; the stand-in answers with a digest
                errors = {version: self._error(answer, version) for version in self._logprobs}
                closest = min(errors, key=errors.get)
                assert closest in named, (answer, errors)
                assert errors[closest] < ROUNDING, answer
            else:
                assert answer.text in [self._digests[version] for version in named], answer

    def check_bytes(self):
        """Each host has the bytes of the trainer's last step."""
        last = self.steps()[-1]
        self.wait_for(last["version"])
        for pod in self.release.pods("serve"):
            out = f"/tmp/version-{last['version']}"
            self.namespace.exec(pod, "patchswarm", "pull", "--stream", STREAM, "--out", out)
            assert self.namespace.exec(pod, "python3", "-c", DIGEST_OF_FILES, out).strip() == last["digest"], pod

    def check_tokens(self):
        """No token that the release has ever had is shown outside its Secret."""
        namespace, name = self.namespace, self.release.name
        for secret in ("join", "publish"):
            for encoded in namespace.get("secret", f"{name}-{secret}")["data"].values():
                self._tokens |= {encoded, base64.b64decode(encoded).decode().strip()}
        places = {
            "the logs": namespace.logs(),
            "helm get all": namespace.helm("get", "all", name),
            "the pods": json.dumps(namespace.seen.copy()),
            "other objects": namespace.kubectl("get", "statefulsets,jobs,configmaps,events", "-o", "json"),
        }
        pattern = re.compile("|".join(map(re.escape, self._tokens)))
        assert [place for place, text in places.items() if pattern.search(text)] == []

    def _replay(self, version):
        for weights in itertools.islice(self._weights, max(0, version - len(self._digests))):
            step = len(self._digests) + 1
            self._digests[step] = pod_trainer.digest(weights)
            self._model.load_state_dict(weights)
            self._logprobs[step] = self._model(torch.tensor([PROMPT])).logits[0, -1].log_softmax(0).tolist()

    def _error(self, answer, version):
        expected = self._logprobs[version]
        return max(abs(value - expected[int(key.removeprefix("token_id:"))]) for key, value in answer.logprobs.items())
