"""Make moved modules and renamed classes importable under their other names.

An alias is a module that forwards attribute reads and writes to the modules that hold the code. If a real module or
package has the alias's path, it loads as usual and forwards only the names that it lacks. `ALIASES` lists single
modules, and `MOVED` has one rule for all modules that left a package together.

Using an alias gives a DeprecationWarning, unless its path is in `DOCUMENTED`. The mechanism comes first in this file,
and the tables last.

Every `import patchswarm.*` runs this file, health probes included, so it imports only the standard library.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any, Final, NamedTuple

_PREFIX: Final = "patchswarm."
_ROOT: Final = __file__.rsplit(os.sep, 3)[0]
_IMPORT_SYSTEM: Final = (__name__, "importlib", "importlib._bootstrap", "importlib._bootstrap_external")


class Alias(NamedTuple):
    """The modules that hold an alias's names, in lookup order, and the current name of each renamed one."""

    modules: tuple[str, ...]
    renamed: dict[str, str]
    is_package: bool


def _to(*modules: str, **renamed: str) -> Alias:
    return Alias(modules, renamed, is_package=not modules)


def _source_of(path: str) -> str | None:
    """Return the file of the real module or package at `path`, without importing anything."""
    stem = os.sep.join((_ROOT, *path.split(".")))  # noqa: PTH118 -- pathlib takes milliseconds to import
    return next(filter(os.path.isfile, (f"{stem}/__init__.py", f"{stem}.py")), None)


def alias_of(name: str) -> Alias | None:
    """Return the alias with this full name, or None if it is not one."""
    path = prefix = name.removeprefix(_PREFIX)
    if path in ALIASES:
        return ALIASES[path]
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    if prefix and not _source_of(path) and (source := _source_of(new := MOVED[prefix] + path.removeprefix(prefix))):
        return Alias((new,), {}, is_package=source.endswith("/__init__.py"))
    return None


def _definition(name: str) -> Alias:
    alias = alias_of(name)
    assert alias is not None
    return alias


def _targets(name: str) -> Iterator[ModuleType]:
    return (import_module(_PREFIX + each) for each in _definition(name).modules)


def _locate(alias: ModuleType, name: str) -> tuple[ModuleType, str] | None:
    """Return the module that holds `name` and the name it has there. Submodules of the alias are not forwarded."""
    path = alias.__name__.removeprefix(_PREFIX)
    if name.startswith("__") or alias_of(f"{path}.{name}"):
        return None
    if PathFinder.find_spec(f"{alias.__name__}.{name}", vars(alias).get("__path__", [])):
        return None
    current = _definition(path).renamed.get(name, name)
    for module in _targets(path):
        if current in vars(module):
            return module, current
        if module is not alias and isinstance(module, _AliasModule) and (found := _locate(module, current)):
            return found  # the name has changed again since the move
    return None


def _is_deprecated(path: str) -> bool:
    return path.removeprefix(_PREFIX) not in DOCUMENTED


def _warn(old: str, new: str) -> None:
    """Warn at the nearest caller outside the import system. A fixed `stacklevel` cannot find that caller."""
    frame = sys._getframe()  # noqa: SLF001
    while frame.f_back and frame.f_globals.get("__name__") in _IMPORT_SYSTEM:
        frame = frame.f_back
    scope = frame.f_globals
    warnings.warn_explicit(
        f"{old} is deprecated: it is now {new}. Only the names in patchswarm and patchswarm.integrations are public.",
        DeprecationWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        scope.get("__name__", "<string>"),
        scope.setdefault("__warningregistry__", {}),
    )


class _AliasModule(ModuleType):
    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            return [each for each in dir(self) if not each.startswith("_")]
        if found := _locate(self, name):
            module, current = found
            # An old module has warned when it was imported. A package, or a module that still exists, has not.
            if (current != name or vars(self).keys() & {"__file__", "__path__"}) and _is_deprecated(self.__name__):
                _warn(f"{self.__name__}.{name}", f"{module.__name__}.{current}")
            return getattr(module, current)
        if "__file__" not in vars(self) and alias_of(child := f"{self.__name__}.{name}"):
            return import_module(child)  # its neighbors used to import it as a side effect
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")

    def __setattr__(self, name: str, value: Any) -> None:
        # A patch applied through an old path must reach the code that uses the name.
        module, current = self._holder(name)
        if (module, current) != (self, name) and current in vars(module):
            vars(self).setdefault("__replaced__", {}).setdefault(name, []).append(vars(module)[current])
        vars(module)[current] = value

    def __delattr__(self, name: str) -> None:
        module, current = self._holder(name)
        # unittest.mock and pytest take a forwarded name for an inherited one, and undo their patch by deleting it.
        if replaced := vars(self).get("__replaced__", {}).get(name):
            vars(module)[current] = replaced.pop()
        else:
            ModuleType.__delattr__(module, current)
            vars(self).setdefault("__deleted__", {})[name] = module, current

    def _holder(self, name: str) -> tuple[ModuleType, str]:
        if name in vars(self):
            return self, name
        return vars(self).get("__deleted__", {}).get(name) or _locate(self, name) or (self, name)

    def __dir__(self) -> list[str]:
        renamed = _definition(self.__name__).renamed
        others = (module for module in _targets(self.__name__) if module is not self)
        return sorted({*vars(self), *renamed, *(name for module in others for name in dir(module))})


class _AliasLoader(SourceFileLoader):
    """Loads an alias. Its `path` is empty unless a real module has the same name."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _AliasModule(spec.name)

    def get_code(self, fullname: str) -> CodeType | None:
        if self.path:
            return super().get_code(fullname)
        # `python -m OLD.PATH` asks for the code, and runs it as `__main__`.
        target = _PREFIX + _definition(fullname).modules[0]
        return compile(f"import runpy; runpy.run_module({target!r}, run_name='__main__')", fullname, "exec")

    def exec_module(self, module: ModuleType) -> None:
        if self.path:
            super().exec_module(module)
            return
        targets = [each.__name__ for each in _targets(self.name)]  # some hooks register themselves on import
        if "__path__" not in vars(module) and _is_deprecated(self.name):
            _warn(self.name, " and ".join(targets))


class AliasFinder:
    """The entry in `sys.meta_path` that finds aliases."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _target: ModuleType | None = None, /) -> ModuleSpec | None:
        """Return the spec of an alias, or None for any other module."""
        alias = alias_of(name) if name.startswith(_PREFIX) else None
        if alias is None:
            return None
        real = PathFinder.find_spec(name, path)
        if real is None or real.origin is None:
            return ModuleSpec(name, _AliasLoader(name, ""), is_package=alias.is_package)
        real.loader = _AliasLoader(name, real.origin)
        return real


