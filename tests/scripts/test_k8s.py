"""Kubernetes manifests and the page about them: valid, hardened as the systemd unit is, agreeing with the image."""

import re
import shlex
import subprocess
from pathlib import Path

import click
import pytest
from local_fleet import COMMAND, Node, free_port

yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: pip install '.[dev]'")
kubernetes_validate = pytest.importorskip("kubernetes_validate", reason="not installed: pip install '.[dev]'")

from patchswarm.daemon.cli.app import main  # noqa: E402
from patchswarm.daemon.cli.cluster.setup import init, join  # noqa: E402
from patchswarm.daemon.client.probe import QUESTIONS  # noqa: E402
from patchswarm.daemon.config.schema import DEFAULT_PORT, Gateway  # noqa: E402
from patchswarm.daemon.config.units import Size  # noqa: E402
from patchswarm.daemon.serve.daemon import STOP_S as DAEMON_STOP_S  # noqa: E402
from patchswarm.daemon.serve.engine import STOP_S as ENGINE_STOP_S  # noqa: E402

ROOT = Path(__file__).parents[2]
FILES = sorted((ROOT / "scripts/deploy/k8s").glob("*.yaml"))
CONTAINERFILE = (ROOT / "scripts/deploy/container/Containerfile").read_text()
ENGINE_IMAGE = (ROOT / "scripts/deploy/container/Containerfile.engine").read_text()
VERSIONS = ("1.29.0", "1.33.0", "1.37.0")
"""The API's of the last years: oldest, middle, newest that the checker has."""

DOCUMENTS = [each for path in FILES for each in yaml.safe_load_all(path.read_text())]
SETS = {each["metadata"]["name"]: each for each in DOCUMENTS if each["kind"] in ("DaemonSet", "StatefulSet")}
SERVE, GROUP = SETS["patchswarm-serve"], SETS["patchswarm-group"]
WORKLOADS = [each for each in SETS.values() if each not in (SERVE, GROUP)]


def pods():
    return [each["spec"]["template"]["spec"] for each in WORKLOADS]


def containers():
    return [each for pod in pods() for each in (*pod["initContainers"], *pod["containers"])]


def daemons():
    return [each for pod in pods() for each in pod["containers"]]


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda each: f"{each['kind']}-{each['metadata']['name']}")
def test_a_manifest_is_valid(document, version):
    kubernetes_validate.validate(document, version, strict=True)


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda each: each["kind"])
def test_the_checker_would_see_a_wrong_key(document):
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate({**document, "specs": {}}, VERSIONS[0], strict=True)


def test_there_is_a_set_for_rollouts_and_one_for_the_head():
    assert {each["kind"] for each in WORKLOADS} == {"DaemonSet", "StatefulSet"}
    (head,) = (each for each in WORKLOADS if each["kind"] == "StatefulSet")
    assert head["spec"]["replicas"] == 1
    services = {each["metadata"]["name"] for each in DOCUMENTS if each["kind"] == "Service"}
    assert head["spec"]["serviceName"] in services


def test_selectors_find_the_pods():
    for workload in SETS.values():
        labels = workload["spec"]["template"]["metadata"]["labels"]
        assert workload["spec"]["selector"]["matchLabels"].items() <= labels.items()


def test_no_container_may_become_more_than_it_is():
    for pod in pods():
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert not pod["automountServiceAccountToken"]
        assert not pod.get("hostPID")
        assert not pod.get("hostIPC")
    for container in containers():
        context = container["securityContext"]
        assert not context["allowPrivilegeEscalation"]
        assert context["readOnlyRootFilesystem"]
        assert context["capabilities"]["drop"] == ["ALL"]
        assert "privileged" not in context


def test_only_the_container_that_makes_folders_is_root_and_it_runs_no_daemon():
    roots = [each for each in containers() if each["securityContext"].get("runAsUser") == 0]
    assert [each["name"] for each in roots] == ["folders", "folders"]
    assert all("patchswarm " not in " ".join(each["command"]) for each in roots)
    assert all("add" not in each["securityContext"]["capabilities"] for each in containers() if each not in roots)


def test_every_container_says_what_it_needs():
    for container in containers():
        assert container["resources"]["requests"].keys() == {"cpu", "memory"}
        assert "memory" in container["resources"]["limits"]


