"""Keep the released names of renamed class members and arguments working.

When a module of the table is imported, each old member name becomes a descriptor that forwards to the current one, so
code that uses the current names never passes through here. The exception is a constructor or function that kept its
name while an argument was renamed: it is wrapped. A method on a hot path must therefore be renamed together with its
arguments. A subclass that overrides a method under its old name is called under the current one too.

Module paths and top-level names are in `aliases.py`. As there, the mechanism comes first and the table last.

Every `import patchswarm.*` runs this file, health probes included, so it imports only the standard library.
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from .aliases import AliasFinder

_PREFIX: Final = "patchswarm."


class _Old(NamedTuple):
    """The released names of one class or function, as `old=current` pairs.

    A current member name with a dot lives in a part of the object. `fields` lists the released constructor arguments,
    in order, of a class that was split into parts. `extras` lends the class members that only old programs use. It is
    the path of a class in this package, followed by the names of those members: "daemon.compat.module.Class a b".
    `adapters` pairs constructor arguments with the functions in `backends.py` that convert their released values.
    `part` names the part that holds all of `members`, if it can be built without arguments. See `_SubclassPart`.
    """

    members: str = ""
    arguments: str = ""
    fields: str = ""
    extras: str = ""
    adapters: str = ""
    part: str = ""


def _pairs(text: str) -> dict[str, str]:
    return dict(pair.split("=") for pair in text.split())


def _warn(old: str, current: str) -> None:
    warnings.warn(f"{old} is deprecated: it is now {current}", DeprecationWarning, stacklevel=3)


def _holder(instance: object, path: str) -> tuple[object, str]:
    """Return the object or part that has the member at `path`, and the member's name there."""
    part, _, name = path.rpartition(".")
    return attrgetter(part)(instance) if part else instance, name


def _with_old_arguments(function: Callable[..., Any], arguments: dict[str, str]) -> Callable[..., Any]:
    """Return `function`, wrapped if any of its arguments has an old name. The signature shows the old names."""
    code = getattr(getattr(function, "__unadapted__", function), "__code__", None)
    names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] if code else ()
    old_names = {current: old for old, current in arguments.items() if current in names}
    if not old_names:
        return function

    import inspect

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        for current, old in old_names.items() if kwargs else ():
            if old in kwargs:
                _warn(f"the argument {old}", current)
                kwargs[current] = kwargs.pop(old)
        return function(*args, **kwargs)

    signature = inspect.signature(function)
    parameters = [each.replace(name=old_names.get(name, name)) for name, each in signature.parameters.items()]
    vars(wrapper)["__signature__"] = signature.replace(parameters=parameters)
    return wrapper


def _with_old_fields(init: Callable[..., None], fields: list[str], members: dict[str, str]) -> Callable[..., None]:
    """Return a constructor that also takes the released fields, and stores each in the part that holds it now."""
    import inspect

    @functools.wraps(init)
    def wrapper(self: object, *args: Any, **kwargs: Any) -> None:
        if len(args) > len(fields):
            raise TypeError(f"{type(self).__name__} takes at most {len(fields)} positional arguments")
        given = dict(zip(fields, args, strict=False), **kwargs)
        current = {members.get(name, name): value for name, value in given.items()}
        init(self, **{name: value for name, value in current.items() if "." not in name})
        for name in [name for name in current if "." in name]:
            setattr(*_holder(self, name), current[name])

    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    parameters = [inspect.Parameter(name, kind, default=...) for name in ("self", *fields)]
    vars(wrapper)["__signature__"] = inspect.Signature(parameters)
    return wrapper


def _with_adapters(init: Callable[..., None], adapters: dict[str, str]) -> Callable[..., None]:
    """Return a constructor that passes some of its arguments through functions of `backends.py`."""
    names = init.__code__.co_varnames[: init.__code__.co_argcount]

    @functools.wraps(init)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        backends = import_module(f"{__package__}.backends")

        def adapted(name: str, value: object) -> object:
            return getattr(backends, adapters[name])(value) if name in adapters else value

        keywords = {name: adapted(name, value) for name, value in kwargs.items()}
        init(*map(adapted, names, args), *args[len(names) :], **keywords)

    vars(wrapper)["__unadapted__"] = init
    return wrapper