def install() -> None:
    """Enable the aliases in this process."""
    if AliasFinder not in sys.meta_path:
        sys.meta_path.insert(0, AliasFinder)


DOCUMENTED: Final = frozenset(
    (
        "integrations.miles",
        "integrations.openrlhf",
        "integrations.skyrl",
        "integrations.slime",
        "integrations.slime_rollout",
        "integrations.trl",
        "integrations.verl",
        "daemon.client.engine_settings",
        "daemon.client.errors",
        "daemon.client.fleet",
        "daemon.client.holds",
        "daemon.client.schemas",
        "daemon.local.aio_client",
        "daemon.local.applying",
        "daemon.local.client",
        "daemon.local.engines.sglang_loader",
        "daemon.local.engines.sglang_plugin",
        "daemon.local.engines.vllm_plugin",
        "daemon.local.hooks.miles",
        "daemon.local.hooks.openrlhf",
        "daemon.local.hooks.slime",
        "daemon.local.hooks.trl",
        "daemon.local.hooks.verl",
        "daemon.local.probe",
        "daemon.local.trainer.publisher",
    )
)
"""The aliases that a release's docs, deployment files, entry points or pickles have named. They never warn."""

MOVED: Final = {
    "daemon.admin": "daemon.node.admin",
    "daemon.api": "daemon.node.api",
    "daemon.client": "daemon.ipc",
    "daemon.fence": "daemon.node.fence",
    "daemon.gateway.proxy": "daemon.gateway.control",
    "daemon.history": "daemon.node.history",
    "daemon.kubernetes": "daemon.node.kubernetes",
    "daemon.mirror": "daemon.node.mirror",
    "daemon.net": "daemon.node.net",
    "daemon.pki": "daemon.node.pki",
    "daemon.publish": "daemon.node.publish",
    "daemon.replica": "daemon.node.replica",
    "daemon.service": "daemon.node.service",
    "daemon.service.tensors": "daemon.node.tensor_socket",
    "daemon.sharded": "daemon.node.sharded",
    "daemon.telemetry": "daemon.node.telemetry",
    "daemon.tunnel": "daemon.node.tunnel",
}
"""Where to find the modules that are no longer below a prefix. The longest prefix applies."""

