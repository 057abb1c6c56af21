"""The `sitecustomize` of a released commit. Releases up to 0.5.0 need these names, which conda's Python lacks."""

import fcntl
import os
import signal
import socket

import linux  # type: ignore[import-not-found]  # a copy of storage/linux.py

_OWNERS = {"F_": fcntl, "MFD_": os, "TCP_": socket, "memfd_": os, "pidfd_open": os, "pidfd_send": signal}

for _name, _value in vars(linux).items():
    for _prefix, _owner in _OWNERS.items():
        if _name.startswith(_prefix):
            vars(_owner).setdefault(_name, _value)
