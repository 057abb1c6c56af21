"""Released daemons follow and join through a host that rebuilds on demand, and each opens the other's home."""

import pytest
from compat.mixed_fleet import CURRENT, add, switch
from daemon.conftest import WAIT_S
from local_fleet import Node
from support.daemons.on_demand import Run, add_host
from support.released import FOURTH, RELEASES, THIRD, released_command

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.mark.slow
def test_a_release_without_that_mode_opens_a_home_with_pending_steps_and_never_goes_backwards(fleet, tmp_path):
    fleet.add_head()
    host, run = add_host(fleet, "host"), Run(fleet, "qwen", tmp_path)
    run.step(host, count=4)
    assert run.files(host).pending_steps == 3
    host.stop()
    fleet.head.stop()
    config = host.home / "config.toml"
    config.write_text("".join(line for line in config.read_text().splitlines(True) if "rebuild" not in line))
    host.use(released_command(THIRD))
    host.start()
    assert host.client.wait("qwen", 0, WAIT_S).version == 4
    run.check(host, 4)


@pytest.mark.slow
def test_pending_steps_and_element_sums_of_a_release_survive_an_upgrade_and_the_way_back(fleet, tmp_path):
    released = released_command(FOURTH)
    (head := add(fleet, "head", released)).start()
    (host := add(fleet, "host", released, storage={"rebuild": "on_demand", "slots": 1})).start()
    run = Run(fleet, "qwen", tmp_path)
    run.step(host)
    for first, program in ((1, CURRENT), (4, released)):
        run.step(host, count=2)
        head.stop()
        switch(host, program)
        assert host.client.wait("qwen", 0, WAIT_S).version == first + 2
        assert (run.files(host).version, run.files(host).pending_steps) == (first, 2)
        head.use(program)
        head.start()
        run.step(host)
        assert (run.files(host).version, run.files(host).pending_steps) == (first, 3)
        run.check(host, first + 3)


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_a_released_host_joins_through_an_on_demand_host_by_its_snapshot_and_patches(fleet, tmp_path, release):
    fleet.add_head()
    host, run = add_host(fleet, "host", retain_versions=16), Run(fleet, "qwen", tmp_path)
    run.step(host, count=3)
    late = fleet.nodes["late"] = Node(fleet.root, "late", "eu-west/b")
    late.use(released_command(release))
    late.join(fleet.head.invite())
    late.configure({"node": {"seeds": [host.address]}})
    fleet.head.stop()
    late.start()
    fleet.check(late, "qwen", 3, run.truth[3])
    assert (run.files(host).version, run.files(host).pending_steps) == (1, 2)
