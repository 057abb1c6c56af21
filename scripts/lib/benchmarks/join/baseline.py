"""Measure the plainest way to copy a checkpoint safely: nginx, curl over TLS, and one BLAKE3 pass."""

from __future__ import annotations

import resource
import shutil
import statistics
import subprocess
import time
from pathlib import Path

from blake3 import blake3
from local_fleet import scratch
from local_fleet.local_servers import find_nginx, run_nginx
from measuring.processes import cpu_s

from .reserve import warm_memory

DOWNLOADS = 3


def missing() -> list[str]:
    """Return the Debian packages that the baseline needs and this machine lacks."""
    found = {"nginx-light": find_nginx(), "curl": shutil.which("curl"), "openssl": shutil.which("openssl")}
    return [package for package, program in found.items() if not program]


def cpu_per_copy_s(file: Path, disk: Path) -> float:
    """Return the median CPU seconds of both ends for one copy of `file` to a folder in `disk`."""
    with scratch(disk) as folder:
        identity = folder / "identity.pem"
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", str(identity)]
        names = ["-subj", "/CN=bench", "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run(["openssl", "req", "-x509", *key, *names, "-out", identity], check=True, capture_output=True)
        with (
            run_nginx(file.parent, folder / "nginx", identity) as (url, server),
            warm_memory(DOWNLOADS * file.stat().st_size),
        ):
            curl = ["curl", "-q", "-fsS", "--noproxy", "*", "--cacert", str(identity), f"{url}/{file.name}", "-o"]
            return statistics.median(_copy_s(curl, folder / str(number), server) for number in range(DOWNLOADS))


def _copy_s(curl: list[str], copy: Path, server: int) -> float:
    def used_s() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return cpu_s(server) + children.ru_utime + children.ru_stime + time.thread_time()

    began_s = used_s()
    subprocess.run([*curl, copy], check=True)
    blake3().update_mmap(copy).digest()
    return used_s() - began_s
