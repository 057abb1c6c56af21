"""A daemon raises its soft limit on open files, and many shards fit even under a low limit."""

import resource

import pytest
from support.streams import safetensors_bytes, write_tree


@pytest.mark.slow
def test_three_streams_of_163_shards_under_a_limit_of_1024(own_fleet, tmp_path):
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    host = own_fleet.add("node", "eu-west/b", start=False)
    host.daemon = ("sh", "-c", 'ulimit -Sn 1024 && exec "$@"', "sh", *host.daemon)
    host.start()
    assert resource.prlimit(host.pid, resource.RLIMIT_NOFILE)[0] == min(hard, 1 << 20)
    for node in (own_fleet.head, host):
        resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (1024, 1024))
    for step in range(3):
        shards = {f"{n}.safetensors": safetensors_bytes({f"w{n}": ("U8", (2,), bytes((n, step)))}) for n in range(163)}
        for stream in "abc":
            own_fleet.publish(write_tree(tmp_path / str(step), shards), stream)  # compares the files on every node
