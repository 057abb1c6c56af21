"""The Helm chart, without a cluster. tests/kubernetes runs it."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.system.chart import CHART, HelmError, helm, process_of, render

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.config.schema import DEFAULT_PORT, Gateway
from patchswarm.daemon.config.units import Size
from patchswarm.daemon.serve.daemon import STOP_S as DAEMON_STOP_S
from patchswarm.daemon.serve.engine import STOP_S as ENGINE_STOP_S
from patchswarm.daemon.serve.placement import Placement

pytestmark = pytest.mark.extended

DEPLOY = CHART.parents[1]
IMAGES = [(DEPLOY / "container" / name).read_text() for name in ("Containerfile", "Containerfile.engine")]
POD = {
    "env": {"HF_TOKEN": {"secretKeyRef": {"name": "hub", "key": "token"}}, "NCCL_IB_DISABLE": 0},
    "volumes": [{"name": "models", "persistentVolumeClaim": {"claimName": "models"}}],
    "volumeMounts": [{"name": "models", "mountPath": "/models"}],
    "podLabels": {"team": 7},
    "podAnnotations": {"example.com/evict": False},
    "nodeSelector": {"example.com/present": True},
    "tolerations": [{"key": "spot", "operator": "Exists"}],
    "priorityClassName": "high",
    "resources": {"limits": {"memory": "1Gi"}},
}
LAYOUTS = {
    "default": {},
    "everything": {
        "head": POD | {"replaceable": True, "image": "small"},
        "routers": POD | {"args": ["--max-lag", 2], "storage": "20Gi"},
        "hosts": POD | {"base": "/models/base"},
        "engine": {"gpus": 0},
        "storageClass": "fast",
        "imagePullSecrets": ["one", {"name": "two"}],
        "serviceAccount": {"annotations": {"example.com/role": "mirror"}},
        "mirror": {"url": "s3://bucket/run", "secret": "store"},
        "expose": {"type": "LoadBalancer", "head": "head.example", "routers": ["a.example", "b.example:443"]},
        "monitoring": {"enabled": True, "labels": {"release": "prometheus"}},
        "autoscaling": {"enabled": True},
    },
    "second-cluster": {"join": {"secret": "copy"}, "site": "b", "engine": {"name": "sglang", "pods": 2, "gpus": 8}},
    "pools": {
        "hosts": {"format": "bf16", "base": "lab/model", "nodeSelector": {"a100": True}, "args": ["--drain=5"]},
        "engine": {"gpus": 2},
        "monitoring": {"enabled": True},
        "autoscaling": {"enabled": True, "maxReplicas": 6},
        "pools": {
            "h100": {
                "format": "fp8",
                "modelSize": "8GB",
                "nodeSelector": {"h100": True},
                "autoscaling": {"maxReplicas": 2},
            },
            "b200": POD
            | {"format": "FP8", "modelSize": "8GB", "image": "newer", "replicas": 3, "args": []}
            | {"engine": {"name": "sglang", "pods": 2}, "autoscaling": {"enabled": False}},
        },
    },
}
layouts = pytest.mark.parametrize("values", LAYOUTS.values(), ids=LAYOUTS)


def workloads(objects):
    return {name: each for (kind, name), each in objects.items() if kind in ("StatefulSet", "Deployment")}


def templates(objects):
    return {name: each["spec"]["template"] for name, each in workloads(objects).items()}


def options_of(workload, index=0):
    """Parse a pod's command with the real CLI."""
    words, environment = process_of(workload, index)
    if words[0] == "sh":
        words[2] = words[2].replace("exec ", r"printf '%s\n' ")
        words = subprocess.check_output(words, env=environment, text=True).splitlines()
    program, command, *arguments = words
    assert program == "patchswarm"
    return main.commands[command].make_context(command, arguments).params


def selects(selector, labels):
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        each["key"] not in labels
        if each["operator"] == "DoesNotExist"
        else (labels.get(each["key"]) in each["values"]) == (each["operator"] == "In")
        for each in selector.get("matchExpressions", [])
    )