def test_memory_requests_cover_the_slots_and_the_fit_check_sees_the_same_limit():
    for pod, copies in zip(pods(), (3, 2), strict=True):
        (daemon,) = pod["containers"]
        (model,) = (Size.parse(each["value"]) for each in daemon["env"] if each["name"].endswith("_MODEL_SIZE"))
        assert Size.parse(daemon["resources"]["requests"]["memory"]) > copies * model + 2**30
        assert pod["initContainers"][-1]["resources"] == daemon["resources"]


def test_the_trainer_sees_the_socket_and_slots_of_the_head():
    def host_paths(pod):
        paths = {each["name"]: each["hostPath"]["path"] for each in pod["volumes"] if "hostPath" in each}
        return {m["mountPath"]: paths[m["name"]] for m in pod["containers"][0]["volumeMounts"] if m["name"] in paths}

    head, (trainer,) = pods()[0], (each["spec"] for each in DOCUMENTS if each["kind"] == "Pod")
    env = {each["name"]: each["value"] for pod in (head, trainer) for each in pod["containers"][0]["env"]}
    assert env["PATCHSWARM_SOCKET"] == env["PATCHSWARM_INIT_SOCKET"]
    assert host_paths(trainer) == host_paths(head)
    assert host_paths(head).keys() == {str(Path(env["PATCHSWARM_SOCKET"]).parent), env["PATCHSWARM_INIT_SLOT_DIR"]}
    assert head["securityContext"]["runAsGroup"] in trainer["securityContext"]["supplementalGroups"]


def test_probes_ask_what_the_probe_answers():
    for daemon in daemons():
        for name, question in (("startupProbe", "healthz"), ("livenessProbe", "healthz"), ("readinessProbe", "readyz")):
            assert daemon[name]["exec"]["command"][:4] == ["python", "-m", "patchswarm.daemon.client.probe", question]
            assert question in QUESTIONS
        startup = daemon["startupProbe"]
        assert startup["periodSeconds"] * startup["failureThreshold"] >= 600, "as TimeoutStartSec of the unit"


def test_the_join_token_comes_from_a_secret_and_stands_nowhere():
    assert not any("patchswarm1_" in path.read_text() for path in FILES)
    (volume,) = (each for pod in pods() for each in pod["volumes"] if each["name"] == "join")
    assert volume["secret"]["secretName"] == "patchswarm-join"
    (joining,) = (each for each in containers() if each["name"] == "join")
    (mount,) = (each for each in joining["volumeMounts"] if each["name"] == "join")
    assert f"{mount['mountPath']}/token" in joining["command"][-1]
    assert not any(each["name"] == "join" for daemon in daemons() for each in daemon["volumeMounts"])


def test_every_setting_in_the_environment_is_an_option_of_its_command():
    options = {"INIT": init, "JOIN": join}
    for container in containers():
        for variable in container.get("env", []):
            match = re.fullmatch(r"PATCHSWARM_(INIT|JOIN)_(\w+)", variable["name"])
            if match is not None:
                assert match[0] in {each.envvar for each in options[match[1]].params}, variable["name"]
            else:
                assert variable["name"] == "HOST_IP"


def test_mounts_are_of_volumes_and_cover_what_the_image_writes():
    written = set(re.findall(r'"(/var/[^"]+)"', re.search(r"^VOLUME (.+)$", CONTAINERFILE, re.MULTILINE)[1]))
    for workload, pod in zip(WORKLOADS, pods(), strict=True):
        claims = [each["metadata"]["name"] for each in workload["spec"].get("volumeClaimTemplates", [])]
        volumes = {*claims, *(each["name"] for each in pod["volumes"])}
        for container in (*pod["initContainers"], *pod["containers"]):
            assert {each["name"] for each in container["volumeMounts"]} <= volumes
        for daemon in pod["containers"]:
            assert written | {"/tmp"} <= {each["mountPath"] for each in daemon["volumeMounts"]}


def test_ports_and_users_are_those_of_the_image():
    assert f"EXPOSE {DEFAULT_PORT}" in CONTAINERFILE
    assert all(each["ports"][0]["containerPort"] == DEFAULT_PORT for each in daemons())
    (user,) = re.findall(r"^USER (\d+):\d+$", CONTAINERFILE, re.MULTILINE)
    assert all(pod["securityContext"]["runAsUser"] == int(user) for pod in pods())