class _OldMember:
    """Forwards reads and writes of an old attribute or method name."""

    def __init__(self, owner: type, name: str, current: str, arguments: dict[str, str]) -> None:
        self._owner = owner
        self._name = f"{owner.__name__}.{name}"
        self._current = current
        self._arguments = arguments

    def __get__(self, instance: object, owner: Any) -> Any:
        if instance is None:
            return self._of_class(owner)
        _warn(self._name, self._current)
        target = instance
        for kind in type(instance).__mro__:  # reached through super() from an override, which must not call itself
            if getattr(vars(kind).get(self._current), "forwards_to_old_name", False):
                target = super(kind, instance)
        holder, name = _holder(target, self._current)
        if name in getattr(type(holder), "_redirected", ()):  # likewise, from a property
            holder = super(type(holder), holder)
        member = getattr(holder, name)
        return _with_old_arguments(getattr(member, "__overridden__", member), self._arguments)

    def __set__(self, instance: object, value: object) -> None:
        _warn(self._name, self._current)
        setattr(*_holder(instance, self._current), value)

    def __delete__(self, instance: object) -> None:
        delattr(*_holder(instance, self._current))

    def _of_class(self, owner: Any) -> Any:
        """Return the unbound method, or this descriptor for a data attribute."""
        part, _, name = self._current.rpartition(".")
        class_name = self._owner.__annotations__.get(part, "")  # only a part with moved methods needs an annotation
        holder = vars(sys.modules[self._owner.__module__]).get(class_name) if part else owner
        function = getattr(holder, name, None)
        if not isinstance(function, FunctionType):
            return self

        @functools.wraps(function)
        def on_part(instance: object, /, *args: Any, **kwargs: Any) -> Any:
            return self.__get__(instance, owner)(*args, **kwargs)

        method = _with_old_arguments(function, self._arguments)
        return functools.update_wrapper(on_part, method) if part else method


class _LentMember:
    """Stands for a member of a class in this package, which is imported only when an old program uses the member."""

    def __init__(self, lender: str, name: str) -> None:
        self._module, _, self._class = lender.rpartition(".")
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is not None:
            warnings.warn(f"{owner.__name__}.{self._name} is deprecated", DeprecationWarning, stacklevel=2)
            if self._name in getattr(instance, "__dict__", ()):
                return vars(instance)[self._name]
        member = self._member()
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member

    def __set__(self, instance: object, value: object) -> None:
        if hasattr(member := self._member(), "__set__"):
            member.__set__(instance, value)
        else:
            vars(instance)[self._name] = value

    def __delete__(self, instance: object) -> None:
        del vars(instance)[self._name]

    def _member(self) -> Any:
        return vars(getattr(import_module(_PREFIX + self._module), self._class))[self._name]


class _SubclassPart:
    """Holds a part for a subclass, which may skip our constructor or override attributes that moved to the part."""

    def __init__(self, owner: type, name: str, members: dict[str, str]) -> None:
        self._class = vars(sys.modules[owner.__module__])[owner.__annotations__[name]]
        self._name = name
        self._members = {old: current.removeprefix(f"{name}.") for old, current in members.items()}

    def __get__(self, instance: object, _owner: type) -> Any:
        if instance is None:
            return self
        if self._name not in vars(instance):
            self._attach(instance, self._class())
        return vars(instance)[self._name]

    def __set__(self, instance: object, part: object) -> None:
        for name in self._attach(instance, part) & vars(part).keys():
            setattr(part, name, vars(part)[name])  # the released constructor assigned these through the overrides

    def _attach(self, instance: object, part: object) -> set[str]:
        """Store the part, redirect its overridden attributes to `instance`, and return their names."""

        def redirect(old: str) -> property:
            return property(lambda _: getattr(instance, old), lambda _, value: setattr(instance, old, value))

        overrides = {
            name: redirect(old)
            for old, name in self._members.items()
            if not isinstance(getattr(type(instance), old), _OldMember | FunctionType)
        }
        part.__class__ = type(type(part).__name__, (type(part),), {**overrides, "_redirected": set(overrides)})
        vars(instance)[self._name] = part
        return set(overrides)