def test_the_chart_passes_lint():
    assert "0 chart(s) failed" in helm("lint", "--strict", CHART, **LAYOUTS["everything"])


@pytest.mark.parametrize(("layout", "version"), list(zip(LAYOUTS, ("1.37", "1.29", "1.33", "1.33"), strict=True)))
def test_every_object_is_valid(layout, version):
    checker = pytest.importorskip("kubernetes_validate")
    for (kind, _), each in render(**LAYOUTS[layout]).items():
        if kind not in ("PodMonitor", "PrometheusRule", "ScaledObject"):
            checker.validate(each, version, strict=True)


@layouts
def test_pods_are_restricted_and_agree_with_the_images(values):
    for name, workload in workloads(render(**values)).items():
        pod = workload["spec"]["template"]["spec"]
        rights, (container,) = pod["securityContext"], pod["containers"]
        claims = {each["metadata"]["name"] for each in workload["spec"].get("volumeClaimTemplates", [])}
        assert (rights["runAsNonRoot"], rights["seccompProfile"]) == (True, {"type": "RuntimeDefault"})
        assert "fsGroup" not in rights or (claims and rights["fsGroupChangePolicy"] == "OnRootMismatch")
        assert not re.search(r'"host(Path|Network|PID|IPC|Port)"', json.dumps(pod))
        assert not pod["enableServiceLinks"]
        assert name == "run-head" or not pod["automountServiceAccountToken"]
        for each in (container, *pod.get("initContainers", [])):
            assert each["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            assert {mount["name"] for mount in each["volumeMounts"]} <= claims | {v["name"] for v in pod["volumes"]}
            hidden = {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"} in each["env"]
            assert hidden == (each["name"] != "serve")
        assert container.get("envFrom") == ([{"secretRef": {"name": "store"}}] if "mirror" in values else None)
        assert container["ports"][0]["containerPort"] == DEFAULT_PORT
        for image in IMAGES:
            written = json.loads(re.search(r"^VOLUME (.+)$", image, re.MULTILINE)[1])
            assert {*written, "/tmp"} <= {each["mountPath"] for each in container["volumeMounts"]}
            assert f"USER {rights['runAsUser']}:{rights['runAsGroup']}" in image


@layouts
def test_commands_parse_and_have_the_time_to_start_and_to_stop(values):
    for name, workload in workloads(render(**values)).items():
        given, pod = options_of(workload), workload["spec"]["template"]["spec"]
        if name != "run-head":
            stop_s = 5 + DAEMON_STOP_S + (ENGINE_STOP_S if "serve" in name else given["shutdown_delay_s"])
            assert pod["terminationGracePeriodSeconds"] > given["grace_s"] + stop_s
            startup, liveness = (pod["containers"][0][probe] for probe in ("startupProbe", "livenessProbe"))
            join_s = int(process_of(workload)[1]["PATCHSWARM_RETRY_S"])
            assert startup["periodSeconds"] * startup["failureThreshold"] > join_s
            assert "/health" not in str([startup, liveness])


@pytest.mark.parametrize(
    ("kubernetes", "given", "mode"),
    [
        ("1.31.9-eks-5d632ec", "", "ReadWriteOnce"),
        ("1.32.0-gke.1", "", "ReadWriteOncePod"),
        ("1.29.0", "ReadWriteOncePod", "ReadWriteOncePod"),
    ],
)
def test_claims_get_a_mode_in_which_the_cluster_applies_the_group(kubernetes, given, mode):
    sets = workloads(render(kubernetes=kubernetes, accessMode=given)).values()
    assert {claim["spec"]["accessModes"][0] for each in sets for claim in each["spec"]["volumeClaimTemplates"]} == {
        mode
    }


@pytest.mark.parametrize(
    ("given", "user"), [("cluster", None), (1000650000, 1000650000), ("1000680000", 1000680000), (None, 10001)]
)
def test_the_pods_run_as_the_chosen_user(given, user):
    objects = render(user=given)
    for each in templates(objects).values():
        rights = each["spec"]["securityContext"]
        assert [rights.get(key) for key in ("runAsUser", "runAsGroup", "fsGroup")] == [user] * 3
        assert rights["runAsNonRoot"]
    assert ("USER" in process_of(objects["StatefulSet", "run-serve"])[1]) == (user != 10001)


@pytest.mark.parametrize("fence", [True, False, None])
def test_the_fence_can_be_turned_off(fence):
    head = render(mirror={"url": "s3://bucket/run", "fence": fence})["StatefulSet", "run-head"]
    assert options_of(head)["no_fence"] == (fence is False)


def test_both_images_have_the_same_source():
    small, engine = (set(re.findall(r"^COPY (?!--from|scripts/).+$", text, re.MULTILINE)) for text in IMAGES)
    assert small == engine


def test_the_systemd_unit_has_the_time_to_stop_too():
    unit = (DEPLOY / "systemd/patchswarm-serve.service").read_text()
    needed_s = Gateway().grace_s + 5 + ENGINE_STOP_S + DAEMON_STOP_S
    assert int(re.search(r"^TimeoutStopSec=(\d+)s$", unit, re.MULTILINE)[1]) > needed_s


def test_no_token_is_rendered_and_hosts_cannot_publish():
    objects = render()
    secrets = {name: each for (kind, name), each in objects.items() if kind == "Secret"}
    assert secrets.keys() == {"run-head", "run-join", "run-publish"}
    assert not any(each.keys() & {"data", "stringData"} for each in secrets.values())
    assert process_of(objects["StatefulSet", "run-route"])[1]["PATCHSWARM_ROUTE_JOIN"] == "run-publish/token"
    assert process_of(objects["StatefulSet", "run-serve"])[1]["PATCHSWARM_JOIN_TOKEN"] == "run-join/token"
    assert "run-publish" not in str(objects["StatefulSet", "run-serve"])


@pytest.mark.parametrize("size", ["16GB", "16Gi", "1.5TB", "500 GB", "0.5 mib", 16_000_000_000])
def test_sizes_mean_what_they_mean_to_the_cli(size):
    assert options_of(render(modelSize=size)["StatefulSet", "run-serve"])["model_bytes"] == Size.parse(size)


def test_a_terabyte_fits_on_a_thousand_hosts():
    hosts = render(modelSize="1TB", hosts={"replicas": 1000, "base": "owner/model"})["StatefulSet", "run-serve"]["spec"]
    home, cache = (Size.parse(c["spec"]["resources"]["requests"]["storage"]) for c in hosts["volumeClaimTemplates"])
    assert 2.35e12 < home < 2.6e12
    assert 1.1e12 < cache < 1.2e12
    assert (hosts["replicas"], hosts["podManagementPolicy"]) == (1000, "Parallel")


def test_a_limit_replaces_the_default_request_and_no_gpu_is_asked_for():
    resources = templates(render(**LAYOUTS["everything"]))["run-serve"]["spec"]["containers"][0]["resources"]
    assert resources["limits"] == {"memory": "1Gi"}
    assert "memory" not in resources["requests"]


def test_the_routers_claims_can_meet_the_minimum_of_a_storage_class():
    (claim,) = render(**LAYOUTS["everything"])["StatefulSet", "run-route"]["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "20Gi"


def test_the_daemon_set_is_valid_and_releases_share_no_folder():
    checker, folders = pytest.importorskip("kubernetes_validate"), set()
    for namespace, release in ("a-b", "c"), ("a", "b-c"):
        nodes = render(release, namespace, daemonSet={"enabled": True})["DaemonSet", f"{release}-node"]
        checker.validate(nodes, "1.33", strict=True)
        volumes = nodes["spec"]["template"]["spec"]["volumes"]
        folders |= {each["hostPath"]["path"] for each in volumes if "hostPath" in each}
    assert len(folders) == 4


def test_text_stays_text():
    texts = ['--config={"a": [1, "b c"]}', "it's #1: $(POD_NAME) $$ `id` {{ .x }}", "two\nlines\\", "", "no"]
    env = {f"V{index}": text for index, text in enumerate(texts)}
    objects = render(stream=20270102, site="a: #b", engine={"args": [*texts, 1048576, 0.9]}, hosts={"env": env})
    hosts = objects["StatefulSet", "run-serve"]
    assert options_of(hosts)["arguments"] == (*texts, "1048576", "0.9")
    assert process_of(hosts)[1].items() >= env.items()
    for given in map(options_of, workloads(objects).values()):
        assert (given["stream"], given["site"]) == ("20270102", "a: #b")
    assert objects["ConfigMap", "run-trainer"]["data"]["PATCHSWARM_STREAM"] == "20270102"


def test_releases_with_long_names_share_no_name_and_select_only_their_own_pods():
    one, other = (render(f"7b.{'x' * 49}{end}", "1" * 63, **LAYOUTS["everything"]) for end in "ab")
    assert not one.keys() & other.keys()
    for (kind, name), each in one.items():
        assert re.fullmatch(r"[a-z][a-z0-9-]*", name)
        assert len(name) <= (52 if kind == "StatefulSet" else 63)
        assert each["metadata"]["namespace"] == "1" * 63
        spec = each.get("spec", {})
        if selector := spec.get("selector") or spec.get("podSelector"):
            wanted = selector.get("matchLabels", selector)
            wanted.pop("statefulset.kubernetes.io/pod-name", None)
            for objects in (one, other):
                found = any(wanted.items() <= pod["metadata"]["labels"].items() for pod in templates(objects).values())
                assert found == (objects is one), name
    assert all(len(address) <= 128 for each in workloads(one).values() for address in options_of(each)["advertise"])


def test_unrelated_changes_restart_no_engine(tmp_path):
    newer = Path(shutil.copytree(CHART, tmp_path / "patchswarm"))
    (newer / "Chart.yaml").write_text("{apiVersion: v2, name: patchswarm, version: 9.0.0}")
    changes = {key: LAYOUTS["everything"][key] for key in ("routers", "expose")} | {"head": POD}
    before = templates(render(engine={"pods": 2}))
    after = templates(render(chart=newer, engine={"pods": 2}, hosts={"replicas": 0}, **changes))
    assert {name for name in before if before[name] == after[name]} == {"run-serve", "run-serve-rank1"}


@pytest.mark.parametrize(("values", "size"), [({"engine": {"pods": 2}}, "2"), (LAYOUTS["second-cluster"], "16")])
def test_pods_of_one_ordinal_and_one_image_are_one_engine(values, size):
    tokens = set()
    for objects in (render(**values), render(**values, image="newer")):
        ranks = [objects["StatefulSet", name] for name in ("run-serve", "run-serve-rank1")]
        for engine in range(2):
            (token,) = {process_of(each, engine)[1]["PATCHSWARM_GROUP_TOKEN"] for each in ranks}
            tokens.add(token)
            for rank, each in enumerate(ranks):
                given = {word[2:].split("=")[0]: word.split("=")[1:] for word in options_of(each, engine)["arguments"]}
                first = f"run-serve-{engine}.run-serve.rl.svc.cluster.local"
                assert Placement.of(values["engine"].get("name", "vllm"), given) == Placement(2, rank, first)
                assert given["tensor-parallel-size"] == [size]
    assert len(tokens) == 4


def test_a_parallel_size_of_the_user_replaces_the_default():
    hosts = render(engine={"gpus": 8, "args": ["-dp", 8]})["StatefulSet", "run-serve"]
    assert options_of(hosts)["arguments"] == ("-dp", "8")


def test_who_may_connect():
    objects = render(engine={"pods": 2})
    policies = [each["spec"] for (kind, _), each in objects.items() if kind == "NetworkPolicy"]
    pods = {"trainer": {}} | {
        f"{name}-{index}": each["metadata"]["labels"] | {"apps.kubernetes.io/pod-index": index}
        for name, each in (templates(objects) | templates(render("other"))).items()
        for index in "01"
    }

    def callers(target, port):
        rules = [rule for each in policies if selects(each["podSelector"], pods[target]) for rule in each["ingress"]]
        rules = [rule for rule in rules if "ports" not in rule or {"protocol": "TCP", "port": port} in rule["ports"]]
        sources = [each["podSelector"] for rule in rules for each in rule.get("from", [{"podSelector": {}}])]
        return {name for name, labels in pods.items() if any(selects(each, labels) for each in sources)}

    assert callers("run-route-0", 8100) == {name for name in pods if "serve" not in name}
    assert callers("run-serve-1", 29500) == {"run-serve-1", "run-serve-rank1-1"}
    assert callers("run-serve-1", 9000) == {"run-serve-1", "run-serve-rank1-1", "run-route-0", "run-route-1"}
    assert all(callers(name, DEFAULT_PORT) == pods.keys() for name in pods if name.startswith("run"))


def test_a_second_cluster_gets_only_hosts_and_reaches_each_router():
    first, second = render(**LAYOUTS["everything"]), render(**LAYOUTS["second-cluster"])
    assert {each["metadata"]["labels"]["app.kubernetes.io/component"] for each in second.values()} == {"serve"}
    assert options_of(second["StatefulSet", "run-serve"])["advertise"] == ("10.1.0.7:7340",)
    assert "head.example:7340" in options_of(first["Deployment", "run-head"])["advertise"]
    for index, (host, port) in enumerate([("a.example", 7340), ("b.example", 443)]):
        service = first["Service", f"run-route-{index}-external"]["spec"]
        assert options_of(first["StatefulSet", "run-route"], index)["advertise"][0] == f"{host}:{port}"
        assert service["selector"]["statefulset.kubernetes.io/pod-name"] == f"run-route-{index}"
        assert [(each["port"], each["targetPort"]) for each in service["ports"]] == [(port, DEFAULT_PORT)]


@pytest.mark.parametrize(
    ("hosts", "variable"),
    [
        ({"env": {"PATCHSWARM_GATEWAY_TOKEN": "/a=b"}}, "PATCHSWARM_GATEWAY_TOKEN"),
        ({"env": {"PATCHSWARM_SERVE_TOKEN_FILE": "/a=b"}}, "PATCHSWARM_SERVE_TOKEN_FILE"),
        ({"args": ["--token-file=/a=b", "--drain=5"]}, "PATCHSWARM_SERVE_TOKEN_FILE"),
        ({"args": ["--drain", 5, "--token-file", "/a=b"]}, "PATCHSWARM_SERVE_TOKEN_FILE"),
    ],
)
def test_a_gateways_token_reaches_the_sidecar_and_no_probe_needs_it(hosts, variable):
    pod = templates(render(hosts=hosts, monitoring={"enabled": True}))["run-serve"]["spec"]
    assert {"name": variable, "value": "/a=b"} in pod["initContainers"][0]["env"]
    assert pod["containers"][0]["livenessProbe"]["tcpSocket"] == {"port": "gateway"}


def test_a_pool_has_its_own_settings_and_takes_the_rest_from_hosts():
    objects = render(**LAYOUTS["pools"])
    sets = [objects["StatefulSet", f"run-serve{end}"] for end in ("", "-h100", "-b200", "-b200-rank1")]
    given, pods = [options_of(each) for each in sets], [each["spec"]["template"]["spec"] for each in sets]
    assert [(each["stream"], each["format"], each["base"], each["drain_s"], each["engine"]) for each in given] == [
        ("policy", "bf16", "lab/model", 5, "vllm"),
        ("policy", "fp8", None, 5, "vllm"),
        *[("policy", "FP8", None, None, "sglang")] * 2,
    ]
    assert [list(each["nodeSelector"]) for each in pods[:3]] == [["a100"], ["h100"], ["example.com/present"]]
    assert [each["spec"].get("replicas") for each in sets] == [None, None, 3, 3]
    assert pods[2]["containers"][0]["resources"]["limits"] == {"memory": "1Gi", "nvidia.com/gpu": 2}
    assert pods[2]["containers"][0]["image"] == "newer"
    assert "--dist-init-addr=run-serve-b200-0.run-serve.rl.svc.cluster.local:29500" in given[3]["arguments"]
    homes = [each["spec"]["volumeClaimTemplates"][0] for each in (*sets[:2], objects["StatefulSet", "run-head"])]
    assert [each["spec"]["resources"]["requests"]["storage"] for each in homes] == ["40Gi", "21Gi", "58Gi"]


def test_a_new_pool_leaves_the_running_hosts_alone_and_no_selector_reaches_another_pool():
    before = render(engine={"pods": 2}, monitoring={"enabled": True})
    objects = render(engine={"pods": 2}, monitoring={"enabled": True}, pools={"h100": {"format": "fp8"}, "gone": None})
    for name in "run-serve", "run-serve-rank1", "run-route":
        assert objects["StatefulSet", name] == before["StatefulSet", name]
    index = {"apps.kubernetes.io/pod-index": "0"}
    pods = {name: each["metadata"]["labels"] | index for name, each in templates(objects).items()}

    def selected(selector):
        return {name for name, labels in pods.items() if selects(selector, labels)}

    for name, each in workloads(objects).items():
        assert selected(each["spec"]["selector"]) == {name}
    for pool, policy in ("run-serve", "run-engine-0"), ("run-serve-h100", "run-engine-h100-0"):
        rules = objects["NetworkPolicy", policy]["spec"]
        budget = objects["PodDisruptionBudget", pool]["spec"]["selector"]
        for selector in budget, rules["podSelector"], rules["ingress"][0]["from"][0]["podSelector"]:
            assert selected(selector) == {pool, f"{pool}-rank1"}
    assert len(selected(objects["NetworkPolicy", "run-serve"]["spec"]["podSelector"])) == 4
    kept = objects["PodMonitor", "run-monitoring"]["spec"]["podMetricsEndpoints"][2]["relabelings"][0]["regex"]
    scraped = {name for name, each in pods.items() if re.fullmatch(kept, f"serve;{each.get('patchswarm/rank')}")}
    assert scraped == {"run-serve", "run-serve-h100"}


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
@pytest.mark.parametrize(
    ("first", "refused", "expected"),
    [("bf16", 0, (40, 101)), ("", 0, (40, 101)), ("bf16", 1, (41, 101)), ("", None, (291, None))],
)
def test_each_pool_scales_on_its_share_of_its_formats_requests(tmp_path, first, refused, expected):
    """Demands for fp8 are being refused, and `refused` other requests. With None, the stream has no formats."""
    objects = render(**LAYOUTS["pools"] | {"hosts": {"format": first}})
    scaled = {name: each["spec"] for (kind, name), each in objects.items() if kind == "ScaledObject"}
    assert [each["scaleTargetRef"]["name"] for each in scaled.values()] == ["run-serve", "run-serve-h100"]
    loads = {("", ""): (50, 40, 200, 5 + (refused or 0))}
    if refused is not None:
        loads["format_", ',format="bf16",main="true"'] = 30, 10, 0, 0
        loads["format_", ',format="fp8",main="false"'] = 20, 30, 200, 5
    names = "engine_running_requests", "engine_waiting_requests", "queued_requests", "refused_requests_total"
    test = {
        "input_series": [
            {
                "series": f'patchswarm_route_{prefix}{name}{{namespace="rl",release="run"{labels}}}',
                "values": f"0+{value}x9" if name.endswith("total") else f"{value}x9",
            }
            for (prefix, labels), values in loads.items()
            for name, value in zip(names, values, strict=True)
        ],
        "promql_expr_test": [
            {
                "expr": each["triggers"][0]["metadata"]["query"],
                "eval_time": "5m",
                "exp_samples": [{"value": value}] if value else [],
            }
            for each, value in zip(scaled.values(), expected, strict=True)
        ],
    }
    (tmp_path / "test.json").write_text(json.dumps({"tests": [test | {"interval": "1m"}]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.json"], check=True)


def test_keda_owns_the_replicas():
    assert "replicas" not in render(**LAYOUTS["everything"])["StatefulSet", "run-serve"]["spec"]


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
def test_all_pods_have_metrics_and_queries_see_only_their_release(tmp_path):
    objects = render(**LAYOUTS["everything"])
    assert all(pod["spec"]["initContainers"][0]["ports"][0]["name"] == "metrics" for pod in templates(objects).values())
    (group,) = objects["PrometheusRule", "run-monitoring"]["spec"]["groups"]
    (dashboard,) = map(json.loads, objects["ConfigMap", "run-monitoring"]["data"].values())
    targets = [each for panel in dashboard["panels"] for each in panel["targets"]]
    group["rules"] += [{"record": f"panel{index}", "expr": each["expr"]} for index, each in enumerate(targets)]
    for rule in group["rules"]:
        series = re.findall(r"\b(?:up|patchswarm_\w+)\b", rule["expr"])
        assert rule["expr"].count('{namespace="rl",release="run"') == len(series) > 0
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [group]}))
    subprocess.run(["promtool", "check", "rules", tmp_path / "rules.json"], check=True)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"stream": ""}, "set stream"),
        ({"stream": "Qwen/Qwen3"}, "1 to 64 letters"),
        ({"image": ""}, "set image"),
        ({"image": "NEW_IMAGE"}, "not an image's name"),
        ({"head": {"image": "https://registry.example.com/small:1"}}, "not an image's name"),
        ({"mirror": {"url": "bucket/run"}}, "not a URL"),
        ({"engine": {"gpus": 8, "args": ["--tensor-parallel-size=8", "-pp", 2]}}, "need 16 GPUs, but .* is 8"),
        ({"modelSize": "8B"}, "not a size"),
        ({"modelSize": 16}, "not a size"),
        ({"modelSize": "0GB"}, "between 1 byte"),
        ({"hosts": {"replica": 3}}, "replica.* not allowed"),
        ({"hosts": {"resources": {"limits": {"nvidia.com/gpu": 8}}}}, "set engine.gpus"),
        ({"hosts": {"env": {"PATCHSWARM_HOME": "/x"}}}, "cannot have PATCHSWARM_HOME"),
        ({"engine": {"args": ["--nnodes=2"]}}, "cannot have --nnodes"),
        ({"engine": {"args": ["--max-model-len 8192"]}}, "one argument in each item"),
        ({"head": {"replaceable": True}}, "mirror.url"),
        ({"head": {"replaceable": True}, "mirror": {"url": "s3://b/r", "fence": False}}, "needs mirror.fence"),
        ({"hosts": {"format": "f p"}}, "format"),
        ({"hosts": {"args": ["--format=fp8"]}}, "cannot have --format"),
        ({"pools": {"H-100": {}}}, "cannot name a pool"),
        ({"pools": {"h" * 43: {}}}, "may have at most 42 characters"),
        ({"pools": {"a": {"replica": 1}}}, "replica.* not allowed"),
        ({"pools": {"a": {"engine": {"args": ["-tp=2"]}}}}, "in pools.a: the parallel sizes"),
        ({"pools": {"a": {"autoscaling": {"enabled": True}}}}, "in pools.a: autoscaling needs monitoring"),
        ({"user": 0}, "user"),
        ({"user": "root"}, "user"),
        ({"join": {"secret": "copy"}}, "needs site"),
        ({"expose": {"head": "a", "routers": ["b", "b:7340"]}}, "all different"),
        ({"autoscaling": {"enabled": True}}, "needs monitoring.enabled"),
    ],
)
def test_a_bad_value_is_refused_with_its_cause(values, message):
    with pytest.raises(HelmError, match=message):
        render(**values)
