"""The status page in a real browser, over real daemons."""

import random

import pytest
from daemon.single import head_of, member_of
from msgspec.structs import replace
from support.system.browser import CHROMIUM, tab_of_chromium

from patchswarm import __version__
from patchswarm.daemon.ipc.fleet import FleetGateway, FleetHost, FleetStatus, Registration, ServedVersion
from patchswarm.daemon.ipc.schemas import StreamFormat

STREAM = "qwen"

pytestmark = [pytest.mark.extended, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]

CELLS = "Array.from(document.querySelectorAll('#{}  tbody tr'), row => row.innerText.split('\\t'))"
CLIPPED = """Array.from(document.querySelectorAll('html, section, td'))
  .filter(each => each.scrollWidth > each.clientWidth + 1).map(each => each.innerText.slice(0, 40))"""
SUMMARY = "Array.from(document.querySelectorAll('#now dd'), each => each.firstChild.data).join()"
OPEN_DETAILS = "document.querySelectorAll('details').forEach(each => each.open = true)"
UNLABELLED = """Array.from(document.querySelectorAll('#patches button, input, select, [role=img], section'))
  .filter(each => !(each.getAttribute('aria-label') || each.getAttribute('aria-labelledby') || each.closest('label')))
  .map(each => each.outerHTML)"""
CONTRAST = """(() => {
  const channel = v => (v /= 255) <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4;
  const light = colour => { const [r, g, b] = colour.match(/[0-9.]+/g).map(Number);
    return 0.2126 * channel(r) + 0.7152 * channel(g) + 0.0722 * channel(b); };
  const card = light(getComputedStyle(document.querySelector('section')).backgroundColor);
  return Math.min(...Array.from(document.querySelectorAll('td, th, dt, dd, td span, small, h2'), each => {
    const ink = light(getComputedStyle(each).color);
    return (Math.max(ink, card) + 0.05) / (Math.min(ink, card) + 0.05);
  }));
})()"""


@pytest.fixture
async def head(root):
    async with head_of(root, tcp=True) as running:
        yield running


def address_of(single):
    return f"http://{single.config.local.tcp}/#token={single.config.local.token_file.read_text().strip()}"