def _honor_old_overrides(owner: Any, members: dict[str, str], arguments: dict[str, str], part: str) -> None:
    """Make our calls of a current name reach a subclass's method of the old name."""
    old_arguments = {current: old for old, current in arguments.items()}

    def forwarder(old: str) -> Callable[..., Any]:
        def method(self: object, *args: Any, **kwargs: Any) -> Any:
            return getattr(self, old)(*args, **{old_arguments.get(name, name): each for name, each in kwargs.items()})

        vars(method)["forwards_to_old_name"] = True
        return method

    def redirect_parts(kind: Any, moved: list[str]) -> None:
        """Make the parts of each new instance call the overrides of the methods that moved to them."""
        init = kind.__init__

        @functools.wraps(init)
        def wrapper(self: object, /, *args: Any, **kwargs: Any) -> None:
            init(self, *args, **kwargs)
            for old in moved:
                part, name = _holder(self, members[old])
                method, override = getattr(part, name), functools.partial(forwarder(old), self)
                vars(override)["__overridden__"] = getattr(method, "__overridden__", method)
                if hasattr(part, "__dict__"):  # the parts of a `DownloadPlan` have slots
                    vars(part)[name] = override

        kind.__init__ = wrapper

    def init_subclass(kind: type, /, **options: Any) -> None:
        super(owner, kind).__init_subclass__(**options)
        if part and not kind.__module__.startswith(f"{__package__}."):  # a lender has no instances
            setattr(kind, part, _SubclassPart(owner, part, members))
        overridden = [old for old in members if isinstance(vars(kind).get(old), FunctionType)]
        for old in overridden:
            if (current := members[old]) not in vars(kind):
                _warn(f"{owner.__name__}.{old}", current)
                if "." not in current:
                    setattr(kind, current, forwarder(old))
        if moved := [old for old in overridden if "." in members[old]]:
            redirect_parts(kind, moved)

    owner.__init_subclass__ = classmethod(init_subclass)


def _add_old_names(module: ModuleType) -> None:
    for name, old in RENAMED[module.__name__.removeprefix(_PREFIX)].items():
        value, members, arguments = vars(module)[name], _pairs(old.members), _pairs(old.arguments)
        if not isinstance(value, type):
            vars(module)[name] = _with_old_arguments(value, arguments)
            continue
        if old.adapters:
            setattr(value, "__init__", _with_adapters(vars(value)["__init__"], _pairs(old.adapters)))  # noqa: B010
        for key, method in list(vars(value).items()):
            if key == "__init__" and old.fields:
                setattr(value, key, _with_old_fields(method, old.fields.split(), members))
            elif (
                isinstance(method, FunctionType)
                and key not in members.values()
                and (key == "__init__" or not key.startswith("_"))
            ):
                setattr(value, key, _with_old_arguments(method, arguments))
        for key, current in members.items():
            setattr(value, key, _OldMember(value, key, current, arguments))
        lender, *lent = old.extras.split() or [""]
        for key in lent:
            setattr(value, key, _LentMember(lender, key))
        _honor_old_overrides(value, members, arguments, old.part)


