"""These tests need the lab's cluster, so only scripts/test_kubernetes collects them."""

import contextlib
import os

import pytest
from kubelab.cluster import KUBECONFIG, Cluster
from kubernetes.harness import Namespace

IN_LAB = "PATCHSWARM_TEST_KUBERNETES" in os.environ and os.environ.get("KUBECONFIG") == str(KUBECONFIG)
SUMMARY = pytest.StashKey[list]()

collect_ignore_glob = [] if IN_LAB else ["*"]


def pytest_terminal_summary(terminalreporter, config):
    for line in config.stash.get(SUMMARY, []):
        terminalreporter.line(line)


@pytest.fixture(scope="session")
def summary(pytestconfig):
    """The lines to print at the end."""
    return pytestconfig.stash.setdefault(SUMMARY, [])


@pytest.fixture(scope="session", autouse=True)
def cluster():
    if not IN_LAB:  # pytest collects a file that is named on its command line
        pytest.skip("run scripts/test_kubernetes")
    return Cluster.attach()


def _namespaces(request, summary):
    failed_before = request.session.testsfailed

    def close(namespace):
        if failed := request.session.testsfailed > failed_before:
            summary.append(f"The logs and events of {namespace.name} are in {namespace.folder}")
        namespace.close(keep_logs=failed)

    def create(name, level="restricted"):
        namespace = Namespace(name, level)
        stack.callback(close, namespace)
        return namespace

    with contextlib.ExitStack() as stack:
        yield create


new_namespace = pytest.fixture(_namespaces, name="new_namespace")
new_module_namespace = pytest.fixture(_namespaces, name="new_module_namespace", scope="module")


@pytest.fixture
def namespace(new_namespace, request):
    return new_namespace(request.path.stem.replace("_", "-"))
