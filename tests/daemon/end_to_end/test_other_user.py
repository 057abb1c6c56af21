"""A trainer publishes as another user than the daemon, which has a private /tmp as under systemd."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from local_fleet import Node, clean_environment
from support.checkpoints import files_of, model, write

USER = GROUP = 61234

TRAINER = """
import asyncio, sys
from pathlib import Path
import numpy as np
from patchswarm import AsyncClient, Client, LocalError, Publisher
from patchswarm.daemon.cli import main
from patchswarm.daemon.trainer.watch.watcher import Options, Watcher
from patchswarm.daemon.trainer.watch.watcher_state import open_record

async def watch(directory, stream):
    with open_record(Path.home(), stream, directory) as state:
        async with AsyncClient() as client:
            assert await Watcher(Options(directory, stream, settle_s=0), client, Client(), state, print).step()

for folder in map(Path, sys.argv[1:]):
    kind = folder.parent.name
    try:
        Client().publish(folder, stream="refused")
    except LocalError as error:
        print("refused:", error)
    Publisher(f"{kind}-python").publish(folder)
    main(["publish", str(folder), "--stream", f"{kind}-command"], standalone_mode=False)
    asyncio.run(watch(folder.parent, f"{kind}-watch"))
    publisher = Publisher(f"{kind}-tensors", side_files=folder)
    publisher.publish({"x": np.zeros(4)})
    publisher.publish(iter([("x", np.ones(4))]))
"""


def as_trainer(*arguments, **environment):
    command = ["setpriv", f"--reuid={USER}", f"--regid={GROUP + 1}", f"--groups={GROUP}", sys.executable, "-P", "-c"]
    environment = clean_environment() | environment
    return subprocess.run(
        [*command, *arguments], env=environment, umask=0o077, capture_output=True, text=True, check=False
    )


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_private_and_hidden_checkpoints_are_published():
    if os.geteuid() != 0 or as_trainer("import patchswarm").returncode:
        pytest.skip("needs root, and an environment that other users can read")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        root = Path(name)
        root.chmod(0o777)
        folders = [write(root / kind / "step_1", model(layers=1, width=16)) for kind in ("private", "hidden")]
        os.chown(folders[0] / "model.safetensors", USER, GROUP + 1)
        (folders[0] / "model.safetensors").chmod(0o600)
        # Root without capabilities obeys file modes like any user, and still finds the compiled kernels.
        enter = ["setpriv", f"--regid={GROUP}", "--clear-groups", "--bounding-set=-all", "--inh-caps=-all"]
        hide = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(root / "hidden")]
        if subprocess.run([*hide, *enter, "true"], check=False).returncode:
            pytest.skip("needs mount namespaces")
        head = Node(root, "head", "a", enter=[*hide, *enter])
        head.init()
        head.home.chmod(0o750)
        config = re.sub(r"(?m)^(\[local\]|socket_\w+ =.*)$", "", (head.home / "config.toml").read_text())
        (head.home / "config.toml").write_text(f'{config}\n[local]\nsocket_rights = ["read", "publish"]\n')
        head.start()
        try:
            done = as_trainer(TRAINER, *folders, PATCHSWARM_HOME=str(head.home), HOME=str(root / "trainer"))
            assert done.returncode == 0, done.stderr
            for folder in folders:
                assert re.search(f"refused: .*{folder}.*uid 0.*PrivateTmp", done.stdout)
                for way in ("python", "command", "watch"):
                    head.client.pull(f"{folder.parent.name}-{way}", root / f"{folder.parent.name}-{way}")
                    assert files_of(root / f"{folder.parent.name}-{way}") == files_of(folder)
                with head.client.tensors(f"{folder.parent.name}-tensors") as tensors:
                    assert tensors["x"].tolist() == [1] * 4
            assert (folders[0] / "model.safetensors").stat().st_mode & 0o777 == 0o600
        finally:
            head.stop()