class RenamedFinder:
    """The entry in `sys.meta_path` that adds the old names to a module once it has run."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _target: ModuleType | None = None, /) -> ModuleSpec | None:
        """Return the spec of a module in the table, or None for any other."""
        if not name.startswith(_PREFIX) or name.removeprefix(_PREFIX) not in RENAMED:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return spec  # the simulator's compiled modules get no old names
        spec = AliasFinder.find_spec(name, path) or spec
        loader: Any = spec.loader
        execute = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            _add_old_names(module)

        loader.exec_module = exec_module
        return spec


def install() -> None:
    """Enable the old names in this process. Call it after `aliases.install`, whose finder this one consults."""
    if RenamedFinder not in sys.meta_path:
        sys.meta_path.insert(0, RenamedFinder)


RENAMED: Final[dict[str, dict[str, _Old]]] = {
    "daemon.node.api.routes.streams": {
        "StreamEndpoints": _Old(adapters="service=service"),
    },
    "daemon.node.replica.upkeep.maintenance": {
        "Maintenance": _Old(arguments="fleet=driver"),
    },
    "daemon.engines.placement.parameter_patcher": {
        "WeightMap": _Old(extras="daemon.compat.weight_map.WeightMapMembers everything"),
    },
    "daemon.gateway.admission": {
        "AdmissionGate": _Old(extras="daemon.compat.gateway.GateMembers apply forget block unsalted"),
    },
    "daemon.gateway.drivers.openai": {
        "OpenAiEngine": _Old(extras="daemon.compat.gateway.DriverMembers blocked_routes"),
    },
    "daemon.gateway.drivers.sglang": {
        "SglangEngine": _Old(extras="daemon.compat.gateway.DriverMembers blocked_routes"),
    },
    "daemon.gateway.drivers.vllm": {
        "VllmEngine": _Old(extras="daemon.compat.gateway.DriverMembers blocked_routes"),
    },
    "daemon.gateway.proxy.proxy": {
        "Proxy": _Old(adapters="engine=driver"),
    },
    "daemon.gateway.control.update_calls": {
        "UpdateCalls": _Old(arguments="timeout_s=limits", adapters="limits=limits"),
    },
    "daemon.gateway.update.follower": {
        "Follower": _Old(
            members="status=view.status held=view.held failure=view.failure head=view.head current=view.current "
            "find=view.find on_its_way=view.on_its_way",
            extras="daemon.compat.gateway.FollowerMembers withdrew",
            part="view",
        ),
    },
    "daemon.gateway.update.loader": {
        "Loader": _Old(members="mode=profile.mode", part="profile"),
    },
    "daemon.gateway.update.updater": {
        "Updater": _Old(
            members="look=monitor.look mistrust=monitor.mistrust verify=verifier.verify",
            extras="daemon.compat.gateway.UpdaterMembers engine_failure failure target moves machine",
            adapters="engine=driver loader=loader",
        ),
    },
    "daemon.node.mirror.parts": {
        "PartUploader": _Old(arguments="fleet=driver"),
    },
    "daemon.node.mirror.reader": {
        "Reader": _Old(arguments="fleet=driver"),
    },
    "daemon.node.mirror.service": {
        "MirrorService": _Old(arguments="desk=context"),
    },
    "daemon.node.mirror.writer": {
        "Writer": _Old(arguments="desk=context"),
    },
    "daemon.node.net.bans": {
        "BanList": _Old(members="offended=add_violation is_shunned=is_banned"),
    },
    "daemon.node.net.block_transfer": {
        "BlockTransferDriver": _Old(
            members="gone=peer_lost read=uploader.read count_sent=uploader.count_sent",
            extras="daemon.compat.joins.BlockTransferMembers send download",
            arguments="traffic=chunk_io precedence=priority carry_out=run_effects",
        ),
    },
    "daemon.node.net.data.chunk_io": {
        "ChunkIo": _Old(
            members="is_holding_back=is_paused may_leave=throttle_upload came=count_received",
            arguments="lanes=connections",
        ),
    },
    "daemon.node.net.data.congestion": {
        "Uplink": _Old(
            members="bear_loss=mark_lossy recant=retract_witness",
            extras="daemon.compat.tcp_tuning.UplinkMembers is_crowded is_quiet met_queue",
        ),
        "Congestion": _Old(members="begin_anew=restart_bbr"),
    },
    "storage.patch.scratch": {"Scratch": _Old(extras="daemon.compat.patches.ScratchMembers begin")},
    "storage.undo_record": {"Undo": _Old(extras="daemon.compat.patches.UndoMembers restore")},
    "storage.slots.change_log": {
        "ChangeLog": _Old(extras="daemon.compat.codec_decoding.ChangeLogMembers record"),
    },
    "daemon.node.net.connection_pool": {
        "ConnectionMonitor": _Old(arguments="lanes=connections precedence=priority"),
    },
    "daemon.node.net.data.data_connection": {
        "DataConnection": _Old(
            members="came_bytes=received_bytes greet=send_preamble",
            extras="daemon.compat.tcp_tuning.ConnectionMembers lossy_reading pad",
        ),
    },
    "daemon.node.net.driver": {
        "SwarmDriver": _Old(
            members="contacts=peers standing=renewal doors=handshaker want_lists=want_metadata",
            arguments="lists_first=metadata_first",
        ),
    },
    "daemon.node.net.control_connection": {
        "Handshaker": _Old(
            members="reach=dial_policy shunned=bans",
            arguments="reach=dial_policy meet=run_peer",
        ),
    },
    "daemon.node.net.listener": {
        "Listener": _Old(arguments="lane=data"),
    },
    "daemon.node.net.node_record": {
        "OwnRecord": _Old(members="outdo=supersede"),
    },
    "daemon.node.net.peer": {
        "Peer": _Old(
            members="came_bytes=received_bytes sending=uploader broke_rule=violated_protocol lane_up=add_connection "
            "lane_down=remove_connection add_second_lane=add_second_connection",
            arguments="lane=connection",
        ),
    },
    "daemon.node.net.peers": {
        "Peers": _Old(
            members="peers=by_number tally=stats traffic=chunk_io intake=receiver lane_watch=monitor lane_desk=pool "
            "meet=run_peer lanes=data_connections carry_out=run_effect",
            arguments="carry_out=run_effects",
            extras="daemon.compat.tcp_tuning.PeersMembers warming",
        ),
    },
    "daemon.node.net.data.pool_size": {
        "PoolSizer": _Old(members="more=connections_to_add", arguments="lanes=connections"),
    },
    "daemon.node.net.data.priority": {
        "TrafficPriority": _Old(members="look=update", arguments="lanes=connections"),
    },
    "daemon.node.net.data.receiver": {
        "Receiver": _Old(
            members="came=receive",
            arguments="traffic=chunk_io tally=stats carry_out=run_effects link=number lane=connection",
        ),
    },
    "daemon.node.net.data.uploader": {
        "PeerUploader": _Old(
            members="turn_away=reject_all lane_down=connection_closed run_lane=run_connection "
            "run_without_lanes=run_tls_fallback something_to_do=wait_for_work",
            arguments="lane=connection",
        ),
    },
    "daemon.node.net.view": {
        "View": _Old(
            members="listed=with_metadata lists_pending=metadata_pending way_in_bytes=chain_bytes_left",
        ),
    },
    "daemon.node.node": {
        "Node": _Old(members="fleet=driver", extras="daemon.compat.node.NodeMembers replica"),
    },
    "daemon.node.publish.context": {
        "PublishContext": _Old(
            members="fleet=driver", arguments="fleet=driver", extras="daemon.compat.node.ContextMembers announce"
        ),
    },
    "daemon.node.publish.heartbeat": {
        "Heartbeat": _Old(arguments="fleet=driver"),
    },
    "daemon.node.publish.index_pages": {
        "IndexPages": _Old(arguments="fleet=driver"),
    },
    "daemon.node.publish.publisher": {
        "Publisher": _Old(arguments="desk=context"),
    },
    "daemon.node.publish.snapshots": {
        "Snapshots": _Old(arguments="desk=context"),
    },
    "daemon.node.publish.version_encoder": {
        "VersionEncoder": _Old(arguments="desk=context"),
    },
    "daemon.node.replica.bootstrap": {
        "Bootstrap": _Old(arguments="fleet=driver"),
    },
    "daemon.node.replica.building.builder": {
        "EarlyBuild": _Old(members="go_on=apply give_up=roll_back", arguments="leg=patch"),
        "VersionBuilder": _Old(members="ahead=early twin=update_standby"),
    },
    "daemon.node.replica.building.fault_check": {
        "FaultCheck": _Old(arguments="lists=metadata leg=patch"),
    },
    "daemon.node.replica.replica": {
        "Replica": _Old(
            members="lists=metadata lists_here=metadata_arrived chunk_came=chunk_stored quietly=exclusive "
            "failure=failures.last report=failures.report rebuilding=schedule.rebuilding in_use=schedule.in_use "
            "slot_freed=schedule.slot_freed needed=schedule.needed make_twin_of=schedule.update_standby "
            "changes=versions.changes committed=versions.committed committed_at=versions.committed_at "
            "checked=versions.checked unchecked=versions.unchecked lost=versions.lost withdraw=versions.withdraw "
            "compares_base=versions.compares_base audit=monitor.audit look_after_slots=monitor.maintain "
            "slots_looked_after=monitor.maintained lease_when_served=gate.lease_when_served verified=gate.verified",
            arguments="fleet=driver",
        ),
    },
    "daemon.node.replica.upkeep.retention": {
        "Retention": _Old(arguments="fleet=driver", extras="daemon.compat.storage_upkeep.RetentionMembers protecting"),
    },
    "daemon.node.replica.upkeep.scrubber": {
        "Scrubber": _Old(arguments="mend=repair"),
    },
    "daemon.node.deltas.delta_cache": {
        "DeltaCache": _Old(arguments="fleet=driver"),
    },
    "daemon.node.service.node_service": {
        "NodeService": _Old(arguments="fleet=driver"),
    },
    "daemon.node.service.patch_info": {
        "PatchInspector": _Old(arguments="fleet=driver"),
    },
    "daemon.node.service.views": {
        "peer_statuses": _Old(arguments="fleet=driver"),
    },
    "daemon.node.sharded.part": {"Part": _Old(members="slot=recovery.slot")},
    "daemon.node.telemetry.alerts": {
        "Alerts": _Old(arguments="fleet=driver"),
    },
    "daemon.node.telemetry.metrics": {
        "Metrics": _Old(arguments="fleet=driver"),
    },
    "daemon.node.telemetry.recorder": {
        "TimelineRecorder": _Old(arguments="fleet=driver"),
    },
    "daemon.trainer.sharded.publisher": {
        "ShardedPublisher": _Old(extras="daemon.compat.trainer.ShardedPublisherMembers publish"),
    },
    "daemon.trainer.tensors.arrays": {
        "Cast": _Old(extras="daemon.compat.trainer.CastMembers applies"),
    },
    "daemon.trainer.tensors.shard_writer": {
        "Writer": _Old(extras="daemon.compat.trainer.WriterMembers write"),
    },
    "storage.slots.partial_copy": {
        "PartialCopy": _Old(extras="daemon.compat.joins.PartialCopyMembers advance saved_manifest"),
    },
    "protocol.chain.planner": {
        "FollowedStream": _Old(
            members="lists_of=metadata_of lists_first=metadata_first",
            arguments="lists_of=metadata_of lists_first=metadata_first",
        ),
        "ChainPlanner": _Old(
            extras="daemon.compat.joins.PlannerMembers next_for_partial",
            members="wanted_lists=wanted_metadata want_lists=want_metadata way_in_bytes=chain_bytes_left",
            arguments="links=peers series=patches lists_first=metadata_first",
        ),
    },
    "protocol.gossip.anti_entropy": {
        "AntiEntropy": _Old(
            members="introduce=add_hello_record receive=handle_message greet=peer_connected lost=peer_lost",
            arguments="links=peers link=peer",
        ),
    },
    "protocol.gossip.report_tree": {
        "ReportTree": _Old(
            members="receive=handle_message greet=peer_connected lost=peer_lost",
            arguments="links=peers link=peer",
        ),
    },
    "protocol.scheduler.downloader": {
        "Downloader": _Old(
            members="stock=inventory routing=planner mirrored=mirror_fallback serving=uploader "
            "add_page=add_index_page lost=peer_lost receive=handle_message expected=expected_size "
            "arrived=chunk_arrived not_kept=chunk_not_stored request_more=request_from act=run_due",
            arguments="links=peers lists_first=metadata_first origin=sender link=peer",
        ),
    },
    "protocol.scheduler.endgame": {
        "RequestRebalancer": _Old(
            members="move=rebalance yield_queued=cancel_queued came=cancel_duplicates",
            arguments="links=peers depart=send_requests series=patch",
        ),
    },
    "protocol.scheduler.failover": {
        "Failover": _Old(
            members="step_in=take_over_stalled heard=claim_received give_back=release_claim take_detour=allow_detour",
            arguments="stock=inventory links=peers serving=uploader asking=requester moving=rebalancer series=patch "
            "link=peer flight=pending",
        ),
    },
    "protocol.scheduler.plans": {
        "DownloadPlan": _Old(
            members="dealing=assignment deal=assign dealt=assigned dealt_to=assigned_to brought=imports "
            "handed=redirected allowed=requestable_from heard=note_offer to_come=prefetchable "
            "passed_on=expected_at_relays brings_instead=redirect came=note_arrival "
            "given_back=claim_released step_in=take_over_stalled is_to_come=takeovers.is_claimed "
            "unclaimable=takeovers.unclaimable is_source=origin.is_source is_exit=origin.is_exit "
            "seeds=origin.nodes seed_sites=origin.sites exits=origin.exits is_home=origin.is_local "
            "exit=origin.exit exit_said_s=origin.exit_progress_s alive=health.alive "
            "unseen=health.presumed_alive departed=health.offline_sites unreliable=health.unreliable "
            "failed=health.failed no_relay_since_s=health.no_relay_since_s take_failed=health.take_failed "
            "hoped_s=timers.expected_since_s near_s=timers.offered_since_s slow_s=timers.slow_since_s "
            "refused=timers.refused_until_s moved_s=timers.moved_at_s shares=split_by_relay "
            "taken=takeovers.taken taken_s=takeovers.taken_at_s claimed=takeovers.claimed_until_s "
            "claimed_by=takeovers.claimed_by claims=takeovers.claim_counts progress_s=progress.last_s "
            "began_s=progress.began_s took_s=progress.mean_transfer_s most_took_s=progress.max_transfer_s "
            "came_s=progress.last_arrival_s patience_s=progress.mean_interval_s "
            "deviation_s=progress.deviation_s announced=progress.counted silent_s=progress.silent_s",
            arguments="link=peer dealing=assignment benched=penalized",
            fields="dealing seeds seed_sites exits is_home exit exit_said_s mine owned dealt brought columns alive "
            "unseen handed fetched detour hoped_s near_s slow_s refused moved_s taken taken_s claimed "
            "claimed_by failed claims progress_s began_s took_s most_took_s came_s patience_s deviation_s "
            "departed announced unreliable no_relay_since_s",
        ),
        "DownloadPlans": _Old(
            members="of=update tidy=prune awaits_roster=awaits_assignment",
            arguments="links=peers series=patch",
        ),
    },
    "protocol.scheduler.prefetch": {
        "Prefetcher": _Old(
            members="can_ask=can_prefetch ask=prefetch begin=promote closed=request_closed",
            arguments="stock=inventory link=peer series=patch heard=announcer flight=pending",
        ),
    },
    "protocol.scheduler.relay_assignment": {
        "max_relays": _Old(arguments="home=at_origin"),
        "relay_count": _Old(arguments="home=at_origin"),
        "relays_of": _Old(arguments="home=at_origin"),
        "newcomers": _Old(arguments="seed=origin"),
        "assign_relays": _Old(arguments="seed=origin"),
        "chunks_for": _Old(arguments="borders=relays"),
        "Assignment": _Old(
            members="borders=relays is_border=is_relay bringer_period=importer_period bringer=importer border=relay "
            "partner=counterpart departed=offline_sites turn=helper_rank exits=exit_relays",
            arguments="homes=origin_sites border=relay",
        ),
    },
    "protocol.scheduler.chunk_picker": {
        "Requester": _Old(
            members="ask_all=request_all ask_one=request_from offered=offers_by_distance "
            "offered_by_home_seeds=offered_by_local_origins depart=send_requests tell_site=broadcast_claim",
            arguments="links=peers routing=planner serving=uploader advance=prefetcher link=peer series=patch "
            "seeds=origins mixed=shuffled",
        ),
    },
    "protocol.scheduler.timeouts": {
        "RequestTimeouts": _Old(members="look=check_stalls", arguments="links=peers unask=make_requestable"),
    },
    "protocol.swarm.availability": {
        "Availability": _Old(members="said=advertised take_back=retract forgive=expire_doubts"),
    },
    "protocol.swarm.block_transfer": {
        "BlockTransfer": _Old(
            members="receive=handle_message lost=peer_lost flight=pending_block moved=note_progress "
            "given_up=unobtainable",
            arguments="links=peers link=peer",
        ),
    },
    "protocol.swarm.core": {
        "Swarm": _Old(
            members="fetch=downloader links=peers conducts=scores link_up=peer_connected "
            "link_down=peer_disconnected flight=pending_chunk chunk_here=chunk_received "
            "chunk_not_kept=chunk_not_stored tell_time=set_unix_time progressed=report_progress",
            arguments="lanes=connections",
        ),
    },
    "protocol.swarm.egress_dedup": {
        "EgressDedup": _Old(
            members="taker=earlier_recipient sent=note_upload heard=crossing_received",
            arguments="stock=inventory links=peers leaves=is_queued link=peer mate=neighbor",
        ),
    },
    "protocol.swarm.have_fanout": {
        "HaveFanout": _Old(
            members="brought=imported tells_few=uses_tree serves_many=allows_many_uploads told=recipients",
            arguments="series=patch",
        ),
    },
    "protocol.swarm.index_relay": {
        "EarlyPages": _Old(members="keep=add lost=peer_lost", arguments="origin=sender"),
        "IndexRelay": _Old(
            members="catch_up=send_earlier_pages lost=peer_lost pass_on=forward forget=forget_patch",
            arguments="links=peers link=peer series=patch origin=sender",
        ),
    },
    "protocol.swarm.inventory": {
        "ChunkInventory": _Old(
            members="series=patches paging=index_relay add_page=add_index_page lost=peer_lost "
            "load_index=load_patch_index greet=advertise_to say=send_haves void=drop_abandoned "
            "whole_with=complete_with exits=egress_nodes takes_part=is_assigned_to recount=sync_with_store",
            arguments="links=peers telling=fanout origin=sender link=peer series=patch",
            extras="daemon.compat.swarm.InventoryMembers attempts_of",
        ),
    },
    "protocol.swarm.message_limit": {
        "MessageLimit": _Old(members="heard=charge answered=charge_reply unasked=charge_unrequested"),
    },
    "protocol.swarm.mirror_fallback": {
        "MirrorFallback": _Old(arguments="routing=planner series=patch links=peers"),
    },
    "protocol.swarm.patch_state": {
        "PatchState": _Old(
            members="spares=is_behind_relays take_unplaced=take_newly_named",
            arguments="_placed=_indexed _borders=_relays",
        ),
    },
    "protocol.swarm.peer": {
        "PeerState": _Old(
            members="flights=requests awaited=prefetches awaited_bytes=prefetch_bytes lanes=data_connections "
            "conduct=score late_flights=late_requests gives_nothing=is_refusing depart=add_request "
            "expect=add_prefetch begin=promote_prefetch has_room_to_await=has_prefetch_room flight=request "
            "came_whole=mark_received hopes_in_vain=prefetch_has_stalled land=close_request "
            "went_back_on=retract_offer excuse=extend_deadlines move=mark_moved prolong=extend_deadline "
            "stalls=has_stalled mark_late=time_out",
            arguments="flights=requests awaited=prefetches awaited_bytes=prefetch_bytes lanes=data_connections "
            "conduct=score late_flights=late_requests gives_nothing=is_refusing "
            "_coming_bytes=_outstanding_bytes _whole_bytes=_complete_bytes flight=pending",
        ),
    },
    "protocol.swarm.peer_score": {
        "PeerScore": _Old(
            members="is_benched=is_penalized benched_until_s=penalized_until_s kept_word=delivered",
            arguments="is_benched=is_penalized benched_until_s=penalized_until_s",
        ),
        "PeerScores": _Old(members="forgive=expire", arguments="linked=connected"),
    },
    "protocol.swarm.uploader": {
        "Uploader": _Old(
            members="crossings=egress asked=handle_request cancelled=handle_cancel waited_for=demanded lost=peer_lost",
            arguments="stock=inventory links=peers brings=expects_soon telling=fanout link=peer series=patch",
        ),
    },
    "storage.slots.table": {
        "SlotTable": _Old(
            members="pin=inventory.pin unpin=inventory.unpin drop=inventory.drop "
            "delete_through=inventory.delete_through audit=auditor.audit forget_vanished=auditor.forget_vanished "
            "on_modified=auditor.on_modified verify_slot=verifier.verify_slot mark_proven=verifier.mark_proven "
            "repair=repairer.repair refit=repairer.refit lease=leases.take try_lease=leases.try_take "
            "renew=leases.renew release=leases.release expire=leases.expire is_leased=leases.is_leased "
            "lease_count=leases.count problem=leases.problem",
        ),
    },
}
"""By module path below `patchswarm`, then by the current name of the class or function."""