_PLANS: Final = _to(
    "protocol.scheduler.plans",
    "protocol.scheduler.plan_parts",
    Plan="DownloadPlan",
    Plans="DownloadPlans",
    HOPE_S="FORWARD_WAIT_S",
    ROSTER_S="ASSIGNMENT_WAIT_S",
    MEETING_S="CONNECT_GRACE_S",
)
ALIASES: Final = {
    # Short paths for the framework hooks.
    "integrations": _to(),
    "integrations.miles": _to("daemon.integrations.miles"),
    "integrations.openrlhf": _to("daemon.integrations.openrlhf"),
    "integrations.skyrl": _to("daemon.integrations.skyrl"),
    "integrations.slime": _to("daemon.integrations.slime"),
    "integrations.slime_rollout": _to("daemon.integrations.slime_rollout"),
    "integrations.trl": _to("daemon.integrations.trl"),
    "integrations.verl": _to("daemon.integrations.verl"),
    # Paths and names of commit b788435.
    "daemon.ahead": _to("daemon.node.replica.building.builder", Ahead="EarlyBuild"),
    "daemon.anchors": _to("daemon.node.publish.snapshots", Anchors="Snapshots"),
    "daemon.attending": _to("daemon.node.systemd"),
    "daemon.background": _to("daemon.runtime.threads"),
    "daemon.beacons": _to("daemon.node.publish.heartbeat", Beacons="Heartbeat"),
    "daemon.blocks": _to("daemon.node.replica.block_reader"),
    "daemon.chores": _to("daemon.node.replica.upkeep.maintenance", Chores="Maintenance"),
    "daemon.completing": _to("daemon.cli.completers"),
    "daemon.completion": _to("daemon.cli.completion"),
    "daemon.config": _to("daemon.config.schema"),
    "daemon.console": _to("daemon.cli.console"),
    "daemon.deltas": _to("daemon.node.deltas.delta_cache", Deltas="DeltaCache"),
    "daemon.describing": _to("daemon.node.service.views"),
    "daemon.desk": _to("daemon.node.publish.context", Desk="PublishContext"),
    "daemon.errors": _to("daemon.errors"),
    "daemon.exits": _to("daemon.errors"),
    "daemon.fleet": _to(),
    "daemon.fleet.authority": _to("daemon.node.pki.ca"),
    "daemon.fleet.blocks": _to(
        "daemon.node.net.block_transfer", "daemon.node.net.block_uploader", BlockDesk="BlockTransferDriver"
    ),
    "daemon.fleet.congestion": _to(
        "daemon.node.net.data.congestion",
        "daemon.compat.tcp_tuning",
        CAREFUL="CUBIC",
        STUBBORN="BBR",
        hold_little="limit_unsent",
    ),
    "daemon.fleet.contacts": _to("daemon.node.net.peers", Contacts="Peers"),
    "daemon.fleet.crowd": _to("daemon.node.net.listener", Crowd="PendingHandshakes"),
    "daemon.fleet.doors": _to(
        "daemon.node.net.control_connection", Doors="Handshaker", MAX_LINKS="MAX_CONNECTIONS_PER_NODE"
    ),
    "daemon.fleet.enrol": _to("daemon.node.pki.enrollment"),
    "daemon.fleet.fleet": _to("daemon.node.net.driver", Fleet="SwarmDriver"),
    "daemon.fleet.governing": _to("daemon.node.pki.revocation", "daemon.node.pki.rotation"),
    "daemon.fleet.identity": _to("daemon.node.pki.identity"),
    "daemon.fleet.intake": _to("daemon.node.net.data.receiver", Intake="Receiver"),
    "daemon.fleet.invites": _to("daemon.node.pki.invites"),
    "daemon.fleet.keyfiles": _to("daemon.node.pki.keyfiles"),
    "daemon.fleet.lane": _to("daemon.node.net.data.data_connection", Lane="DataConnection"),
    "daemon.fleet.lanes": _to(
        "daemon.node.net.connection_pool", LaneDesk="ConnectionPool", LaneWatch="ConnectionMonitor"
    ),
    "daemon.fleet.leaving": _to("daemon.node.net.peers"),
    "daemon.fleet.ledger": _to("daemon.node.net.gossip_store", Ledger="GossipStore"),
    "daemon.fleet.listener": _to("daemon.node.net.listener"),
    "daemon.fleet.meter": _to("daemon.node.net.data.stats"),
    "daemon.fleet.nudging": _to("daemon.compat.tcp_tuning"),
    "daemon.fleet.offline": _to("daemon.node.pki.offline_ca"),
    "daemon.fleet.pacing": _to("daemon.node.net.data.rate_limit", Pacer="RateLimiter"),
    "daemon.fleet.peer": _to("daemon.node.net.peer"),
    "daemon.fleet.precedence": _to("daemon.node.net.data.priority", Precedence="TrafficPriority"),
    "daemon.fleet.reach": _to("daemon.node.net.dial_policy", Reach="DialPolicy"),
    "daemon.fleet.record": _to("daemon.node.net.node_record"),
    "daemon.fleet.restraint": _to("daemon.compat.tcp_tuning"),
    "daemon.fleet.scouting": _to("daemon.compat.tcp_tuning"),
    "daemon.fleet.secured": _to("daemon.node.pki.tls"),
    "daemon.fleet.sending": _to(
        "daemon.node.net.data.uploader",
        Sending="PeerUploader",
        LANE_WAIT_S="TLS_FALLBACK_S",
        UNSURE_BYTES="UNCONFIRMED_BYTES",
    ),
    "daemon.fleet.shun": _to("daemon.node.net.bans", Shunned="BanList"),
    "daemon.fleet.standing": _to("daemon.node.pki.renewal", Standing="CertificateRenewal"),
    "daemon.fleet.tally": _to("daemon.node.net.data.stats", Tally="TransferStats"),
    "daemon.fleet.tls": _to("daemon.node.pki.tls"),
    "daemon.fleet.traffic": _to("daemon.node.net.data.chunk_io", Traffic="ChunkIo"),
    "daemon.fleet.view": _to("daemon.node.net.view"),
    "daemon.fleet.warming": _to("daemon.compat.tcp_tuning"),
    "daemon.fleet.widening": _to("daemon.node.net.data.pool_size", Widening="PoolSizer"),
    "daemon.governing": _to("daemon.cli.cluster.keys"),
    "daemon.inspecting": _to("daemon.cli.weights.inspect"),
    "daemon.joining": _to("daemon.node.replica.bootstrap", Joining="Bootstrap"),
    "daemon.judging": _to("daemon.node.replica.building.fault_check", Judging="FaultCheck"),
    "daemon.lists": _to("daemon.node.replica.building.patch_reader", Lists="MetadataReader"),
    "daemon.lives": _to("daemon.node.telemetry.timeline", Lives="Timelines", Moment="TimelineEvent"),
    "daemon.local.aio_client": _to("daemon.client.aio_client"),
    "daemon.local.aio_connection": _to("daemon.client.aio_client"),
    "daemon.local.aio_lease": _to("daemon.client.aio_client"),
    "daemon.local.api": _to("daemon.node.api.server"),
    "daemon.local.applying": _to("daemon.client.applying"),
    "daemon.local.asks": _to("daemon.client.calls", Ask="ApiCall", Waiting="WaitCall", Publishing="PublishCall"),
    "daemon.local.conditions": _to("daemon.node.api.ranges"),
    "daemon.local.contents": _to("daemon.node.api.routes.files", ContentEndpoints="FileEndpoints"),
    "daemon.local.delta_file": _to("daemon.client.delta"),
    "daemon.local.deltas": _to("daemon.node.api.routes.deltas"),
    "daemon.local.endpoint": _to("daemon.node.api.router"),
    "daemon.local.gateway": _to(),
    "daemon.local.gateway.choice": _to("daemon.gateway.version_policy"),
    "daemon.local.gateway.command": _to("daemon.cli.serving.gateway"),
    "daemon.local.gateway.constraint": _to("daemon.gateway.constraint"),
    "daemon.local.gateway.errors": _to("daemon.gateway.errors"),
    "daemon.local.gateway.exchange": _to("daemon.gateway.proxy.request", Exchange="ProxiedRequest"),
    "daemon.local.gateway.follower": _to("daemon.gateway.update.follower"),
    "daemon.local.gateway.gate": _to("daemon.gateway.admission", Gate="AdmissionGate"),
    "daemon.local.gateway.hold": _to("daemon.gateway.update.group_lease"),
    "daemon.local.gateway.loose": _to("daemon.gateway.response_stamp", "daemon.compat.gateway"),
    "daemon.local.gateway.mover": _to(
        "daemon.gateway.update.updater",
        "daemon.gateway.core.state",
        "daemon.gateway.update.pause",
        "daemon.gateway.update.switch",
        "daemon.compat.gateway",
        Mover="Updater",
        MoveReport="UpdateReport",
    ),
    "daemon.local.gateway.proxy": _to("daemon.gateway.proxy.proxy", "daemon.compat.gateway"),
    "daemon.local.gateway.run": _to("daemon.gateway.main"),
    "daemon.local.gateway.server": _to("daemon.gateway.server", "daemon.gateway.proxy.request_body"),
    "daemon.local.gateway.stamp": _to("daemon.gateway.response_stamp"),
    "daemon.local.gateway.states": _to("daemon.gateway.core.transitions", "daemon.compat.gateway"),
    "daemon.local.gateway.status": _to("daemon.gateway.status"),
    "daemon.local.governing": _to(
        "daemon.node.api.routes.admin", Governing="AdminBackend", GoverningEndpoints="AdminEndpoints"
    ),
    "daemon.local.health": _to("daemon.node.api.routes.health"),
    "daemon.local.listening": _to("daemon.node.api.server"),
    "daemon.local.model": _to("daemon.ipc.schemas", "daemon.errors.problem"),
    "daemon.local.observing": _to(
        "daemon.node.api.routes.events", ObservingEndpoints="EventEndpoints", Observed="EventBackend"
    ),
    "daemon.local.openapi": _to("daemon.node.api.openapi"),
    "daemon.local.page": _to("daemon.node.api.status_page"),
    "daemon.local.problems": _to("daemon.node.api.problems"),
    "daemon.local.publishing": _to("daemon.node.api.routes.publish"),
    "daemon.local.ranged": _to("daemon.node.api.ranges"),
    "daemon.local.rights": _to("daemon.node.api.auth"),
    "daemon.local.sendfile": _to("daemon.node.api.sendfile"),
    "daemon.local.service": _to("daemon.node.api.backend"),
    "daemon.local.shards": _to("daemon.client.applying"),
    "daemon.local.slime.command": _to("daemon.cli.weights.write_deltas"),
    "daemon.local.slime.following": _to("daemon.trainer.slime.exporter", Follower="Exporter"),
    "daemon.local.slime.source": _to("daemon.trainer.slime.reader"),
    "daemon.local.slime.target": _to("daemon.trainer.slime.writer"),
    "daemon.local.streams": _to("daemon.node.api.routes.streams"),
    "daemon.local.trainer.command": _to("daemon.cli.weights.watch"),
    "daemon.local.trainer.finding": _to(
        "daemon.trainer.watch.checkpoint_folders", Sight="FolderState", Patience="SettleTimer"
    ),
    "daemon.local.trainer.layout": _to("daemon.trainer.layout_check"),
    "daemon.local.trainer.record": _to("daemon.trainer.watch.watcher_state", Record="WatcherState"),
    "daemon.local.trainer.run": _to("daemon.trainer.watch.watcher"),
    "daemon.local.trainer.selecting": _to("daemon.trainer.file_filter", "daemon.compat.trainer"),
    "daemon.local.trainer.watching": _to("daemon.trainer.watch.watcher"),
    "daemon.local.trainer.writing": _to("daemon.trainer.tensors.shard_writer"),
    "daemon.local_base": _to("daemon.node.replica.building.local_base"),
    "daemon.locking": _to("daemon.runtime.file_lock"),
    "daemon.logs": _to("daemon.telemetry.logs"),
    "daemon.making": _to(
        "daemon.node.publish.version_encoder", "daemon.node.publish.chunk_sizing", Making="VersionEncoder"
    ),
    "daemon.manager": _to("daemon.node.systemd"),
    "daemon.membership": _to("daemon.cli.cluster.setup"),
    "daemon.memory": _to("daemon.runtime.allocator"),
    "daemon.metrics": _to("daemon.node.telemetry.metrics"),
    "daemon.mirroring": _to("daemon.node.mirror.service", Mirroring="MirrorService"),
    "daemon.options": _to("daemon.cli.options"),
    "daemon.pages": _to("daemon.node.publish.index_pages", Pages="IndexPages"),
    "daemon.patches": _to("daemon.node.service.patch_info", Patches="PatchInspector"),
    "daemon.plotting": _to("daemon.cli.weights.plots"),
    "daemon.publisher": _to("daemon.node.publish.publisher"),
    "daemon.readers": _to("daemon.node.replica.readers"),
    "daemon.rebuilding": _to(
        "daemon.node.replica.building.builder",
        "daemon.compat.slots",
        Rebuilder="VersionBuilder",
        APPLIED_LEGS="MAX_STANDBY_PATCHES",
    ),
    "daemon.reloading": _to("daemon.config.reload"),
    "daemon.node.replica": _to("daemon.node.replica.replica"),
    "daemon.retention": _to("daemon.node.replica.upkeep.retention"),
    "daemon.room": _to("daemon.node.replica.upkeep.reservations", Room="Reservations"),
    "daemon.run": _to("daemon.node.main"),
    "daemon.screen": _to("daemon.cli.monitoring.status_screen"),
    "daemon.node.service": _to("daemon.node.service.node_service"),
    "daemon.tables": _to("daemon.config.toml"),
    "daemon.threads": _to("daemon.runtime.threads"),
    "daemon.transition": _to("daemon.node.replica.building.patch_reader"),
    "daemon.units": _to("daemon.config.units"),
    "daemon.upkeep": _to(
        "daemon.node.replica.upkeep.scrubber",
        Upkeep="Scrubber",
        LISTS_WAIT_S="DIGESTS_WAIT_S",
        MEND_BLOCKS="REPAIR_BLOCKS",
    ),
    "daemon.watch": _to("daemon.node.telemetry.alerts", Watch="Alerts"),
    "daemon.weights": _to(
        "daemon.cli.weights.publish",
        "daemon.cli.weights.pull",
        "daemon.cli.monitoring.status",
        "daemon.cli.weights.verify",
        "daemon.cli.connect",
    ),
    "daemon.witness": _to("daemon.node.telemetry.recorder", Witness="TimelineRecorder"),
    "protocol.advance": _to("protocol.scheduler.prefetch", Advance="Prefetcher"),
    "protocol.alarms": _to("protocol.gossip.equivocation"),
    "protocol.allowance": _to("protocol.swarm.message_limit", Allowance="MessageLimit"),
    "protocol.anchoring": _to("protocol.chain.snapshot_policy"),
    "protocol.asking": _to("protocol.scheduler.chunk_picker", Asking="Requester", SLOW_MATE_S="SLOW_NEIGHBOR_S"),
    "protocol.blocks": _to("protocol.swarm.block_transfer", Blocks="BlockTransfer"),
    "protocol.census": _to("protocol.gossip.node_table", Census="NodeTable"),
    "protocol.chain": _to("protocol.chain.shortest_path"),
    "protocol.chance": _to("protocol.rng", Chance="Rng"),
    "protocol.codec.drafts": _to("daemon.compat.codec_encoding"),
    "protocol.codec.encode": _to(
        "protocol.codec.encode.builder", "protocol.codec.encode.spans", "daemon.compat.codec_encoding"
    ),
    "protocol.codec.order": _to("protocol.codec.format.ulp"),
    "protocol.codec.stream": _to("protocol.codec.format.bitstream"),
    "protocol.codec.precompile": _to("protocol.codec.precompile", "daemon.compat.precompile"),
    "protocol.codec.tables": _to("protocol.codec.format.huffman", "daemon.compat.codec_encoding"),
    "protocol.codec.warm": _to("protocol.codec.precompile"),
    "protocol.compared": _to("protocol.gossip.digest_set", Compared="DigestSet"),
    "protocol.conduct": _to("protocol.swarm.peer_score", Conduct="PeerScore", Conducts="PeerScores"),
    "protocol.crossing": _to("protocol.swarm.egress_dedup", Crossings="EgressDedup"),
    "protocol.dialer": _to("protocol.gossip.dialer"),
    "protocol.early": _to("protocol.swarm.index_relay"),
    "protocol.effects": _to("protocol.swarm.effects"),
    "protocol.elements": _to("protocol.dtypes"),
    "protocol.fetch": _to("protocol.scheduler.downloader", Fetch="Downloader"),
    "protocol.framing": _to("protocol.wire.framing"),
    "protocol.gossip": _to("protocol.gossip.state"),
    "protocol.helping": _to("protocol.scheduler.endgame"),
    "protocol.join": _to("protocol.wire.enrollment"),
    "protocol.lane": _to("protocol.wire.data_frames", LaneCodec="DataFrameCodec"),
    "protocol.layout": _to("protocol.wire.layout"),
    "protocol.link": _to("protocol.swarm.peer", Flight="PendingRequest", Link="PeerState"),
    "protocol.manifest": _to("protocol.wire.manifest"),
    "protocol.members": _to("protocol.gossip.membership"),
    "protocol.messages": _to("protocol.wire.messages"),
    "protocol.mirror": _to("protocol.wire.mirror_index"),
    "protocol.sharding.bootstrap_chain": _to("protocol.chain.bootstrap_chain"),
    "protocol.mirrored": _to("protocol.swarm.mirror_fallback", Mirrored="MirrorFallback"),
    "protocol.moving": _to("protocol.scheduler.endgame", Moving="RequestRebalancer"),
    "protocol.offers": _to("protocol.swarm.availability", Offers="Availability"),
    "protocol.packing": _to("protocol.wire.serialization"),
    "protocol.paging": _to("protocol.swarm.index_relay", Paging="IndexRelay"),
    "protocol.path": _to("protocol.swarm.request_window", Path="RequestWindow"),
    "protocol.picker": _PLANS,
    "protocol.plans": _PLANS,
    "protocol.ranges": _to("protocol.bitmap"),
    "protocol.roster": _to("protocol.scheduler.relay_assignment", Dealing="Assignment"),
    "protocol.routing": _to("protocol.chain.planner", Routing="ChainPlanner", Following="FollowedStream"),
    "protocol.seal": _to("protocol.wire.encryption"),
    "protocol.series": _to("protocol.swarm.patch_state", Series="PatchState"),
    "protocol.serving": _to("protocol.swarm.uploader", Serving="Uploader"),
    "protocol.signed": _to("protocol.wire.signatures"),
    "protocol.sites": _to("protocol.gossip.topology"),
    "protocol.spread": _to("protocol.gossip.anti_entropy", Spread="AntiEntropy"),
    "protocol.stepping": _to("protocol.scheduler.failover", Stepping="Failover"),
    "protocol.stillness": _to("protocol.change_stats"),
    "protocol.stock": _to("protocol.swarm.inventory", Stock="ChunkInventory"),
    "protocol.swarm": _to("protocol.swarm.core"),
    "protocol.telling": _to("protocol.swarm.have_fanout", Telling="HaveFanout"),
    "protocol.topology": _to("protocol.gossip.topology"),
    "protocol.watch": _to("protocol.scheduler.timeouts", Watch="RequestTimeouts"),
    "storage.base": _to("storage.checkpoint.base"),
    "storage.building": _to("storage.slots.writer", Building="SlotWriter"),
    "storage.catalog": _to("storage.catalog.database"),
    "storage.checkpoint": _to("storage.checkpoint.reader"),
    "storage.chunks": _to("storage.chunk_store"),
    "storage.composed": _to("storage.patch.delta_chain"),
    "storage.cut_files": _to("storage.checkpoint.sigbus"),
    "storage.delta": _to("storage.patch.tensor_delta"),
    "storage.diff": _to("storage.patch.encoder", Diff="PatchEncoder", Made="StoredChunk"),
    "storage.directories": _to("storage.slots.disk.directories"),
    "storage.entries": _to("storage.log_records"),
    "storage.held": _to("storage.patch.sources"),
    "storage.journal": _to("storage.slots.disk.journal", "daemon.compat.slots"),
    "storage.leases": _to("storage.slots.leases"),
    "storage.mapped": _to("storage.checkpoint.mapped_files"),
    "storage.rebuild": _to("storage.slots.disk.relayout", Plan="RelayoutPlan"),
    "storage.safetensors": _to("storage.checkpoint.safetensors"),
    "storage.retention": _to("storage.retention_policy", Limits="RetentionLimits"),
    "storage.scratch": _to("storage.patch.encoder"),
    "storage.settled": _to("storage.slots.writer"),
    "storage.signed_log": _to("storage.catalog.signed_log"),
    "storage.slot_dir": _to("storage.slots.disk.root"),
    "storage.slot_table": _to("storage.slots.table"),
    "storage.slots": _to("storage.slots.manager"),
    "storage.state": _to("storage.slots.disk.state"),
    "storage.stillness": _to("storage.patch.change_stats", Stillness="ChangeStats"),
    "storage.trust": _to("storage.patch.sources", Trust="ParentVerifier"),
    # Paths of commit 907d539.
    "daemon.local": _to(),
    "daemon.local.calls": _to("daemon.client.calls"),
    "daemon.local.client": _to("daemon.client.client", "daemon.ipc.errors"),
    "daemon.local.connection": _to("daemon.client.connection", "daemon.client.daemon_address", "daemon.compat.client"),
    "daemon.local.delta": _to("daemon.client.delta"),
    "daemon.local.engines": _to(),
    "daemon.local.engines.base": _to("daemon.gateway.drivers.base"),
    "daemon.local.engines.checkpoint_views": _to("daemon.engines.checkpoint_views"),
    "daemon.local.engines.in_place": _to("daemon.engines.in_place"),
    "daemon.local.engines.model_config": _to("daemon.gateway.update.model_config"),
    "daemon.local.engines.openai": _to("daemon.gateway.drivers.openai"),
    "daemon.local.engines.placement": _to("daemon.engines.placement.tracing"),
    "daemon.local.engines.plugin_protocol": _to("daemon.engines.plugin_protocol"),
    "daemon.local.engines.routes": _to("daemon.gateway.drivers.routes", Kind="RouteKind"),
    "daemon.local.engines.sglang": _to("daemon.gateway.drivers.sglang"),
    "daemon.local.engines.sglang_loader": _to("daemon.engines.sglang_loader"),
    "daemon.local.engines.sglang_plugin": _to("daemon.engines.sglang_plugin"),
    "daemon.local.engines.sglang_worker": _to("daemon.engines.sglang.worker"),
    "daemon.local.engines.tensor_names": _to("daemon.engines.tensor_names"),
    "daemon.local.engines.tied_head": _to("daemon.gateway.update.tied_head"),
    "daemon.local.engines.vllm": _to("daemon.gateway.drivers.vllm"),
    "daemon.local.engines.vllm_plugin": _to("daemon.engines.vllm_plugin"),
    "daemon.local.engines.vllm_transfer": _to("daemon.engines.vllm.transfer", "daemon.engines.vllm"),
    "daemon.local.engines.vllm_worker": _to("daemon.engines.vllm.worker"),
    "daemon.local.engines.weight_map": _to("daemon.engines.placement.parameter_patcher"),
    "daemon.local.engines.worker": _to("daemon.engines.worker"),
    "daemon.local.errors": _to("daemon.ipc.errors"),
    "daemon.local.fleet": _to("daemon.client.fleet"),
    "daemon.local.hooks": _to(),
    "daemon.local.hooks.miles": _to("daemon.integrations.miles"),
    "daemon.local.hooks.openrlhf": _to("daemon.integrations.openrlhf"),
    "daemon.local.hooks.settings": _to("daemon.integrations.settings"),
    "daemon.local.hooks.slime": _to("daemon.integrations.slime"),
    "daemon.local.hooks.trl": _to("daemon.integrations.trl"),
    "daemon.local.hooks.trl_rollout": _to("daemon.integrations.trl_rollout"),
    "daemon.local.hooks.verl": _to("daemon.integrations.verl"),
    "daemon.local.lease": _to("daemon.client.lease"),
    "daemon.local.probe": _to("daemon.client.probe"),
    "daemon.local.pull": _to("daemon.client.pull"),
    "daemon.local.schemas": _to("daemon.ipc.schemas", "daemon.errors.problem"),
    "daemon.local.sharded": _to(),
    "daemon.local.sharded.assignment": _to("daemon.trainer.sharded.assignment", "daemon.compat.sharded"),
    "daemon.local.sharded.errors": _to("daemon.trainer.errors"),
    "daemon.local.sharded.group": _to("daemon.trainer.sharded.group"),
    "daemon.local.sharded.holdings": _to("daemon.compat.sharded"),
    "daemon.local.sharded.publisher": _to("daemon.trainer.sharded.publisher"),
    "daemon.local.sharded.sender": _to("daemon.trainer.sharded.sender"),
    "daemon.local.slime": _to(),
    "daemon.local.slime.exporter": _to("daemon.trainer.slime.exporter"),
    "daemon.local.slime.format": _to("daemon.trainer.slime.format"),
    "daemon.local.slime.reader": _to("daemon.trainer.slime.reader"),
    "daemon.local.slime.writer": _to("daemon.trainer.slime.writer"),
    "daemon.local.tensors": _to("daemon.client.tensors"),
    "daemon.local.trainer": _to(),
    "daemon.local.trainer.arrays": _to("daemon.trainer.tensors.arrays"),
    "daemon.local.trainer.collective": _to("daemon.trainer.collective"),
    "daemon.local.trainer.conversion": _to("daemon.trainer.export.conversion"),
    "daemon.local.trainer.discovery": _to("daemon.trainer.watch.checkpoint_folders"),
    "daemon.local.trainer.errors": _to("daemon.trainer.errors"),
    "daemon.local.trainer.export": _to("daemon.trainer.tensors.description"),
    "daemon.local.trainer.file_cast": _to("daemon.trainer.file_cast"),
    "daemon.local.trainer.file_filter": _to("daemon.trainer.file_filter", "daemon.compat.trainer"),
    "daemon.local.trainer.folder_history": _to("daemon.trainer.watch.folder_history"),
    "daemon.local.trainer.fp8": _to("daemon.trainer.quantization.block_fp8", "daemon.compat.trainer"),
    "daemon.local.trainer.layout_check": _to("daemon.trainer.layout_check"),
    "daemon.local.trainer.model_export": _to("daemon.trainer.export.model_export"),
    "daemon.local.trainer.precision": _to("daemon.trainer.export.precision"),
    "daemon.local.trainer.publisher": _to(
        "daemon.trainer.publisher",
        "daemon.trainer.pipeline.cache",
        "daemon.trainer.pipeline.checker",
        "daemon.trainer.pipeline.distributed",
        "daemon.trainer.pipeline.planner",
        "daemon.trainer.pipeline.sender",
        "daemon.trainer.pipeline.stager",
    ),
    "daemon.local.trainer.ranks": _to("daemon.trainer.ranks", "daemon.compat.trainer"),
    "daemon.local.trainer.retry": _to("daemon.trainer.retry"),
    "daemon.local.trainer.saved": _to("daemon.trainer.saved"),
    "daemon.local.trainer.shard_writer": _to("daemon.trainer.tensors.shard_writer"),
    "daemon.local.trainer.side_files": _to("daemon.trainer.export.side_files"),
    "daemon.local.trainer.staging": _to("daemon.trainer.staging"),
    "storage.checkpoint.mapped_files": _to("storage.checkpoint.mapped_files", "daemon.compat.mapped_files"),
    "storage.checkpoint.safetensors": _to("storage.checkpoint.safetensors", "protocol.safetensors"),
    "storage.patch.tensor_delta": _to("storage.patch.tensor_delta", "protocol.safetensors"),
    "daemon.local.trainer.watcher": _to("daemon.trainer.watch.watcher"),
    "daemon.local.trainer.watcher_state": _to("daemon.trainer.watch.watcher_state"),
    "daemon.local.transport": _to(),
    "daemon.local.transport.channel": _to("daemon.trainer.transport.channel"),
    "daemon.local.transport.checkpoint": _to("daemon.trainer.transport.checkpoint"),
    "daemon.local.transport.direct": _to("daemon.trainer.transport.direct"),
    "daemon.local.transport.messages": _to("daemon.ipc.messages"),
    "daemon.local.transport.ranges": _to("daemon.trainer.transport.ranges"),
    "daemon.node.mirror.parts": _to("daemon.compat.mirror"),
    "daemon.mirror.url": _to("daemon.config.mirror_url"),
    "daemon.net.known_peers": _to("daemon.node.pki.known_peers"),
    "daemon.net.tls": _to("daemon.node.pki.tls"),
    "daemon.pki.offline_record": _to("daemon.node.net.offline_record"),
    "storage.catalog.recovery": _to("storage.recovery"),
    "daemon.backup": _to("daemon.node.admin.backup"),
    "daemon.cli.backup": _to("daemon.cli.cluster.backup"),
    "daemon.cli.fleet": _to("daemon.cli.monitoring.fleet"),
    "daemon.cli.gateway": _to("daemon.cli.serving.gateway"),
    "daemon.cli.inspect": _to("daemon.cli.weights.inspect"),
    "daemon.cli.keys": _to("daemon.cli.cluster.keys"),
    "daemon.cli.plots": _to("daemon.cli.weights.plots"),
    "daemon.cli.publish": _to("daemon.cli.weights.publish"),
    "daemon.cli.publish_options": _to("daemon.cli.weights.publish_options"),
    "daemon.cli.pull": _to("daemon.cli.weights.pull"),
    "daemon.cli.rollback": _to("daemon.cli.weights.rollback"),
    "daemon.cli.route": _to("daemon.cli.serving.route"),
    "daemon.cli.setup": _to("daemon.cli.cluster.setup"),
    "daemon.cli.status": _to("daemon.cli.monitoring.status"),
    "daemon.cli.status_screen": _to("daemon.cli.monitoring.status_screen"),
    "daemon.cli.streams": _to("daemon.cli.cluster.streams"),
    "daemon.cli.verify": _to("daemon.cli.weights.verify"),
    "daemon.cli.watch": _to("daemon.cli.weights.watch"),
    "daemon.cli.write_deltas": _to("daemon.cli.weights.write_deltas"),
    "daemon.decommission": _to("daemon.node.admin.decommission"),
    "daemon.gateway.follower": _to("daemon.gateway.update.follower"),
    "daemon.gateway.group_lease": _to("daemon.gateway.update.group_lease"),
    "daemon.gateway.loader": _to("daemon.gateway.update.loader", Plan="LoadPlan"),
    "daemon.gateway.proxy": _to("daemon.gateway.proxy.proxy", "daemon.compat.gateway"),
    "daemon.gateway.request": _to("daemon.gateway.proxy.request"),
    "daemon.gateway.request_body": _to("daemon.gateway.proxy.request_body"),
    "daemon.gateway.response_stamp": _to("daemon.compat.gateway"),
    "daemon.gateway.server": _to("daemon.gateway.proxy.request_body"),
    "daemon.gateway.state_machine": _to("daemon.gateway.core.transitions", "daemon.compat.gateway"),
    "daemon.gateway.update_calls": _to("daemon.gateway.control.update_calls"),
    "daemon.gateway.updater": _to(
        "daemon.gateway.update.updater",
        "daemon.gateway.core.state",
        "daemon.gateway.update.pause",
        "daemon.gateway.update.switch",
        "daemon.compat.gateway",
    ),
    "daemon.group_access": _to("daemon.node.group_access"),
    "daemon.home": _to("daemon.config.home"),
    "daemon.main": _to("daemon.node.main"),
    "daemon.maintenance": _to("daemon.node.replica.upkeep.maintenance"),
    "daemon.net.chunk_io": _to("daemon.node.net.data.chunk_io"),
    "daemon.net.data_connection": _to("daemon.node.net.data.data_connection"),
    "daemon.net.pool_size": _to("daemon.node.net.data.pool_size"),
    "daemon.net.priority": _to("daemon.node.net.data.priority"),
    "daemon.net.rate_limit": _to("daemon.node.net.data.rate_limit"),
    "daemon.net.receiver": _to("daemon.node.net.data.receiver"),
    "daemon.net.retired": _to(
        "daemon.compat.tcp_tuning", RetiredUplinkMembers="UplinkMembers", RetiredConnectionMembers="ConnectionMembers"
    ),
    "daemon.net.stats": _to("daemon.node.net.data.stats"),
    "daemon.node": _to("daemon.node.node"),
    "daemon.systemd": _to("daemon.node.systemd"),
    "protocol.codec.bands": _to("protocol.codec.encode.bands", "daemon.compat.codec_kernels"),
    "protocol.codec.bits": _to(
        "protocol.codec.kernels.bits", "daemon.compat.codec_kernels", can_deposit="has_fast_pdep"
    ),
    "protocol.codec.bitstream": _to("protocol.codec.format.bitstream"),
    "protocol.codec.builder": _to("protocol.codec.encode.builder"),
    "protocol.codec.changes": _to("daemon.compat.codec_decoding"),
    "protocol.codec.compose": _to("daemon.compat.codec_decoding"),
    "protocol.codec.decode": _to("protocol.codec.decode.apply", "daemon.compat.codec_decoding"),
    "protocol.codec.dense": _to(
        "protocol.codec.encode.dense",
        "protocol.codec.decode.dense",
        "protocol.codec.format.plane_coder",
        "protocol.codec.format.ulp",
        "daemon.compat.codec_encoding",
        "daemon.compat.codec_kernels",
    ),
    "protocol.codec.huffman": _to("protocol.codec.format.huffman", "daemon.compat.codec_encoding"),
    "protocol.codec.kernel_cache": _to("protocol.codec.kernels.kernel_cache"),
    "protocol.codec.locate": _to("protocol.codec.decode.positions", "daemon.compat.codec_decoding"),
    "protocol.codec.pieces": _to(
        "protocol.codec.format.ulp",
        "protocol.codec.encode.spans",
        "protocol.codec.decode.apply",
        "daemon.compat.codec_encoding",
        "daemon.compat.codec_decoding",
    ),
    "protocol.codec.planes": _to("protocol.codec.format.planes", "daemon.compat.codec_kernels"),
    "protocol.codec.record": _to("protocol.codec.format.record", "daemon.compat.codec_encoding"),
    "protocol.codec.scan": _to(
        "protocol.codec.format.ulp", "protocol.codec.format.huffman", "daemon.compat.codec_kernels"
    ),
    "protocol.codec.spans": _to("protocol.codec.encode.spans"),
    "protocol.codec.targets": _to("protocol.codec.kernels.targets"),
    "protocol.codec.tiles": _to("protocol.codec.format.tiles", "daemon.compat.codec_kernels"),
    "protocol.codec.ulp": _to("protocol.codec.format.ulp"),
    "daemon.replica.fault_check": _to("daemon.node.replica.building.fault_check"),
    "daemon.replica.local_base": _to("daemon.node.replica.building.local_base"),
    "daemon.replica.patch_reader": _to("daemon.node.replica.building.patch_reader"),
    "daemon.replica.reservations": _to("daemon.node.replica.upkeep.reservations"),
    "daemon.replica.retention": _to("daemon.node.replica.upkeep.retention"),
    "storage.slots.directories": _to("storage.slots.disk.directories"),
    "storage.slots.integrity": _to("storage.slots.disk.integrity"),
    "storage.slots.relayout": _to("storage.slots.disk.relayout", Plan="RelayoutPlan"),
    "storage.slots.root": _to("storage.slots.disk.root"),
    "storage.slots.state": _to("storage.slots.disk.state"),
    "storage.slots.undo": _to("storage.slots.disk.undo"),
    # Modules with names that changed or moved after commit 907d539.
    "daemon.net.block_transfer": _to("daemon.node.net.block_transfer", "daemon.node.net.block_uploader"),
    "daemon.net.congestion": _to("daemon.node.net.data.congestion", hold_little="limit_unsent"),
    "daemon.net.handshake": _to(
        "daemon.node.net.control_connection", "daemon.node.net.dial_policy", MAX_LINKS="MAX_CONNECTIONS_PER_NODE"
    ),
    "daemon.node.net.node_record": _to("daemon.node.net.node_record", OUTDO_S="SUPERSEDE_S"),
    "daemon.node.net.peer": _to("daemon.node.net.peer", LANE_RETRY_S="REOFFER_S", SECOND_LANE_S="SECOND_CONNECTION_S"),
    "daemon.net.uploader": _to(
        "daemon.node.net.data.uploader", LANE_WAIT_S="TLS_FALLBACK_S", UNSURE_BYTES="UNCONFIRMED_BYTES"
    ),
    "daemon.node.publish.snapshots": _to("daemon.node.publish.snapshots", "daemon.node.publish.bases"),
    "daemon.node.replica.bootstrap": _to(
        "daemon.node.replica.bootstrap",
        "daemon.node.replica.block_copier",
        "daemon.compat.joins",
        PATIENCE_LOOKS="PATIENCE_POLLS",
        STRANDED_LOOKS="STRANDED_POLLS",
    ),
    "daemon.replica.builder": _to(
        "daemon.node.replica.building.builder", "daemon.compat.slots", APPLIED_LEGS="MAX_STANDBY_PATCHES"
    ),
    "daemon.node.replica.replica": _to(
        "daemon.node.replica.replica",
        "daemon.node.replica.failures",
        "daemon.node.replica.schedule",
        "daemon.node.replica.monitor",
        "daemon.node.replica.read_gate",
        "daemon.compat.slots",
    ),
    "daemon.route.main": _to("daemon.route.main", "daemon.compat.route"),
    "daemon.node.deltas.delta_cache": _to("daemon.node.deltas.delta_cache", "daemon.compat.slots"),
    "storage.slots.journal": _to("storage.slots.disk.journal", "daemon.compat.slots"),
    "storage.slots.repair": _to("storage.slots.repair", "storage.slots.table", RepairableSlots="SlotTable"),
    "storage.slots.table": _to("storage.slots.table", "storage.slots.leasing"),
    "daemon.replica.scrubber": _to(
        "daemon.node.replica.upkeep.scrubber", LISTS_WAIT_S="DIGESTS_WAIT_S", MEND_BLOCKS="REPAIR_BLOCKS"
    ),
    "protocol.codec.chunk": _to("protocol.codec.chunk", "daemon.compat.codec_decoding"),
    "storage.patch.logged_delta": _to("storage.patch.logged_delta", "daemon.compat.patches"),
    "protocol.scheduler.downloader": _to("protocol.scheduler.downloader", AGAIN_S="RETRY_S", TURN_S="CHECK_S"),
    "protocol.scheduler.endgame": _to(
        "protocol.scheduler.endgame",
        LEFT_TO_OWNER="SPARED_CHUNKS",
        BEGINS_S="WARM_UP_S",
        HOME_SPARED_S="ORIGIN_SPARED_S",
    ),
    "protocol.scheduler.picker": _PLANS,
    "protocol.scheduler.relay_assignment": _to(
        "protocol.scheduler.relay_assignment",
        MAX_BORDERS="MAX_RELAYS",
        MANY_BORDERS="LARGE_SITE_RELAYS",
        HOME_BORDERS="ORIGIN_SITE_RELAYS",
        CHUNKS_PER_BORDER="CHUNKS_PER_RELAY",
        NO_CROWD="MIN_FLEET_RELAYS",
        most_borders="max_relays",
        border_count="relay_count",
        borders_of="relays_of",
        build_roster="assign_relays",
    ),
    "protocol.scheduler.requests": _to("protocol.scheduler.chunk_picker", SLOW_MATE_S="SLOW_NEIGHBOR_S"),
    "protocol.swarm.availability": _to("protocol.swarm.availability", MAX_SERIES="MAX_PATCHES"),
    "protocol.swarm.block_transfer": _to(
        "protocol.swarm.block_transfer", BLOCKS_PER_LINK="BLOCKS_PER_PEER", SERVED_PER_LINK="SERVED_PER_PEER"
    ),
    "protocol.swarm.index_relay": _to("protocol.swarm.index_relay", TOLD="COPIES_PER_SITE", UNHEARD_S="RESEND_S"),
    "protocol.swarm.peer": _to("protocol.swarm.peer", HOPE_S="FORWARD_WAIT_S", MIN_FLIGHTS="MIN_REQUESTS"),
    "protocol.swarm.peer_score": _to("protocol.swarm.peer_score", BENCH_S="PENALTY_S", MAX_BENCH_S="MAX_PENALTY_S"),
    "protocol.swarm.request_window": _to("protocol.swarm.request_window", MIN_FLIGHTS="MIN_REQUESTS"),
    "storage.retention_policy": _to(
        "storage.retention_policy", "daemon.compat.storage_upkeep", Limits="RetentionLimits"
    ),
    "storage.scrub": _to("storage.scrub", "daemon.compat.storage_upkeep"),
    "storage.verify": _to("storage.verify", "daemon.compat.storage_upkeep"),
    # Modules of 0.5.0 that moved alone, or gave some of their names to another.
    "daemon.client.fleet": _to("daemon.client.fleet", "daemon.ipc.fleet"),
    "daemon.client.keepalive": _to("daemon.runtime.keepalive"),
    "daemon.gateway.hold_call": _to("daemon.gateway.control.hold_call"),
    "daemon.gateway.proxy.guard": _to("daemon.gateway.guard"),
    "daemon.node.api.routes.admin": _to("daemon.node.api.routes.admin", "daemon.client.admin"),
    "daemon.node.service.views": _to("daemon.node.service.views", "daemon.node.publish.result"),
    "daemon.service.delta_cache": _to("daemon.node.deltas.delta_cache"),
    "daemon.service.delta_sources": _to("daemon.node.deltas.delta_sources"),
    "daemon.service.excerpts": _to("daemon.node.deltas.excerpts"),
    "daemon.trainer.transport.messages": _to("daemon.ipc.messages"),
    "daemon.tunnel.answers": _to("daemon.ipc.router_answers"),
}
"""Aliases by their path below `patchswarm`."""
