"""A restored head publishes, invites and enrolls; a bad backup changes nothing."""

import datetime as dt
import io
import os
import shutil
import tarfile

import pytest
from daemon.nodes import make_head
from daemon.single import Single
from local_fleet import Node, free_port
from support.checkpoints import model, write
from support.timing import until

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import RESTORED, Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.errors import BadInputError, Exit, HomeError, UnreachableError
from patchswarm.daemon.node.admin import backup, relocation
from patchswarm.daemon.node.pki import identity
from patchswarm.daemon.node.pki.stored import read_gossip
from patchswarm.daemon.node.publish import restore_guard
from patchswarm.protocol.wire.messages import ObjectKind


@pytest.mark.slow
def test_a_head_restored_at_another_address_carries_on(own_fleet):
    fleet, head, root = own_fleet, own_fleet.head, own_fleet.root
    fleet.add("east", "b")
    fleet.publish(write(root / "1", model(1)), "qwen")
    tcp, config = f"127.0.0.1:{free_port()}", head.home / "config.toml"
    config.write_text(config.read_text().replace('# tcp = ""', f'tcp = "{tcp}"') + "[stream.a.b]\nfull_every = 3\n")
    before, bearer = head.invite(), (head.home / "token").read_text().strip()
    head.command("backup", root / "head.tgz")
    assert (root / "head.tgz").stat().st_mode & 0o777 == 0o600
    assert "already exists" in head.command("backup", root / "head.tgz", expect=Exit.BAD_INPUT).stderr
    after = head.invite("--uses", "2")
    fleet.publish(write(root / "2", model(2)), "qwen")
    head.kill()
    shutil.rmtree(head.home)
    (head.home / "lost+found").mkdir(parents=True)

    moved = f"127.0.0.1:{free_port()}"
    head.command("restore", root / "head.tgz", "--listen", moved)
    assert Config.load(Home.at(head.home)).stream["a.b"].full_every == 3
    head.start()
    assert fleet.publish(write(root / "3", model(3)), "qwen")["version"] == 3
    assert Client(f"http://{tcp}", token=bearer).version("qwen").version == 3
    for name, token in {"before": before, "after": after}.items():
        Node(root, name, "b").command("join", token, "--site=b", "--listen=", "--address", moved)
    assert fleet.add("west", "c").client.wait("qwen", 3, 120).version == 3


@pytest.mark.extended
async def test_a_restored_head_does_not_publish_while_its_peers_are_unreachable(head, member, root, monkeypatch):
    monkeypatch.setattr(restore_guard, "WAIT_S", 0)
    monkeypatch.setattr(restore_guard, "SYNC_S", 0)
    await until(lambda: member.driver.node in read_gossip(head.identity, head.home).nodes)
    (root / "backup").write_bytes(backup.create(head.home))
    await member.stop()
    await head.stop()
    home, checkpoint = Home.at(root / "new"), write(root / "1", model(1))
    backup.restore(root / "backup", home, {})
    async with Single(home).running() as restored:
        with pytest.raises(UnreachableError, match="restored from a backup"):
            await restored.publish("qwen", checkpoint)
        (home.root / RESTORED).unlink()
        assert (await restored.publish("qwen", checkpoint)).slot.version == 1


@pytest.mark.extended
@pytest.mark.parametrize("small", [False, True])
async def test_a_restored_head_recognizes_its_own_versions_and_says_that_it_lacks_them(head, root, small):
    for version in (1, 2):
        await head.publish("qwen", write(root / str(version), model(version)))
    (root / "backup").write_bytes(backup.create(head.home, small=small))
    await head.stop()
    backup.restore(root / "backup", home := Home.at(root / "new"), {})
    manifests = read_gossip(head.identity, home, ObjectKind.HEADER, ObjectKind.MANIFEST).manifests
    assert {each.version for each in manifests.values()} == ({2} if small else {1, 2})
    async with Single(home).running() as restored:
        problems = "".join(restored.node.service.node().problems)
        assert "stolen" not in problems
        assert "publish it again" in problems


