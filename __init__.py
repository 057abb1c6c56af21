"""Deliver a trainer's weights to every rollout host, bit for bit.

`__all__` and the modules of `patchswarm.integrations` are the public API, which docs/reference/python-api.md describes.
Everything else is internal. The names load on first use, so importing the package imports no third-party module.
"""

from importlib import import_module
from typing import TYPE_CHECKING

# Absolute, because pytest imports this file a second time under the name of its folder.
from patchswarm.daemon.compat import aliases as _aliases
from patchswarm.daemon.compat import renamed as _renamed

__version__ = "0.6.0"

__all__ = [
    "AmbiguousTensorError",
    "AsyncClient",
    "AsyncLease",
    "BadInputError",
    "BadSourceError",
    "BadTensorError",
    "BarrierResult",
    "BarrierTimeoutError",
    "BaseMismatchError",
    "BodyTooLargeError",
    "Changed",
    "Client",
    "ClusterStream",
    "ClusterStreams",
    "CodecError",
    "ConnectionLostError",
    "DaemonUnavailableError",
    "Declaration",
    "Delta",
    "Doubt",
    "Durability",
    "EngineSettings",
    "FleetGateway",
    "FleetHost",
    "FleetStatus",
    "ForbiddenError",
    "HeadInfo",
    "HoldInfo",
    "HostHold",
    "InvalidRequestError",
    "LastError",
    "LayoutChangedError",
    "LeaderLostError",
    "Lease",
    "LeaseGoneError",
    "LeaseInfo",
    "LoadInFullError",
    "LocalError",
    "MegatronModel",
    "MethodNotAllowedError",
    "NextDelta",
    "NodeStatus",
    "NotPublisherError",
    "NotReadyError",
    "NotRunningError",
    "PeerHead",
    "PeerStatus",
    "PreconditionFailedError",
    "Problem",
    "Progress",
    "PublishBusyError",
    "PublishProgress",
    "PublishResult",
    "Publisher",
    "RankMissingError",
    "Raw",
    "Readiness",
    "Registration",
    "RolloutError",
    "ServedVersion",
    "SettingsRefusedError",
    "Shard",
    "ShardedPublishError",
    "SlotCheck",
    "StagingError",
    "StorageFailedError",
    "StreamFiles",
    "StreamFormat",
    "StreamState",
    "StreamStatus",
    "TensorInfo",
    "TensorList",
    "TensorSums",
    "Tensors",
    "TrainerMetrics",
    "UnauthorizedError",
    "UnavailableError",
    "UnknownFileError",
    "UnknownLeaseError",
    "UnknownRouteError",
    "UnknownStreamError",
    "UnknownTensorError",
    "UnknownVersionError",
    "UnsatisfiableRangeError",
    "VersionInfo",
    "VersionLife",
    "VersionNotReadyError",
    "VersionNotRisingError",
    "apply_delta",
    "check_sums",
    "hold",
    "release",
    "share",
]

_MODULE_OF = {
    **dict.fromkeys(("Declaration", "EngineSettings"), "daemon.ipc.engine_settings"),
    "AsyncClient": "daemon.client.aio_client",
    "AsyncLease": "daemon.client.aio_client",
    "Changed": "daemon.client.delta",
    "Client": "daemon.client.client",
    "Delta": "daemon.client.delta",
    "HostHold": "daemon.ipc.holds",
    "Lease": "daemon.client.lease",
    "MegatronModel": "daemon.trainer.export.megatron",
    "Publisher": "daemon.trainer.publisher",
    "Raw": "daemon.trainer.tensors.arrays",
    "RolloutError": "daemon.integrations.trl_rollout",
    "Shard": "daemon.trainer.tensors.shard",
    "Tensors": "daemon.client.tensors",
    "TrainerMetrics": "daemon.trainer.metrics",
    "apply_delta": "daemon.client.applying",
    "check_sums": "daemon.client.sums",
    "hold": "daemon.integrations.holds",
    "release": "daemon.integrations.holds",
    "share": "daemon.trainer.publisher",
}

# Errors and result types are looked up in these modules, which are cheap to import.
_DEFINITIONS = (
    "daemon.ipc.errors",
    "daemon.ipc.schemas",
    "daemon.ipc.fleet",
    "daemon.errors",
    "daemon.trainer.errors",
    "protocol.errors",
)

if TYPE_CHECKING:
    from .daemon.client.aio_client import AsyncClient, AsyncLease
    from .daemon.client.applying import apply_delta
    from .daemon.client.client import Client
    from .daemon.client.delta import Changed, Delta
    from .daemon.client.lease import Lease
    from .daemon.client.sums import check_sums
    from .daemon.client.tensors import Tensors
    from .daemon.errors import BadInputError
    from .daemon.integrations.holds import hold, release
    from .daemon.integrations.trl_rollout import RolloutError
    from .daemon.ipc.engine_settings import Declaration, EngineSettings
    from .daemon.ipc.errors import (
        AmbiguousTensorError,
        BadSourceError,
        BarrierTimeoutError,
        BodyTooLargeError,
        ConnectionLostError,
        ForbiddenError,
        InvalidRequestError,
        LeaseGoneError,
        LoadInFullError,
        LocalError,
        MethodNotAllowedError,
        NotPublisherError,
        NotReadyError,
        NotRunningError,
        PreconditionFailedError,
        PublishBusyError,
        SettingsRefusedError,
        StorageFailedError,
        UnauthorizedError,
        UnavailableError,
        UnknownFileError,
        UnknownLeaseError,
        UnknownRouteError,
        UnknownStreamError,
        UnknownTensorError,
        UnknownVersionError,
        UnsatisfiableRangeError,
        VersionNotReadyError,
        VersionNotRisingError,
    )
    from .daemon.ipc.fleet import BarrierResult, FleetGateway, FleetHost, FleetStatus, Registration, ServedVersion
    from .daemon.ipc.holds import HostHold
    from .daemon.ipc.schemas import (
        ClusterStream,
        ClusterStreams,
        Doubt,
        Durability,
        HeadInfo,
        HoldInfo,
        LastError,
        LeaseInfo,
        NextDelta,
        NodeStatus,
        PeerHead,
        PeerStatus,
        Problem,
        Progress,
        PublishProgress,
        PublishResult,
        Readiness,
        SlotCheck,
        StreamFiles,
        StreamFormat,
        StreamState,
        StreamStatus,
        TensorInfo,
        TensorList,
        TensorSums,
        VersionInfo,
        VersionLife,
    )
    from .daemon.trainer.errors import (
        BadTensorError,
        DaemonUnavailableError,
        LayoutChangedError,
        LeaderLostError,
        RankMissingError,
        ShardedPublishError,
        StagingError,
    )
    from .daemon.trainer.export.megatron import MegatronModel
    from .daemon.trainer.metrics import TrainerMetrics
    from .daemon.trainer.publisher import Publisher, share
    from .daemon.trainer.tensors.arrays import Raw
    from .daemon.trainer.tensors.shard import Shard
    from .protocol.errors import BaseMismatchError, CodecError
else:  # hidden from type checkers, so that they still report a misspelled name

    def __getattr__(name: str) -> object:
        if name in __all__:
            for path in (_MODULE_OF[name],) if name in _MODULE_OF else _DEFINITIONS:
                if name in vars(module := import_module(f".{path}", __name__)):
                    return getattr(module, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


_aliases.install()
_renamed.install()
