"""Nodes whose only way out is an HTTP proxy."""

import asyncio
import socket
import subprocess

import pytest
from local_fleet import CommandError, Node
from support.checkpoints import files_of, model, write
from support.timing import MS

from patchswarm.daemon.config.proxy import Proxy
from patchswarm.daemon.config.schema import Node as NodeConfig
from patchswarm.daemon.node.net.dial_policy import BURST, DialPolicy, ReachError
from patchswarm.daemon.node.pki.http_connect import ProxyError, connect


def ports_dialed_by(pid):
    listing = subprocess.run(["ss", "-Htnp"], capture_output=True, text=True, check=True).stdout
    return [line.split()[4] for line in listing.splitlines() if f"pid={pid}," in line]


@pytest.mark.extended
def test_a_host_joins_downloads_and_leaves_through_a_real_proxy(own_fleet, stream, tmp_path, tinyproxy):
    fleet, (proxy, log) = own_fleet, tinyproxy
    host, token = fleet.add("unused", "eu-west/b", start=False), fleet.head.invite()
    host.home = tmp_path / "h"
    with pytest.raises(CommandError, match=r"answered 40[17]") as refusal:
        host.command("join", token, "--site", "b", "--proxy", f"http://me:wrong@{proxy}")
    assert "wrong" not in str(refusal.value).partition("exit code")[2]
    assert "cannot dial it" in host.command("join", token, "--site", "b", "--proxy", f"me:s3cret@{proxy}").stdout
    host.start()
    fleet.publish(published := write(tmp_path / "1", model()), stream)
    fleet.check(host, stream, 1, files_of(published))
    dialed = ports_dialed_by(host.pid)
    assert set(dialed) == {proxy}
    assert len(dialed) >= 2, "a control connection and a data connection"
    host.stop()
    assert "s3cret" not in host.log.read_text()
    before = log.read_text().count(f"CONNECT {fleet.head.address}")
    assert '"announced": true' in host.command("leave", "--yes", "--json").stdout.replace('":t', '": t')
    assert log.read_text().count(f"CONNECT {fleet.head.address}") > before


@pytest.mark.extended
def test_a_failed_join_mentions_the_option_if_the_environment_names_a_proxy(root, monkeypatch):
    head, host = Node(root, "head", "a"), Node(root, "host", "b")
    head.init()
    monkeypatch.setenv("HTTPS_PROXY", "http://me:s3cret@127.0.0.1:9")
    with pytest.raises(CommandError, match=r'Connection refused[\s\S]*--proxy "\$HTTPS_PROXY"') as error:
        host.join(head.invite())
    assert "s3cret" not in str(error.value)


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        ([b"HTTP/1.0 200 OK\r\n", b"Via: proxy\r\n", b"\r\n"], None),
        ([b"HTTP/1.1 403 \x1b[2J\r\n\r\n"], "403 Forbidden; it may allow CONNECT only"),
        ([b"HTTP/1.1 407 No\r\n\r\n"], "407 Proxy Authentication Required; put a valid user"),
        ([b"SSH-2.0\r\n\r\n"], "does not answer like an HTTP proxy"),
        ([b"HTTP/1.1 200"], "closed the connection"),
    ],
)
async def test_the_whole_reply_is_read_and_a_refusal_names_the_proxy(lines, error):
    requests = []

    async def answer(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        for line in lines:
            await asyncio.sleep(5 * MS)
            writer.write(line)
        if error is None:
            writer.write(await reader.readexactly(4))
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        proxy = Proxy.parse(f"http://a%40b:c@127.0.0.1:{server.sockets[0].getsockname()[1]}/")
        if error:
            with pytest.raises(ProxyError, match=f"proxy {proxy}: .*{error}"):
                await connect(proxy, "::1", 7340)
        else:
            with await connect(proxy, "::1", 7340) as opened:
                opened.send(b"ping")
                assert await asyncio.get_running_loop().sock_recv(opened, 100) == b"ping"
    assert requests == [
        b"CONNECT [::1]:7340 HTTP/1.1\r\nHost: [::1]:7340\r\nProxy-Authorization: Basic YUBiOmM=\r\n\r\n"
    ]


@pytest.mark.parametrize("url", ["socks5://u:s3cret@p:1", "https://p", "http://u:s3cret/x@p:1", "http://", "p:0"])
def test_an_invalid_url_is_refused_without_quoting_it(url):
    with pytest.raises(ValueError, match=r"write http://") as error:
        NodeConfig(proxy=url)
    assert "s3cret" not in str(error.value)


def test_listed_networks_and_domains_are_dialed_directly():
    node = NodeConfig(proxy="proxy.example", no_proxy=("10.0.0.0/8", ".Cluster.local", "fd00::1"))
    direct = ["10.1.2.3:1", "a.cluster.local:1", "cluster.local:1", "[fd00::1]:1"]
    assert [node.proxy_for(address) for address in direct] == [None] * 4
    for address in ("11.0.0.1:1", "mycluster.local:1", "[fd00::2]:1"):
        assert node.proxy_for(address) == Proxy("proxy.example", 80)
    with pytest.raises(ValueError, match="neither a network"):
        NodeConfig(no_proxy=("10.0.0.0/88",))


async def test_a_gossiped_name_goes_to_the_proxy_within_the_dial_policy(monkeypatch):
    async def getaddrinfo(host, port, **_):
        if host != "local.example":
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(2, 1, 6, "", ("127.0.0.1", port))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
    policy = DialPolicy(NodeConfig(proxy="proxy.example:3128"), lambda: 0.0)
    with pytest.raises(ReachError, match="loopback"):
        await policy.resolve("local.example:7340")
    for _ in range(BURST):
        assert await policy.resolve("peer.example:7340") == ("peer.example", 7340)
    with pytest.raises(ReachError, match="too often"):
        await policy.resolve("peer.example:7340")
