"""Check that each supported release of an engine has what the plugin and the drivers use, by reading its source.

It covers imports, hook targets, attributes and routes, but neither signatures nor behaviour. Without arguments, it
also fails if an engine or a training framework has a newer release than the tested ones.
"""

from __future__ import annotations

import argparse
import ast
import functools
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from patchswarm.daemon.engines import sglang_plugin
from patchswarm.daemon.engines.sglang import releases as sglang
from patchswarm.daemon.engines.vllm import releases as vllm

from .install import VERSIONS, InstallError, wheel_sources
from .launch import ROOT
from .newer import newer_releases

_MANAGERS, _EXECUTOR = "sglang.srt.managers", "sglang.srt.model_executor"
OBJECTS = {
    "vllm": {
        r"self\._worker|worker": "vllm.v1.worker.gpu_worker.Worker",
        r".*\.model_runner": "vllm.v1.worker.gpu.model_runner.GPUModelRunner",
        r"config|.*\.vllm_config": "vllm.config.VllmConfig",
        r".*\.model_config": "vllm.config.ModelConfig",
        r".*\.parallel_config": "vllm.config.ParallelConfig",
        r"speculative|.*\.speculative_config": "vllm.config.SpeculativeConfig",
        r"cache": "vllm.v1.worker.extensible_kv_cache.ExtensibleKVCache",
        r"info": "vllm.model_executor.model_loader.reload.types.LayerReloadingInfo",
        r"client": "vllm.v1.engine.core_client.DPLBAsyncMPClient",
        r"condition": "vllm.distributed.device_communicators.shm_broadcast.SpinCondition",
        r"adapters": "vllm.lora.model_manager.LoRAModelManager",
    },
    "sglang": {
        r"(self\._)?manager": f"{_MANAGERS}.scheduler_components.weight_updater.SchedulerWeightUpdaterManager",
        r".*scheduler": f"{_MANAGERS}.scheduler.Scheduler",
        r".*runner": f"{_EXECUTOR}.model_runner.ModelRunner",
        r".*updater": f"{_EXECUTOR}.model_runner_components.weight_updater.WeightUpdater",
        r".*\.model_config": "sglang.srt.configs.model_config.ModelConfig",
        r"default": "sglang.srt.model_loader.loader.DefaultModelLoader",
        r"checking": f"{_MANAGERS}.io_struct.CheckWeightsReqInput",
    },
}
"""The engine's class behind each of the plugin's expressions."""
HANDLED = {
    r"vllm-0\.33\.": r"lifecycle|finalize_model_weights|extensible_kv_cache|_reclaimable|Config.compile_factors",
    r"vllm-0\.3[34]\.": r"on_target_weights_replaced|reload\.direct\._check",
    r"vllm-(?!0\.33\.)": r"mtp_validation|compute_hash",
    r"sglang-": r"get_tensor_model_parallel_|/get_model_info",
    r"sglang-1\.0\.1$": r"Manager\.spec_worker",
    r"sglang-(?!1\.0\.1$)": r"Manager\.draft_worker",
}
"""What some releases lack, and the plugin does without. No module may import these when it loads."""


@functools.cache
def _module(root: Path, name: str) -> tuple[ast.Module, str] | None:
    """Return a module's syntax tree and the name of its package."""
    path = root.joinpath(*name.split("."))
    for file, package in (path / "__init__.py", name), (path.with_suffix(".py"), name.rpartition(".")[0]):
        if file.is_file():
            return ast.parse(file.read_bytes()), package
    return None


def _statements(scope: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(scope):
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield from _statements(node)


def _binds(node: ast.AST, name: str) -> bool:
    if isinstance(node, ast.Name | ast.Attribute):
        return isinstance(node.ctx, ast.Store) and ast.unparse(node) == name
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) and node.name == name


def defines(root: Path, dotted: str) -> bool:
    """Return whether the source under `root` has a module, a name in one, or an attribute of a class or its objects."""
    parts = dotted.split(".")
    for count in range(len(parts), 0, -1):
        if found := _module(root, module := ".".join(parts[:count])):
            break
    else:
        return False
    if not (rest := parts[count:]):
        return True
    for node in _statements(found[0]):
        if isinstance(node, ast.ImportFrom):
            source = [found[1].rsplit(".", node.level - 1)[0] if node.level else "", node.module]
            for alias in node.names:
                name = rest[0] if alias.name == "*" else alias.name
                target = ".".join(filter(None, [*source, name, *rest[1:]]))
                if (alias.asname or name) == rest[0] and target != dotted and defines(root, target):
                    return True
        elif _binds(node, rest[0]):
            if not (isinstance(node, ast.ClassDef) and rest[1:]):
                return True
            bases = [ast.unparse(base).partition("[")[0] for base in node.bases]
            return (
                any(_binds(each, rest[1]) for each in _statements(node))
                or any(_binds(each, f"self.{rest[1]}") for each in ast.walk(node))
                or any(defines(root, f"{module}.{base}.{rest[1]}") for base in bases)
            )
    return False