def fleet_of(count):
    """Return a fleet at version 42 in which some hosts lag, fail or are offline."""
    rng, sites = random.Random(1), ["ap-south/c", "eu-north/a", "eu-west/b", "us-east/a", "us-west/d"]
    common = {"source": "report", "epoch": 1, "last_contact_s": 2.4, "release": "0.4.0"}
    head = {"name": "trainer-0", "node": "0" * 64, "site": sites[3], "role": "publisher", "online": True}
    hosts = [FleetHost(**head, **common, committed=42, lag=0, seconds={"publish": 3.1})]
    for n in range(count):
        committed, serving = {1: (42, 41), 23: (39, 39)}.get(n % 45, (42, 42))
        url = f"https://10.2.0.{n + 1}:8000"
        seconds = {"download": rng.uniform(0.6, 2.5), "rebuild": rng.uniform(0.3, 0.9)}
        hosts.append(
            FleetHost(
                **common,
                name=f"rollout-{n:03}",
                node=rng.randbytes(32).hex(),
                site=sites[n * len(sites) // count],
                role="rollout",
                online=n % 70 != 60,
                committed=committed,
                lag=42 - committed,
                serving=serving,
                gateways=[FleetGateway(url=url, ready=True, serving=serving, lag=42 - serving, method="delta")],
                problem="/dev/shm/patchswarm: no space left on device; free 12.4 GiB" if n == 68 else "",
                seconds=seconds | ({"load": rng.uniform(0.8, 1.9)} if serving == committed else {}),
            )
        )
    return FleetStatus(stream=STREAM, epoch=1, latest=42, hosts=hosts)


async def check_layout(tab, stem):
    """Check both widths and color schemes, and leave screenshots."""
    for width in (390, 1440):
        await tab.be(width, 900, dark=width == 390)
        await tab.picture(stem.with_name(f"{stem.name}-{width}.png"))
        assert await tab.run(CLIPPED) == []
        assert await tab.run(CONTRAST) >= 4.5
    assert await tab.run(UNLABELLED) == []


async def test_it_follows_a_real_fleet_and_shows_markup_as_text(head, root, tmp_path):
    site = "<b>" + "x" * 56
    async with member_of(head, root, site=site) as member, tab_of_chromium() as tab:
        await tab.open(address_of(head).partition("#")[0])
        await tab.until("document.querySelector('#problem')?.innerText.includes('#token=')")
        await tab.run(f"location = '{address_of(head)}'")
        await tab.until("!document.querySelector('#empty').hidden")
        assert await tab.run("location.hash") == ""  # a copied address must not carry the token
        tab.complaints.clear()

        for step, summary in enumerate(["v1,1 of 1,1 of 1,0,0,v1,v1", "v2,0 of 1,1 of 1,1,0,v2,v2"]):
            await head.publish_step(step)
            streams = {STREAM: ServedVersion(epoch=1, version=1)}
            member.node.service.hosts.register("g", Registration(url="http://127.0.0.1:1", streams=streams, ttl_s=600))
            await tab.until(f"{SUMMARY} === '{summary}'")
        await tab.run(OPEN_DETAILS)
        await tab.until("['groups', 'links', 'lives'].every(id => document.querySelector(`#${id} td`))")
        await check_layout(tab, tmp_path / "real")
        assert [row[1:5] for row in await tab.run(CELLS.format("fleet"))] == [[site, "1 behind, loading", "v1", "v2"]]
        assert (await tab.run(CELLS.format("fleet")))[0][9] == __version__
        assert (await tab.run(CELLS.format("links")))[0][5] == "\N{EN DASH}"  # the head has downloaded nothing
        assert "Rebuild" in await tab.run("document.querySelector('#stages').innerText")
        member.node.service.hosts.register("g", Registration(streams=streams, held={STREAM: 1}, ttl_s=600))
        await tab.until(f"{CELLS.format('fleet')}[0][2] === 'held at 1'")
        assert (await tab.run(SUMMARY)).split(",")[3] == "0"  # none is lagging
        assert tab.complaints == []

        await head.stop()
        await tab.until("document.querySelector('#live').innerText === 'not updating'")


async def test_3_and_200_hosts_fit_and_the_laggards_come_first(head, root, tmp_path, monkeypatch):
    async def status(_stream):
        return fleet

    fleet = fleet_of(3)
    monkeypatch.setattr(head.node.service.hosts, "status", status)
    await head.publish_step(0)
    async with tab_of_chromium() as tab:
        await tab.open(address_of(head))
        await tab.until(f"{SUMMARY} === 'v42,2 of 3,3 of 3,1,0,nothing,v1'")
        await check_layout(tab, tmp_path / "3")
        names = ("bf16", "bf16", "fp8", "int4")
        formats = [StreamFormat(name=name, stream=name, version=42, dropped=name == "int4") for name in names[1:]]
        hosts = zip(fleet.hosts, names, strict=True)
        hosts = [replace(host, format=name, dropped=name == "int4") for host, name in hosts]
        fleet = replace(fleet, hosts=hosts, formats=formats)
        await tab.until(f"{SUMMARY} === 'v42,1 of 2,2 of 2,1,v42,v42,v42,0,nothing,v1'")
        assert [row[2] for row in await tab.run(CELLS.format("fleet"))] == ["fp8", "int4", "bf16"]
        await check_layout(tab, tmp_path / "formats")
        fleet = fleet_of(200)
        await tab.until(f"{SUMMARY} === 'v42,189 of 198,194 of 198,9,2,nothing,v1'")
        await check_layout(tab, tmp_path / "200")
        assert [row[3] for row in await tab.run(CELLS.format("fleet"))] == ["v39"] * 4 + ["v41"] * 5 + ["v42"] * 3
        await tab.run("document.querySelector('#more').click()")
        assert len(await tab.run(CELLS.format("fleet"))) == 200
        await tab.run("document.querySelectorAll('#sites a')[150].click()")
        assert [row[0] for row in await tab.run(CELLS.format("fleet"))] == ["rollout-150"]
        await tab.run("at('filter').value = 'typo'; showHosts()")
        assert await tab.run("at('nobody').checkVisibility()")
        assert tab.complaints == []
