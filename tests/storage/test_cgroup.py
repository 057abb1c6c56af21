"""Memory limits and CPU quotas in the layouts of cgroup v1 and v2."""

import pytest

from patchswarm.storage.cgroup import cpu_quota, free_memory_bytes, memory_limit_bytes


def write(root, membership, limits):
    for name, text in {"proc/self/cgroup": membership, **{f"sys/fs/cgroup/{k}": v for k, v in limits.items()}}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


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
    write(tmp_path, membership, limits)
    assert memory_limit_bytes(tmp_path) == expected


@pytest.mark.parametrize(
    ("membership", "limits", "expected"),
    [
        ("0::/", {"cpu.max": "max 100000"}, None),
        ("0::/pod/c", {"pod/cpu.max": "150000 100000", "pod/c/cpu.max": "400000 100000"}, 1.5),
        ("3:cpu,cpuacct:/c", {"cpu,cpuacct/cpu.cfs_quota_us": 50, "cpu,cpuacct/cpu.cfs_period_us": 100}, 0.5),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100}, None),
    ],
)
def test_the_lowest_quota_above_the_process_counts(tmp_path, membership, limits, expected):
    write(tmp_path, membership, limits)
    assert cpu_quota(tmp_path) == expected


@pytest.mark.parametrize(("limit", "expected"), [("1000", 130), ("9000", 2048), ("max", 2048)])
def test_free_memory_includes_the_page_cache_but_no_tmpfs_pages(tmp_path, limit, expected):
    group = {"max": limit, "current": "900", "stat": "file 530\nshmem 500\nactive_file 10\ninactive_file 20\n"}
    files = {"proc/self/cgroup": "0::/job/task\n", "proc/meminfo": "MemAvailable:   2 kB\n"}
    for name, text in (files | {f"sys/fs/cgroup/job/memory.{name}": text for name, text in group.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert free_memory_bytes(tmp_path) == expected
