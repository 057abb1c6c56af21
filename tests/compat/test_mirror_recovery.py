"""A mirror and a backup that 0.4.0 wrote bring a stream back after all machines are lost."""

import shutil

import pytest
from compat.mixed_fleet import CURRENT, add, checkpoints, switch
from local_fleet import Node
from support.checkpoints import files_of
from support.logs import said
from support.released import FIFTH, released_command
from support.storage.mirrors import set_mirror
from support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("is_early", [True, False], ids=["early backup and an upgrade", "later backup"])
def test_a_released_backup_opens_a_released_mirror(fleet, root, tmp_path, is_early):
    released, steps, mirror, backup = released_command(FIFTH), checkpoints(tmp_path), root / "mirror", root / "backup"
    mirror.mkdir()

    def publish(version):
        folder = next(steps)
        assert head.publish(folder, "qwen")["version"] == version
        wait_until(lambda: any(each["version"] == version for each in said(head, "mirrored")))
        return files_of(folder)

    head = add(fleet, "head", released)
    head.command("backup", backup)
    set_mirror(head, url := f"file://{mirror}")
    head.start()
    publish(1)
    if not is_early:
        head.command("backup", backup, "--force")
    isolated = add(fleet, "isolated", released, mirror={"url": url})
    latest = publish(2)
    if is_early:
        switch(head, CURRENT)
        wait_until(lambda: any(mirror.glob("recovery/*/" + "?" * 32)))
    head.kill()
    shutil.rmtree(head.home)

    head.use(CURRENT)
    head.command("restore", backup, *(["--mirror", url] if is_early else []))
    head.start()
    (host := add(fleet, "host", CURRENT)).start()
    fleet.check(host, "qwen", 2, latest)
    latest = publish(3)
    head.stop()
    host.stop()
    isolated.start()  # with the key that the released head gave it
    fleet.check(isolated, "qwen", 3, latest)


def test_a_released_host_follows_a_replacement_while_the_old_head_returns(fleet, root, tmp_path):
    steps, backup = checkpoints(tmp_path), root / "backup"
    (root / "mirror").mkdir()
    old, new = fleet.nodes["head"], fleet.nodes["new"] = Node(root, "head", "a"), Node(root, "new", "a")
    old.command("init", "--site", "a", "--listen", old.address, "--mirror", f"file://{root}/mirror")
    old.start()
    (host := add(fleet, "host", released_command(FIFTH))).start()
    old.publish(folder := next(steps), "qwen")
    fleet.check(host, "qwen", 1, files_of(folder))
    old.command("backup", backup)
    old.publish(next(steps), "qwen")
    old.kill()

    new.command("restore", backup, "--listen", new.address)
    new.start()
    assert "this head was replaced" in old.command("daemon", expect=8).stderr
    folder = next(steps)
    assert new.publish(folder, "qwen")["version"] == 3
    fleet.check(host, "qwen", 3, files_of(folder))
    assert "fence: on" in new.command("status").stdout
