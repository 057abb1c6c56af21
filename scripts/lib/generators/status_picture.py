"""Take a picture of the status page of a head with four rollout hosts.

The daemons and patches are real. No engine runs: each host reports a served version as a gateway would, and one of
them stays a version behind.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import tempfile
from pathlib import Path
from typing import Final

from local_fleet import LocalFleet, Node, free_port, termination_as_exit
from workloads import minilm
from workloads.trainer import Trainer

from patchswarm.daemon.ipc.fleet import Registration, ServedVersion

PICTURE: Final = Path(__file__).resolve().parents[3] / "docs" / "images" / "status-page.png"
STREAM: Final = "policy"
VERSIONS: Final = 6
SITES: Final = ("us-east/a", "us-east/a", "eu-west/b", "eu-west/b")
SIZE: Final = (1200, 577)


def start_fleet(fleet: LocalFleet, page_address: str) -> list[Node]:
    """Start the head and return its hosts. All have names, so that the page does not show this machine's."""
    fleet.add("head", SITES[0], config={"node": {"name": "trainer"}, "local": {"tcp": page_address}})
    sites = {f"rollout-{number}": site for number, site in enumerate(SITES, 1)}
    return [fleet.add(name, site, config={"node": {"name": name}}) for name, site in sites.items()]


def train(fleet: LocalFleet, hosts: list[Node]) -> None:
    """Publish the versions, and report them as served."""
    trainer = Trainer(minilm.download())
    for version in range(1, VERSIONS + 1):
        trainer.step()
        trainer.write(folder := fleet.root / f"step-{version}")
        fleet.head.publish(folder, STREAM, "--label", f"step {version}")
        fleet.head.client.wait_fleet(STREAM, version, hosts=len(hosts), until="committed")
    for number, host in enumerate(hosts, 1):
        served = ServedVersion(epoch=1, version=VERSIONS - (host is hosts[-1]), method="delta")
        report = Registration(url=f"http://{host.name}.example.com:9000", streams={STREAM: served}, ttl_s=600)
        host.client.register_gateway(f"engine-{number}", report)


async def photograph(url: str) -> None:
    """Write the top of the page to PICTURE, once it shows the engines."""
    async with importlib.import_module("support.system.browser").tab_of_chromium() as tab:
        await tab.open(url)
        await tab.be(*SIZE)
        await tab.until(f"document.querySelector('#now')?.innerText.includes('{len(SITES) - 1} of {len(SITES)}')", 60)
        await tab.picture(PICTURE)
    with importlib.import_module("PIL.Image").open(PICTURE) as whole:
        top = whole.convert("RGB").crop((0, 0, *SIZE))
    top.quantize(256, method=2).save(PICTURE, optimize=True)  # the octree method keeps small areas of color


def main() -> None:
    """Run the fleet and take the picture."""
    argparse.ArgumentParser(prog="scripts/dev/status_picture", description=__doc__).parse_args()
    PICTURE.parent.mkdir(exist_ok=True)
    address = f"127.0.0.1:{free_port()}"
    with termination_as_exit(), tempfile.TemporaryDirectory() as root, LocalFleet(Path(root)) as fleet:
        train(fleet, start_fleet(fleet, address))
        asyncio.run(photograph(f"http://{address}/#token={(fleet.head.home / 'token').read_text().strip()}"))
    print(f"wrote docs/images/{PICTURE.name}")


if __name__ == "__main__":
    main()
