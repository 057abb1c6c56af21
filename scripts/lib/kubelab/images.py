"""Put images on the cluster's node."""

from __future__ import annotations

import contextlib
import io
import json
import subprocess
import tarfile
from typing import Any, Final

from . import builds
from .builds import DAEMON, LAB, PAUSE, VLLM, full_name
from .cluster import Cluster
from .tools import CACHE, LabError, locked, run

__all__ = ["DAEMON", "LAB", "VLLM", "VLLM_ARGUMENTS", "load", "provide", "provide_release", "tag"]

VLLM_ARGUMENTS: Final = (
    "--max-model-len=1024", "--max-num-seqs=8", "--max-num-batched-tokens=256", "--enable-scale-out",
    "--kv-cache-memory-bytes=200000000", "--gpu-memory-utilization=0.05", "--enforce-eager",
)  # fmt: skip
"""What vLLM needs on a CPU. The model's attention heads must have size 64."""

_LAYOUT: Final = CACHE / "oci"
"""One uncompressed OCI layout for all images, so that podman exports each layer once."""


def provide(cluster: Cluster, *, rebuild: bool = True) -> None:
    """Build DAEMON, VLLM and LAB from the work tree, and load them. Without `rebuild`, keep those that the node has."""
    steps = {PAUSE: builds.build_bases, DAEMON: builds.build_daemon, VLLM: builds.build_vllm, LAB: builds.build_lab}
    with locked("images"):
        for image, build in steps.items():
            if rebuild or not _is_loaded(cluster, image):
                build()
                load(cluster, image)


def provide_release(cluster: Cluster, commit: str) -> tuple[str, str]:
    """Return the names of DAEMON and LAB with the package of a commit, which are built once. Call `provide` first."""
    names = {base: base.replace(":dev", f":{commit}") for base in (DAEMON, LAB)}
    with locked("releases"):
        for base, image in names.items():
            if not _is_loaded(cluster, image):
                builds.build_release(image, base, commit)
                load(cluster, image)
    return names[DAEMON], names[LAB]


def tag(cluster: Cluster, image: str, name: str) -> None:
    """Give a loaded image a further name."""
    run(*cluster.ctr("images", "tag", "--force", full_name(image), full_name(name)))


def load(cluster: Cluster, image: str) -> None:
    """Copy an image from podman to the node."""
    with locked("layout"):
        builds.podman("save", "--format=oci-dir", "--uncompressed", f"--output={_LAYOUT}", full_name(image))
        (entry,) = (
            each
            for each in json.loads((_LAYOUT / "index.json").read_text())["manifests"]
            if each.get("annotations", {}).get("org.opencontainers.image.ref.name") == full_name(image)
        )
        _import(cluster, image, entry)


def _import(cluster: Cluster, image: str, entry: dict[str, Any]) -> None:
    """Send containerd an archive with only the blobs that it lacks."""
    manifest = json.loads((_LAYOUT / _blob(entry["digest"])).read_text())
    needed = {each["digest"] for each in (entry, manifest["config"], *manifest["layers"])}
    needed -= set(run(*cluster.ctr("content", "ls", "--quiet")).split())
    named = entry | {"annotations": {"io.containerd.image.name": full_name(image)}}
    index, header = json.dumps({"schemaVersion": 2, "manifests": [named]}).encode(), tarfile.TarInfo("index.json")
    header.size = len(index)
    command = cluster.ctr("images", "import", "-")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as ctr:
        with contextlib.suppress(BrokenPipeError), tarfile.open(fileobj=ctr.stdin, mode="w|") as archive:
            archive.addfile(header, io.BytesIO(index))
            for name in ("oci-layout", *map(_blob, needed)):
                archive.add(_LAYOUT / name, name)
        output = ctr.communicate()[0]
    if ctr.returncode:
        raise LabError(f"containerd did not take {image}:\n{output.decode(errors='replace')}")


def _blob(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


def _is_loaded(cluster: Cluster, image: str) -> bool:
    return full_name(image) in run(*cluster.ctr("images", "ls", "--quiet")).split()
