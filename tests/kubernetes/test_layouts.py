"""Engines on several pods, hosts in a second cluster, metrics, and upgrades that depend on the cluster's state."""

import json
import urllib.error
import urllib.request

import pytest
import yaml
from kubelab.tools import NODE_IP
from kubernetes.harness import CHART, SMALL_REQUESTS, STAND_IN_IMAGE, STREAM, Release, merged, publish, until


def test_engines_on_two_pods_are_upgraded_one_at_a_time_and_never_mixed(namespace):
    run = namespace.install("run", {"engine": {"pods": 2}, "hosts": {"replicas": 2}})
    publish(run)
    run.patchswarm("wait", "--stream", STREAM, "--version", 1, "--hosts", 2, "--timeout", "10m")
    run.ask()
    traffic = run.traffic()

    run.upgrade({"engine": {"args": ["--seed=2"]}})
    pods = namespace.items("pods", "app.kubernetes.io/component=serve")
    assert [pod["spec"]["containers"][0]["args"][-1] for pod in pods] == ["--seed=2"] * 4
    for pod in pods:  # an old pod that had met a new one would have started a second time
        assert namespace.logs(pod["metadata"]["name"]).count('"starting vllm on version 1"') == 2

    run.upgrade({"hosts": {"nodeSelector": {"no-such": "node"}}}, wait=False)
    until(lambda: namespace.kubectl("get", "pods").count("Pending") == 2, "one engine to be stuck")
    namespace.helm("rollback", "run", "--wait", "--timeout=10m")
    assert namespace.get("pod", "run-serve-0")["metadata"]["uid"] == pods[0]["metadata"]["uid"]
    with pytest.raises(AssertionError, match="stops all engines at once"):
        run.upgrade({"engine": {"pods": 1}})
    publish(run)
    run.ask(2)
    assert traffic.lost() == []


def test_hosts_of_a_second_cluster_serve_through_the_exposed_addresses(new_namespace, cluster, request):
    """A pod that reaches neither DNS nor other pods stands in for that cluster. Both releases have one name."""
    first, second = new_namespace("first"), new_namespace("second")
    run = first.install("run", {"hosts": {"replicas": 0}, "routers": {"replicas": 2}, "expose": {"type": "NodePort"}})
    services = [first.get("service", f"run-{name}-external") for name in ("head", "route-0", "route-1")]
    ports = [each["spec"]["ports"][0]["nodePort"] for each in services]
    head, *routers = (f"{NODE_IP}:{port}" for port in ports)
    run.upgrade({"expose": {"head": head, "routers": routers}})
    publish(run)

    second.kubectl("create", "configmap", "dns", "--from-literal=none=nameserver 127.0.0.1")
    hosts = {
        "volumes": [{"name": "dns", "configMap": {"name": "dns"}}],
        "volumeMounts": [{"name": "dns", "mountPath": "/etc/resolv.conf", "subPath": "none"}],
    }
    second.install("run", {"join": {"secret": "copy"}, "site": "second", "hosts": hosts}, wait=False)
    host = until(lambda: second.kubectl("get", "pods", "-o", "jsonpath={.items[*].status.podIP}"), "the host's address")
    pods = ",".join(pod["status"]["podIP"] for pod in first.items("pods"))
    rule = "PREROUTING", "-t", "raw", "-s", host, "-d", pods, "-j", "DROP"  # before a node port becomes a pod's address
    cluster.run("iptables", "-A", *rule)
    request.addfinalizer(lambda: cluster.run("iptables", "-D", *rule))
    second.apply(first.get("secret", "run-join") | {"metadata": {"name": "copy"}})
    publish(run)
    for url in first.get("configmap", "run-trainer")["data"]["PATCHSWARM_ROUTERS"].split(","):
        run.address = url.removeprefix("http://")
        assert run.ask(2).version == 2
    sockets = [line.split() for line in second.exec("run-serve-0", "cat", "/proc/net/tcp").splitlines()]
    assert set(ports[1:]) <= {int(each[2].split(":")[1], 16) for each in sockets if each[3] == "01"}


TOKENS = {
    "open": {},
    "variable": {"env": {"PATCHSWARM_GATEWAY_TOKEN": {"secretKeyRef": {"name": "gateway", "key": "token"}}}},
    "file": {
        "args": ["--token-file", "/gateway/token"],
        "volumes": [{"name": "token", "secret": {"secretName": "gateway"}}],
        "volumeMounts": [{"name": "token", "mountPath": "/gateway"}],
    },
}


@pytest.mark.parametrize("hosts", TOKENS.values(), ids=TOKENS)
def test_rendered_objects_run_without_helm_and_the_sidecars_serve_only_metrics(namespace, hosts):
    namespace.kubectl("create", "secret", "generic", "gateway", '--from-literal=token= a "long" $token #100%\r\n')
    values = {"stream": STREAM, "image": STAND_IN_IMAGE, "modelSize": "10MB", "monitoring": {"enabled": True}}
    values |= merged(SMALL_REQUESTS, {"hosts": hosts | {"replicas": 1}, "routers": {"replicas": 1}})
    objects = yaml.safe_load_all(namespace.helm("template", "run", CHART, "-f", "-", input=json.dumps(values)))
    namespace.apply([each for each in objects if each and "coreos" not in each["apiVersion"]])
    run = Release(namespace, "run")
    run.wait()
    publish(run)
    if not hosts:
        run.ask()

    def get(pod, path, port=7343):
        address = namespace.get("pod", f"run-{pod}-0")["status"]["podIP"]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{address}:{port}{path}") as page:
            return page.read().decode()

    assert "patchswarm_durable_version{" in get("head", "/metrics")
    until(lambda: "patchswarm_lag_seconds{" in get("serve", "/metrics"), "the host's lag")
    assert "patchswarm_peers{" in get("route", "/metrics")
    assert "patchswarm_gateway_" in get("serve", "/patchswarm/metrics")
    assert "patchswarm_route_queued_requests{" in get("route", "/patchswarm/router/metrics")
    refused = [("403", "head", "/v1/streams"), ("403", "serve", "/v1/models")]
    refused += [("401", "serve", "/patchswarm/metrics", 9000)] if hosts else []
    for status, *request in refused:
        with pytest.raises(urllib.error.HTTPError, match=status) as refusal:
            get(*request)
        refusal.value.close()
    namespace.kubectl("delete", "pods", "--all", "--timeout=2m")  # no sidecar sits out the grace period


def test_an_upgrade_respects_kubectl_scale_and_the_claims(namespace):
    values = {"join": {"secret": "none"}, "site": "b", "modelSize": "16GB", "hosts": {"nodeSelector": {"no": "node"}}}
    run = namespace.install("run", values, wait=False)

    def after(values):
        run.upgrade(values, wait=False)
        spec = namespace.get("statefulset", "run-serve")["spec"]
        return spec["replicas"], spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"]

    assert after({"hosts": {"replicas": 2}}) == (2, "40Gi")
    namespace.kubectl("scale", "statefulset", "run-serve", "--replicas=0")
    assert after({"modelSize": "8GB"}) == (0, "40Gi")
    namespace.helm("upgrade", "run", CHART, "--reuse-values", "--set=hosts.replicas=1", "--force-conflicts")
    with pytest.raises(AssertionError, match="is 40Gi, and these values need 77Gi") as refusal:
        after({"modelSize": "32GB"})
    namespace.shell(str(refusal.value).split("`")[1])
    assert after({"modelSize": "32GB"}) == (1, "77Gi")