def test_a_restore_that_is_killed_at_any_write_can_be_repeated(root, monkeypatch):
    head, home, left, replace = make_head(root / "head"), Home.at(root / "new"), [], os.replace
    (head.home.root / "watch").mkdir()
    (head.home.root / "watch/qwen.json").write_text("{}")
    (root / "backup").write_bytes(backup.create(head.home))

    def copying(*paths):
        left.append(shutil.copytree(home.root, root / str(len(left))))
        replace(*paths)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", copying)
        backup.ensure_restored(root / "backup", home, {})
    assert (left[-1] / "catalog.sqlite").exists()
    for killed in left:
        assert "restored in" in backup.ensure_restored(root / "backup", Home.at(killed), {})
        assert {path.name for path in killed.rglob("[!.]*")} == {path.name for path in home.root.rglob("[!.]*")}


def test_an_old_backup_in_a_secret_restores_once_and_never_starts_another_node(root):
    old, home, secret, now = Home.at(root / "old"), Home.at(root / "new"), root / "secret", dt.datetime.now(dt.UTC)
    identity.init(old, site="a", listen="127.0.0.1:7340", now=now - dt.timedelta(days=500))
    (root / "..data").write_bytes(backup.create(old))
    secret.symlink_to("..data")
    backup.ensure_restored(secret, home, {})
    assert identity.Identity.load(home).not_after > now
    assert not backup.ensure_restored(secret, home, {"node": {"advertise": ("localhost:1",)}})
    assert Config.load(home).node.addresses == ("localhost:1",)
    with pytest.raises(HomeError, match="a different node"):
        backup.ensure_restored(secret, make_head(root / "other").home, {})
    secret.write_bytes(b"torn")
    assert "damaged" in backup.ensure_restored(secret, home, {})
    secret.unlink()
    assert not backup.ensure_restored(secret, home, {})


@pytest.mark.parametrize(
    ("listen", "advertise", "changes"),
    [
        ("old:1", (), {"listen": "new:1"}),
        ("old:1", ("old:2",), {"listen": "new:1", "advertise": ("new:2",)}),
        ("old:1", ("name:1",), {"listen": "new:1"}),
        ("0.0.0.0:1", ("old:2",), {"advertise": ("old:2", "new:1")}),
        ("0.0.0.0:1", ("name:1",), {}),
        ("new:1", (), {}),
    ],
)
def test_another_machines_address_gives_way_to_this_ones(monkeypatch, listen, advertise, changes):
    monkeypatch.setattr(relocation, "address_here", lambda host: host.replace("old", "new"))
    assert relocation.relocated(schema.Node(listen=listen, advertise=advertise)) == changes


def archive_of(*names):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name in names:
            archive.addfile(tarfile.TarInfo(name))
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: data[:-4], "damaged"),
        (lambda data: data[:-8] + bytes(8), "damaged"),
        (lambda _: b"", "damaged"),
        (lambda _: archive_of("keys/../../outside"), "unexpected entry"),
        (lambda _: archive_of("format"), "has no config.toml"),
    ],
)
def test_a_bad_backup_leaves_nothing(root, damage, message):
    (root / "backup").write_bytes(damage(backup.create(make_head(root / "head").home)))
    with pytest.raises(BadInputError, match=message):
        backup.restore(root / "backup", Home.at(root / "new"), {})
    assert {path.name for path in root.iterdir()} == {"backup", "head"}


def test_an_archive_without_tokens_restores_but_never_over_a_home(root):
    head, home = make_head(root / "head"), Home.at(root / "new")
    with tarfile.open(root / "backup", "w:gz") as archive:
        for name in ("format", "config.toml", "keys"):
            archive.add(head.home.root / name, name)
    assert backup.restore(root / "backup", home, {}).node_id == head.identity.node_id
    assert len((home.root / "token").read_text()) > 32
    with pytest.raises(HomeError, match="already a home"):
        backup.restore(root / "backup", home, {})
