"""Update a model in each layout through the plugin's commands. This runs in the engine's environment.

Usage: `python -m layouts.update PLAN`, where test_layouts.py writes PLAN. The results go to a file beside it.
"""

import importlib
import json
import logging
import re
import sys
import time
import traceback
from pathlib import Path
from unittest import mock

import msgspec
import safetensors
import torch

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.engines import plugin_protocol as commands
from patchswarm.daemon.engines.checkpoint import MappedCheckpoint
from patchswarm.daemon.engines.placement import probe
from patchswarm.daemon.engines.placement.module_state import addresses, held_tensors

from . import gpu_libraries
from .cases import Case


def run(engine, case, folder, stream, socket):
    """Start on version 3, reload 1, and take two deltas. Then reload 1 again, and take a delta with the delta check.

    Last, take a relative delta without files, and verify the result against the signed sums. A second engine, whose
    probes run out of memory, reloads 3.
    """
    paths = {version: folder / str(version) for version in (1, 2, 3)}
    worker = engine.start(paths[3])
    other = engine.start(paths[2])
    assert other.identity == worker.identity != "", "a start on another folder would repeat the delta check"
    fresh = {2: _contents(other.model), 3: _contents(worker.model)}
    before, size = addresses(worker.model), _size(paths[1], None)
    result = {"reloaded": [], "differing": [], "mismatched": [], "reads_whole_files": False}

    def generate():
        if case.dispatcher:
            engine.dispatch(worker.model)

    def call(command, worker=worker):
        generate()
        with mock.patch.object(probe, "breathe", generate):
            while (reply := worker.handle(msgspec.json.encode(command).decode())).pending:
                time.sleep(0.01)
        assert not reply.error, reply.error
        return reply

    with mock.patch.object(probe._Probe, "run", side_effect=torch.OutOfMemoryError):
        call(commands.Reload(str(paths[3])), other)
    held = _contents(other.model)
    result["differing"] += ["unprobed " + ".".join(key) for key in fresh[3] if held.get(key) != fresh[3][key]]

    for end, check, relative in [(2, False, False), (3, False, False), (2, True, False), (3, False, True)]:
        delta = Client(socket).delta(stream, end - 1, end)
        if end == 2:
            call(commands.Reload(str(paths[1])))
            call(commands.Loaded(str(paths[1]), delta.start_manifest))
        ends = {"start": end - 1, "start_manifest": delta.start_manifest, "end": end, "manifest": delta.manifest}
        how = {"path": "" if relative else str(paths[end]), "keep": check or relative, "relative": relative}
        staged = call(commands.Stage(attempt="", socket=socket, stream=stream, **ends, **how))
        with (
            mock.patch.object(worker, "reload", wraps=worker.reload) as reload,
            mock.patch.object(safetensors, "safe_open", wraps=safetensors.safe_open) as opened,
        ):
            result["stale"] = call(commands.Commit(delta.manifest, staged.repacked > 0, check)).stale
        result["reads_whole_files"] |= opened.called and not check
        if check:
            result["reload_keeps_tokens"] = _has_tokens(worker.model)
        if relative:
            version = {"socket": socket, "stream": stream, "version": end, "manifest": delta.manifest}
            for reply in staged, call(commands.CompareSums(name="", **version)):
                result["mismatched"] += [*reply.mismatched, *(each.label for each in reply.buckets)]
        elif not check:
            result["reloaded"].append(sum(_size(*each.args) for each in reload.call_args_list) / size)
        held, verified = _contents(worker.model), call(commands.Verify(str(paths[end])))
        result["differing"] += [".".join(key) for key in fresh[end] if held.get(key) != fresh[end][key]]
        result["mismatched"] += verified.mismatched
        result |= {"unchecked": verified.repacked, "scales_changed": any("scale" in name for name in delta)}
    result["keeps_tokens"] = _has_tokens(worker.model)
    result["causes"] = [f"{each.example} {each.cause} {each.remedy}" for each in worker._map.reload_causes()]
    result["fnuz"] = any(each.dtype == torch.float8_e4m3fnuz for each in worker.model.parameters())
    result["searches_each_delta"] = sorted(worker._warm - worker._check._findings.derived)
    result["moved"] = [".".join(key) for key, address in addresses(worker.model).items() if before[key] != address]
    return result


def _has_tokens(model):
    return any(re.search("handle|topk_ids", key.attribute) for key in held_tensors(model, 8))


def _size(path, names):
    checkpoint = MappedCheckpoint(str(path))
    return sum(checkpoint[name].nbytes for name in (checkpoint if names is None else names))


def _contents(model):
    """Every tensor that a module or its kernels hold."""
    return {
        key: (tensor.dtype, tensor.shape, tensor.data.contiguous().view(-1).view(torch.uint8).numpy().tobytes())
        for key, tensor in held_tensors(model, 5).items()
        if not key.attribute.endswith("_input_global_scale")  # no test checkpoint fills these in vLLM's experts
    }


def main(file):
    plan, results = json.loads(file.read_text()), {}
    engine = importlib.import_module(f"{__package__}.in_{plan['engine']}")
    engine.prepare(Path(plan["plain"]))
    gpu_libraries.install(plan["flashinfer"])
    for fields, stream in plan["cases"]:
        case = Case(*fields)
        log = logging.getLogger("patchswarm.daemon.engines.placement.layout")
        try:
            with engine.layout(case), mock.patch.object(log, "warning") as warning:
                results[case.name] = run(engine, case, file.parent / stream, stream, plan["socket"])
            results[case.name]["warnings"] = [each.args[0] % each.args[1:] for each in warning.call_args_list]
        except Exception:
            results[case.name] = {"error": traceback.format_exc()}
        file.with_name("results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