@pytest.mark.parametrize("name", ["head.yaml", "replaceable/head.yaml", "replaceable/routers.yaml"])
def test_a_head_restores_from_its_secret_and_a_router_joins_with_one(name):
    documents = list(yaml.safe_load_all((ROOT / "scripts/deploy/k8s" / name).read_text()))
    for document in documents:
        kubernetes_validate.validate(document, VERSIONS[0], strict=True)
    pod = documents[1]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["securityContext"] == daemons()[0]["securityContext"]
    command, *words = (word.replace("$(POD)", "pod-0") for word in container["args"])
    given = main.commands[command].make_context(command, words).params
    if command == "daemon":
        (mount,) = (each for each in container["volumeMounts"] if each["mountPath"] == str(given["restore"].parent))
        assert any(each["name"] == mount["name"] and "secret" in each for each in pod["volumes"])
    else:
        (option,) = (each for each in main.commands[command].params if each.name == "token")
        assert container["env"][-1]["name"] == option.envvar


# -- serve and route ------------------------------------------------------------------------------------------


def merged(base, patch):
    """Apply a strategic merge patch. Containers are the only list that ours has in common with its base."""
    if isinstance(base, list):
        named = merged(*({each["name"]: each for each in side} for side in (base, patch)))
        return list(named.values())
    if isinstance(base, dict):
        return base | {key: merged(base.get(key), value) for key, value in patch.items()}
    return patch


ROUTED = merged(WORKLOADS[0], yaml.safe_load((ROOT / "scripts/deploy/k8s/patches/route.yaml").read_text()))


@pytest.mark.parametrize("version", VERSIONS)
def test_the_head_is_valid_with_the_router(version):
    kubernetes_validate.validate(ROUTED, version, strict=True)


@pytest.mark.parametrize("workload", [SERVE, GROUP, ROUTED], ids=["serve", "group", "route"])
def test_serve_and_route_are_hardened_and_probed_on_their_own_ports(workload):
    pod = workload["spec"]["template"]["spec"]
    container = pod["containers"][-1]
    assert pod["securityContext"].items() >= pods()[1]["securityContext"].items()
    assert container["securityContext"] == daemons()[0]["securityContext"]
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    assert "/tmp" in mounts.values()
    assert mounts.keys() <= {"home", "cache", *(each["name"] for each in pod["volumes"])}
    for name in ("startupProbe", "livenessProbe", "readinessProbe"):
        probe = container[name].get("httpGet") or container[name]["tcpSocket"]
        assert probe["port"] == container["ports"][-1]["name"]


def beside(workload, kind):
    """Return the specification of the object of this kind that has the workload's name."""
    name = workload["metadata"]["name"]
    (found,) = (each["spec"] for each in DOCUMENTS if (each["kind"], each["metadata"]["name"]) == (kind, name))
    return found


def options_of(workload, index=0):
    """Parse the arguments of one pod, with its variables filled in as the kubelet does."""
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    fields = {
        "metadata.name": f"{workload['metadata']['name']}-{index}",
        "metadata.namespace": "rl",
        "metadata.labels['apps.kubernetes.io/pod-index']": str(index),
    }
    sources = {each["name"]: each.get("valueFrom", {}).get("fieldRef") for each in container["env"]}
    words = [re.sub(r"\$\((\w+)\)", lambda name: fields[sources[name[1]]["fieldPath"]], w) for w in container["args"]]
    return main.commands["serve"].make_context("serve", words).params