def used_names(source: str, engine: str) -> Iterator[str]:
    """Yield the dotted names in an engine that a module of the plugin uses."""
    nodes, owners = list(ast.walk(ast.parse(source))), dict(OBJECTS[engine])
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and not node.level and str(node.module).split(".")[0] == engine:
            for alias in node.names:
                owners[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                yield f"{node.module}.{alias.name}"
    for node in nodes:
        match node:
            case ast.Attribute(owner, name) | ast.Call(
                ast.Name("_wrapped" | "_replaced"), [owner, ast.Constant(str(name)), *_]
            ) if not name.startswith("patchswarm"):
                text = ast.unparse(owner)
                yield from (f"{kind}.{name}" for pattern, kind in owners.items() if re.fullmatch(pattern, text))


def _hook_targets() -> list[str]:
    hooks = mock.Mock()
    with mock.patch.dict(sys.modules, {"sglang": object(), "sglang.srt.plugins.hook_registry": hooks}):
        sglang_plugin.register()
    return [call.args[0] for call in hooks.HookRegistry.register.call_args_list]


def _forbidding_defaults(package: Path) -> set[str]:
    """Return the variables that SGLang's rejections of updates tell users to turn off, unless they are off already."""
    text = "".join(file.read_text() for file in package.glob("srt/**/*.py"))
    named = re.findall(r"Online weight updates(?:.|\n(?=\s*f?\"))*?(SGLANG_\w+)=0", text)
    return {name for name in named if f"{name} = EnvBool(False)" not in text}


def problems(root: Path) -> tuple[int, list[str]]:
    """Return the number of names checked in an unpacked wheel, and what is wrong. `root` is named ENGINE-RELEASE."""
    engine, plugin = root.name.partition("-")[0], ROOT / "daemon/engines"
    files = [*plugin.glob(f"{engine}_*.py"), *plugin.glob(f"{engine}/*.py")]
    names = {name for file in files for name in used_names(file.read_text(), engine)}
    names.update(_hook_targets() if engine == "sglang" else ())
    routes = set(
        re.findall(r'"(?:GET|POST)", f?"(/[\w/]+)', (ROOT / f"daemon/gateway/drivers/{engine}.py").read_text())
    )
    served = "".join(file.read_text() for file in root.glob(f"{engine}/**/entrypoints/**/*.py"))
    missing = [name for name in names if not defines(root, name)] + [
        each for each in routes if f'"{each}"' not in served
    ]
    handled = [pattern for release, pattern in HANDLED.items() if re.match(release, root.name)]
    found = [f"{name} is missing" for name in missing if not any(re.search(each, name) for each in handled)]
    for file in files:
        top = [node for node in ast.parse(file.read_text()).body if isinstance(node, ast.ImportFrom)]
        imported = {name for node in top for name in used_names(ast.unparse(node), engine)}
        found += [f"{file.name} cannot be imported without {name}" for name in imported.intersection(missing)]
    direct = _module(root, "vllm.model_executor.model_loader.reload.direct")
    if direct and not any(_binds(node, f"model.{vllm.DIRECT}") for node in ast.walk(direct[0])):
        found.append(f"{vllm.DIRECT} no longer marks the direct reload mode")
    found += [
        f"{name} forbids updates, and serve leaves it on"
        for name in _forbidding_defaults(root / engine) - sglang.UPDATABLE.keys()
    ]
    return len(names) + len(routes), sorted(found)


def main() -> int:
    parser = argparse.ArgumentParser("scripts/dev/check_engine_releases", description=__doc__)
    parser.add_argument("releases", nargs="*", metavar="ENGINE-RELEASE", help="a release, or its unpacked wheel")
    supported = {f"vllm-0.{minor}.0" for minor in range(vllm.SUPPORTED.first[1], vllm.SUPPORTED.last[1] + 1)}
    supported |= {f"sglang-{'.'.join(map(str, sglang.SUPPORTED.first))}", *map("-".join, VERSIONS.items())}
    failed, named = False, parser.parse_args().releases
    for given in map(Path, named or sorted(supported)):
        engine, _, release = given.name.partition("-")
        if engine not in VERSIONS or not release:
            parser.error(f"{given} is not named like vllm-0.36.0 or sglang-1.0.1")
        try:
            count, found = problems(given if given.is_dir() else wheel_sources(engine, release))
        except InstallError as error:
            sys.exit(f"error: {error}")
        print(f"{given.name}: {count} names, {len(found)} problems", *found, sep="\n  ", flush=True)
        failed |= bool(found)
    if not named:
        try:
            newer = list(newer_releases())
        except InstallError as error:
            sys.exit(f"error: {error}")
        print(f"engines and frameworks: {len(newer)} newer releases", *newer, sep="\n  ")
        failed |= bool(newer)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
