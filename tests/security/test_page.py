"""docs/reference/security.md claims nothing that no test carries out, and its limits are those of the code."""

import re
from pathlib import Path

import pytest

from patchswarm.daemon.node.api import router
from patchswarm.daemon.node.net import connection_pool, control_connection, dial_policy, listener, peer
from patchswarm.daemon.node.net.data import uploader
from patchswarm.daemon.node.pki import ca
from patchswarm.daemon.node.telemetry import alerts
from patchswarm.protocol.gossip import anti_entropy, membership, node_table, state
from patchswarm.protocol.swarm import availability, core, message_limit, patch_state, peer_score
from patchswarm.protocol.wire import encryption, enrollment, framing, layout, manifest, signatures

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "reference" / "security.md").read_text()
ATTACKS = Path(__file__).with_name("README.md").read_text()


def _tests_in(folder):
    """Names of the tests in a folder, and of those in each of its files."""
    found = {}
    for path in folder.rglob("test_*.py"):
        found[str(path.relative_to(ROOT))] = set(
            re.findall(r"^(?:async )?def (test_\w+)\(", path.read_text(), re.MULTILINE)
        )
    return found


@pytest.mark.extended
def test_every_test_that_the_page_names_exists_where_it_says():
    found = _tests_in(ROOT / "tests")
    here = set().union(*(names for path, names in found.items() if path.startswith("tests/security/")))
    place, claimed = "", 0
    for where, name in re.findall(r"`(?:([\w/.]+\.py|…)::)?(test_\w+)`", ATTACKS):
        place = where if where not in ("", "…") else place
        assert name in (found[place] if where else here), name
        claimed += 1
    assert claimed >= 60


@pytest.mark.parametrize(
    ("row", "values"),
    [
        ("Control frame", (f"{framing.MAX_FRAME_BYTES // 1024} KiB; {enrollment.MAX_JOIN_BYTES // 1024} KiB",)),
        ("Signed record;", (f"{signatures.MAX_SIGNED_BYTES:,}".replace(",", " "),)),
        ("Handshake", (f"{listener.FIRST_BYTES_S:.0f} s", f"{core.HELLO_S:.0f} s")),
        ("Silence", (f"{core.SILENT_S:.0f} s",)),
        ("Half-open", (f"{listener.MAX_HALF_OPEN}; {control_connection.MAX_JOINERS}",)),
        ("Control connections", (f"{control_connection.MAX_CONNECTIONS_PER_NODE};",)),
        ("Data connection offer", (f"{connection_pool.OFFER_S:.0f} s",)),
        ("Queued requests", (str(uploader.MAX_SERVING),)),
        ("Messages from", (f"{message_limit.RATE:.0f} per second, bursts of {message_limit.BURST:.0f}",)),
        ("Messages from", (f"count {message_limit.REFUSAL:.0f} each",)),
        ("Queued control", (f"{peer.MAX_QUEUED_BYTES >> 20} MiB",)),
        ("Signed records from", (f"{anti_entropy.TAKE_BYTES >> 20} MiB, {anti_entropy.GIVE_BYTES >> 20} MiB",)),
        ("Records of one node", (str(node_table.MAX_RECORDS),)),
        (
            "Nodes, streams",
            (f"{node_table.MAX_NODES // 1000} 000, {state.MAX_STREAMS}, {membership.MAX_REVOKED // 1000} 000",),
        ),
        ("Headers per epoch", (f"{state.MAX_HEADERS // 1000} {state.MAX_HEADERS % 1000}", str(state.WINDOW))),
        ("Headers of unknown", (str(state.MAX_EARLY),)),
        ("Availability", (str(availability.MAX_PATCHES), f"{availability.MAX_HAVES_BYTES >> 20} MiB")),
        ("Chunk size", (f"2^{patch_state.MAX_CHUNKS.bit_length() - 1}",)),
        ("Decompressed", (f"{encryption.MAX_BLOB_BYTES >> 20} MiB",)),
        ("Files, regions", (f"{layout.MAX_FILES // 1000} 000, {layout.MAX_REGIONS // 10**6} 000 000",)),
        ("Dials", (f"{dial_policy.BURST}, then one in {dial_policy.EVERY_S:.0f} s",)),
        ("Grants of", (str(manifest.MAX_CONTROLLERS),)),
        ("API request", (f"{router.MAX_BODY_BYTES // 1024} KiB",)),
    ],
)
def test_a_limit_is_the_codes(row, values):
    (line,) = [line for line in PAGE.splitlines() if line.startswith(f"| {row}")]
    assert all(value in line for value in values), line


def test_times_in_the_text_are_the_codes():
    assert f"for {ca.NODE_VALIDITY.days} days" in PAGE
    assert f"at least every {membership.REFRESH_S // 60} minutes" in PAGE
    assert f"silent for {membership.LIVELY_S // 60} minutes" in PAGE
    assert f"after {membership.GONE_S // 3600} hours" in PAGE
    assert f"an alarm at {alerts.FROZEN_S:.0f} s" in PAGE
    assert f"penalized for {peer_score.PENALTY_S:.0f} s, doubling each time" in PAGE