@pytest.mark.parametrize("workload", [SERVE, GROUP], ids=["serve", "group"])
def test_what_a_host_stores_fits_its_volumes_and_outlives_its_pod(workload):
    pod, model_bytes = workload["spec"]["template"]["spec"], options_of(workload)["model_bytes"]
    (container,) = pod["containers"]
    claims = {each["metadata"]["name"]: each["spec"]["resources"] for each in workload["spec"]["volumeClaimTemplates"]}
    kept = {m["mountPath"]: claims[m["name"]]["requests"] for m in container["volumeMounts"] if m["name"] in claims}
    (home,) = (each["value"] for each in container["env"] if each["name"] == "PATCHSWARM_HOME")
    assert model_bytes == 10**12
    assert Size.parse(kept[str(Path(home).parent)]["storage"]) > 2.35 * model_bytes
    assert Size.parse(kept[re.search(r"\bHOME=(\S+)", ENGINE_IMAGE)[1]]["storage"]) > 1.1 * model_bytes
    assert pod["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"
    for volume in pod["volumes"]:
        resource = "memory" if volume["emptyDir"].get("medium") else "ephemeral-storage"
        assert Size.parse(volume["emptyDir"]["sizeLimit"]) < Size.parse(container["resources"]["requests"][resource])


@pytest.mark.parametrize("workload", [SERVE, GROUP], ids=["serve", "group"])
def test_pods_start_together_and_are_found_by_name_before_they_are_ready(workload):
    spec, service = workload["spec"], beside(workload, "Service")
    name = spec["serviceName"]
    assert (spec["podManagementPolicy"], name) == ("Parallel", workload["metadata"]["name"])
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert options_of(workload, 1)["advertise"] == (f"{name}-1.{name}.rl.svc.cluster.local:{DEFAULT_PORT}",)
    for selector in (service["selector"], beside(workload, "NetworkPolicy")["podSelector"]["matchLabels"]):
        chosen = [s for s in SETS.values() if selector.items() <= s["spec"]["template"]["metadata"]["labels"].items()]
        assert chosen == [workload]


def test_the_pods_of_a_group_are_the_nodes_of_one_engine():
    spec = GROUP["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    for index in range(spec["replicas"]):
        assert dict(word.split("=") for word in options_of(GROUP, index)["arguments"]) == {
            "--tensor-parallel-size": str(spec["replicas"] * container["resources"]["limits"]["nvidia.com/gpu"]),
            "--nnodes": str(spec["replicas"]),
            "--node-rank": str(index),
            "--master-addr": options_of(GROUP)["advertise"][0].partition(":")[0],
        }
    assert spec["updateStrategy"] == {"type": "OnDelete"}
    assert {"from": [{"podSelector": spec["selector"]}]} in beside(GROUP, "NetworkPolicy")["ingress"]
    assert "httpGet" not in container["livenessProbe"]


@pytest.mark.parametrize("workload", [SERVE, GROUP], ids=["serve", "group"])
def test_serve_takes_its_arguments_and_has_the_time_to_start_and_to_stop_in_order(workload):
    pod, given = workload["spec"]["template"]["spec"], options_of(workload)
    (container,) = pod["containers"]
    assert given["gateway_listen"] == f"0.0.0.0:{container['ports'][-1]['containerPort']}"
    assert given["start_timeout_s"] > 3600
    assert all("/health" not in str(container[name]) for name in ("startupProbe", "livenessProbe"))
    needed_s = Gateway().grace_s + 5 + ENGINE_STOP_S + DAEMON_STOP_S
    assert given["grace_s"] == Gateway().grace_s
    assert pod["terminationGracePeriodSeconds"] > needed_s
    unit = (ROOT / "scripts/deploy/systemd/patchswarm-serve.service").read_text()
    assert int(re.search(r"^TimeoutStopSec=(\d+)s$", unit, re.MULTILINE)[1]) > needed_s


def test_route_takes_its_settings_and_its_daemon_outlives_its_grace_period(monkeypatch):
    pod = ROUTED["spec"]["template"]["spec"]
    daemon, router = pod["containers"]
    for variable in router["env"]:
        monkeypatch.setenv(variable["name"], variable["value"])
    route = main.commands["route"]
    assert {each["name"] for each in router["env"]} <= {each.envvar for each in route.params}
    given = route.make_context("route", []).params
    assert given["listen"] == f"0.0.0.0:{router['ports'][0]['containerPort']}"
    assert str(given["socket"]) in {each["value"] for each in daemon["env"]}
    held_s = int(daemon["lifecycle"]["preStop"]["exec"]["command"][-1])
    assert (
        given["grace_s"] < held_s <= pod["terminationGracePeriodSeconds"] - pods()[0]["terminationGracePeriodSeconds"]
    )
    assert re.search(r"apt-get install .* haproxy ", CONTAINERFILE.rpartition("\nFROM ")[2])


def test_no_rollout_pod_may_call_the_heads_router():
    """The router lends its right to control generation to whoever connects."""
    (policy,) = (
        each for each in DOCUMENTS if (each["kind"], each["metadata"]["name"]) == ("NetworkPolicy", "patchswarm-route")
    )
    ((source,),) = (rule["from"] for rule in policy["spec"]["ingress"])
    (rule,) = source["podSelector"]["matchExpressions"]
    assert rule["operator"] == "NotIn"
    for workload in (SERVE, GROUP):
        assert workload["spec"]["template"]["metadata"]["labels"][rule["key"]] in rule["values"]


def test_the_engines_image_is_built_from_the_same_files():
    copies = [set(re.findall(r"^COPY (?!--from).+$", text, re.MULTILINE)) for text in (CONTAINERFILE, ENGINE_IMAGE)]
    assert copies[0] ^ copies[1] == {"COPY scripts/locks/run.txt run.txt"}


# -- the containers that make a home ------------------------------------------------------------------------


def run_initial(name, home, **instead):
    """Run the init container's own command with its own environment, here; what stands in `instead` replaces values."""
    (container,) = (each for each in containers() if each["name"] == name)
    environment = {each["name"]: each["value"] for each in container["env"] if "value" in each}
    assert instead.keys() <= environment.keys() | {"/run/join"}
    environment |= {name: value for name, value in instead.items() if name in environment}
    environment |= {"PATCHSWARM_HOME": str(home), "PATH": f"{COMMAND.parent}:/usr/bin:/bin"}
    environment |= {name: "1MB" for name in environment if name.endswith("_MODEL_SIZE")}
    shell, flags, script = container["command"]
    script = script.replace("/run/join", instead.get("/run/join", "/run/join"))
    return subprocess.run([shell, flags, script], env=environment, capture_output=True, text=True, check=False)


def test_a_head_and_a_rollout_make_their_homes_once(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    head = Node(tmp_path, "head", "us-east/provider-a", address)
    where = {
        "PATCHSWARM_INIT_LISTEN": address,
        "PATCHSWARM_INIT_ADVERTISE": address,
        "PATCHSWARM_INIT_SOCKET": str(tmp_path / "s"),
    }
    for said in (f"created in {head.home}", ""):  # the second time it is there
        done = run_initial("init", head.home, **where, PATCHSWARM_INIT_SLOT_DIR=str(tmp_path / "slots"))
        assert done.returncode == 0, done.stderr
        assert said in done.stdout
        assert bool(said) == bool(done.stdout)
    head.start()
    try:
        assert (tmp_path / "s").is_socket()
        (tmp_path / "token").write_text(head.invite())
        listen = f"127.0.0.1:{free_port()}"
        where = {"PATCHSWARM_JOIN_LISTEN": listen, "PATCHSWARM_JOIN_ADVERTISE": listen, "/run/join": str(tmp_path)}
        for said in (f"created in {tmp_path / 'rollout'}", ""):
            done = run_initial(
                "join", tmp_path / "rollout", **where, PATCHSWARM_JOIN_SLOT_DIR=str(tmp_path / "slots-2")
            )
            assert done.returncode == 0, done.stderr
            assert said in done.stdout
            assert bool(said) == bool(done.stdout)
    finally:
        head.stop()


# -- what docs/deploy.md and its reference say ---------------------------------------------------------------

PAGE = (ROOT / "docs/deploy.md").read_text() + (ROOT / "docs/reference/operations.md").read_text()


def test_every_file_that_the_page_names_is_there():
    named = re.findall(r"scripts/[\w./-]+[\w]", PAGE)
    assert named
    assert [name for name in named if not (ROOT / name).exists()] == []
    manifests = re.findall(r"`([\w/-]+\.yaml)`", PAGE)
    assert manifests
    assert [name for name in manifests if not (ROOT / "scripts/deploy/k8s" / name.split("k8s/")[-1]).exists()] == []


@pytest.mark.parametrize("line", re.findall(r"(?:patchswarm|patchswarm:[\d.]+) ((?:invite|join|publish)\b.*)", PAGE))
def test_every_command_of_the_page_is_one_that_patchswarm_takes(line):
    """Parsed as click would, with nothing run."""
    words = shlex.split(line, comments=True)
    command = main.get_command(click.Context(main), words[0])
    command.make_context(words[0], words[1:], resilient_parsing=True)
    options = {option for each in command.params for option in each.opts}
    assert {word for word in words if word.startswith("--")} <= options


def test_the_page_mounts_and_runs_as_the_image_says():
    folders = re.findall(r'"(/var/[^"]+)"', re.search(r"^VOLUME (.+)$", CONTAINERFILE, re.MULTILINE)[1])
    assert all(f"`{folder}`" in PAGE for folder in folders)
    assert "-o 10001 -g 10001" in PAGE
