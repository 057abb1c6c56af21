"""Memory limits in the layouts of cgroup v1 and v2."""

import pytest

from patchswarm.storage.cgroup import memory_limit_bytes


@pytest.mark.parametrize(
    ("membership", "limits", "expected"),
    [
        ("0::/", {"memory.max": 5}, 5),
        ("0::/", {"memory.max": "max"}, None),
        ("0::/pod/c", {"pod/memory.max": 7, "pod/c/memory.max": 9, "other/memory.max": 1}, 7),
        ("3:cpu:/\n2:memory:/docker/c\n0::/", {"memory/memory.limit_in_bytes": 8}, 8),
    ],
)
def test_the_lowest_limit_above_the_process_counts(tmp_path, membership, limits, expected):
    assert memory_limit_bytes(tmp_path) is None
    for name, text in {"proc/self/cgroup": membership, **{f"sys/fs/cgroup/{k}": v for k, v in limits.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_limit_bytes(tmp_path) == expected
