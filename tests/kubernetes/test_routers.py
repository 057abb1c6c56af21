"""Streamed responses that outlast a router's shutdown delay, from hosts that only tunnels reach."""

import contextlib
import http.client
import json
import threading
from concurrent.futures import ThreadPoolExecutor

from kubernetes.harness import STREAM, publish, until
from kubernetes.pod_client import REQUEST

TOKEN_S = 0.5


def post(connection, path, body):
    connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
    response = connection.getresponse()
    text = response.read().decode()
    assert response.status == 200, text
    return response, text


def stream_until(stop, address, tokens):
    """Send one request after another on a keep-alive connection, and return how many there were."""
    count = 0
    with contextlib.closing(http.client.HTTPConnection(address, timeout=120)) as connection:
        while not stop.is_set():
            response, text = post(connection, "/v1/completions", REQUEST | {"max_tokens": tokens, "stream": True})
            assert (text.endswith("[DONE]\n\n"), '"error"' in text, '"abort"' in text) == (True, False, False), text
            assert response.getheader("X-Patchswarm-Gateway").endswith(".tunnel")
            count += 1
    return count


def test_no_stream_breaks_while_all_pods_roll_or_a_router_is_replaced_without_the_head(namespace, summary):
    hosts = {"replicas": 2, "args": ["--gateway-advertise=127.0.0.1", "--update-calls=wait"]}
    values = {"hosts": hosts, "routers": {"replicas": 2}, "engine": {"args": [f"--token-s={TOKEN_S}"]}}
    run, stop = namespace.install("run", values), threading.Event()
    publish(run)
    barrier = "wait", "--stream", STREAM, "--version", 1, "--hosts", 2, "--timeout", "5m"
    run.patchswarm(*barrier)
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(stream_until, stop, run.address, tokens) for tokens in (1, 7, 60)]
        try:
            run.upgrade({"site": "elsewhere"})
            namespace.kubectl("scale", "statefulset", "run-head", "--replicas=0")
            until(lambda: "run-head" not in namespace.kubectl("get", "pods"), "the head to stop")
            for pod in run.pods("route"):
                namespace.kubectl("delete", "pod", pod)
                run.wait()
        finally:
            stop.set()
    summary.append(f"Tunnels: {[each.result() for each in clients]} streams of 1, 7 and 60 tokens, none lost")

    for pod, path in zip(run.pods("route"), ("/pause", "/resume"), strict=True):
        namespace.exec(pod, "patchswarm", *barrier)
        address = namespace.get("pod", pod)["status"]["podIP"]
        with contextlib.closing(http.client.HTTPConnection(address, 8100, timeout=60)) as connection:
            post(connection, path, {})
    assert run.ask(timeout_s=0).version == 1
