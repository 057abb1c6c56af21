"""The cluster's DNS and its default storage class. This program runs inside the cluster and follows the API server."""

from __future__ import annotations

import http.client
import json
import queue
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from .tools import API_PORT, NODE, NODE_IP, LabError

Object = dict[str, Any]
Objects = Mapping[tuple[str, str], Object]
"""By namespace and name."""

_SERVICES: Final = "/api/v1/services"
_SLICES: Final = "/apis/discovery.k8s.io/v1/endpointslices"
_CLAIMS: Final = "/api/v1/persistentvolumeclaims"
_VOLUMES: Final = "/api/v1/persistentvolumes"
_CLASS: Final = "standard"
_PROVISIONER: Final = "kubelab/folders"
_FOLDERS: Final = Path("/var/lib/volumes")
_HOSTS: Final = Path("/run/cluster-hosts")


def records(services: Objects, slices: Objects) -> Iterator[tuple[str, str]]:
    """Yield the address and name of each A record. A pod's own name comes first, so that reverse look-ups give it."""
    for (namespace, name), service in services.items():
        if (address := service["spec"].get("clusterIP", "None")) != "None":
            yield address, f"{name}.{namespace}.svc.cluster.local"
    for (namespace, _), part in slices.items():
        name = part["metadata"].get("labels", {}).get("kubernetes.io/service-name")
        if (namespace, name) not in services:
            continue
        domain = f"{name}.{namespace}.svc.cluster.local"
        for endpoint in part.get("endpoints") or []:
            if endpoint.get("conditions", {}).get("ready", True):  # also true with publishNotReadyAddresses
                address = endpoint["addresses"][0]
                yield address, f"{endpoint.get('hostname') or address.replace('.', '-')}.{domain}"
                if services[namespace, name]["spec"].get("clusterIP") == "None":
                    yield address, domain


def _provision(claim: Object) -> None:
    spec, name = claim["spec"], f"pvc-{claim['metadata']['uid']}"
    if spec.get("volumeName") or spec.get("storageClassName") != _CLASS or "ReadWriteMany" in spec["accessModes"]:
        return
    (_FOLDERS / name).mkdir(mode=0o755, parents=True, exist_ok=True)
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}
    volume = {
        "accessModes": spec["accessModes"],
        "capacity": spec["resources"]["requests"],
        "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
        "local": {"path": str(_FOLDERS / name)},  # hostPath would ignore fsGroup
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        "persistentVolumeReclaimPolicy": "Delete",
        "storageClassName": _CLASS,
    }
    metadata = {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": _PROVISIONER}}
    _request("POST", _VOLUMES, {"metadata": metadata, "spec": volume}).close()


def _reclaim(volume: Object) -> None:
    spec, name = volume["spec"], volume["metadata"]["name"]
    state = volume["status"].get("phase"), spec["persistentVolumeReclaimPolicy"], spec.get("storageClassName")
    if state == ("Released", "Delete", _CLASS):
        shutil.rmtree(_FOLDERS / name, ignore_errors=True)
        _request("DELETE", f"{_VOLUMES}/{name}").close()


def _request(method: str, path: str, body: Object | None = None) -> http.client.HTTPResponse:
    """Call the API server. Creating or deleting something twice is no error."""
    connection = http.client.HTTPSConnection(NODE_IP, API_PORT, context=ssl.create_default_context(cafile="ca.crt"))
    headers = {"Authorization": f"Bearer {Path('token').read_text().strip()}", "Content-Type": "application/json"}
    connection.request(method, path, json.dumps(body) if body else None, headers | {"Connection": "close"})
    response = connection.getresponse()
    if response.status >= 400 and response.status not in {http.client.NOT_FOUND, http.client.CONFLICT}:
        raise LabError(f"{method} {path}: {response.read().decode()}")
    return response


def _key(item: Object) -> tuple[str, str]:
    return item["metadata"].get("namespace", ""), item["metadata"]["name"]


def _watch(path: str, changes: queue.SimpleQueue[tuple[str, Objects]]) -> None:
    """Report all objects of a kind after each change."""
    while True:
        try:
            with _request("GET", path) as response:
                listed = json.load(response)
            items = {_key(item): item for item in listed["items"]}
            changes.put((path, dict(items)))
            with _request("GET", f"{path}?watch=1&resourceVersion={listed['metadata']['resourceVersion']}") as lines:
                for event in map(json.loads, lines):
                    if event["type"] == "ERROR":
                        break
                    items[_key(event["object"])] = event["object"]
                    if event["type"] == "DELETED":
                        del items[_key(event["object"])]
                    changes.put((path, dict(items)))
        except (OSError, ValueError, http.client.HTTPException, LabError) as error:
            print(f"watching {path}: {error}", file=sys.stderr)
            time.sleep(1)


def main() -> None:
    """Serve until dnsmasq ends."""
    _HOSTS.touch()
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # dnsmasq inherits this until it has its own handler
    options = ["--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--address=/#/"]
    options += ["--local=/cluster.local/", "--local-ttl=5", f"--addn-hosts={_HOSTS}", "--log-facility=-"]
    dnsmasq = subprocess.Popen(["dnsmasq", *options, "--bind-interfaces", f"--listen-address={NODE_IP}"])
    metadata = {"name": _CLASS, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    storage_class = {"metadata": metadata, "provisioner": _PROVISIONER}
    _request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class).close()

    known: dict[str, Objects] = {path: {} for path in (_SERVICES, _SLICES, _CLAIMS, _VOLUMES)}
    changes: queue.SimpleQueue[tuple[str, Objects]] = queue.SimpleQueue()
    for path in known:
        threading.Thread(target=_watch, args=(path, changes), daemon=True).start()
    while dnsmasq.poll() is None:
        known.update(changes.get() for _ in range(max(1, changes.qsize())))
        hosts = "".join(f"{address} {name}\n" for address, name in records(known[_SERVICES], known[_SLICES]))
        if hosts != _HOSTS.read_text():
            _HOSTS.with_suffix(".new").write_text(hosts)
            _HOSTS.with_suffix(".new").replace(_HOSTS)
            dnsmasq.send_signal(signal.SIGHUP)
        try:
            for claim in known[_CLAIMS].values():
                _provision(claim)
            for volume in known[_VOLUMES].values():
                _reclaim(volume)
        except (OSError, http.client.HTTPException, LabError) as error:
            print(error, file=sys.stderr)
            time.sleep(1)
            if changes.empty():
                changes.put(("retry", {}))


if __name__ == "__main__":
    main()
