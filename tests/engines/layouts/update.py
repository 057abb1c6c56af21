"""Update a model in each layout through the plugin's commands. This runs in the engine's environment.

Usage: `python -m layouts.update PLAN`, where test_layouts.py writes PLAN. A process imitates one GPU.
"""

import gc
import importlib
import json
import logging
import os
import re
import sys
import tempfile
import time
import traceback
from pathlib import Path
from unittest import mock

import msgspec
import safetensors
import torch
from torch.multiprocessing.reductions import StorageWeakRef

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.engines import plugin_protocol as commands
from patchswarm.daemon.engines.checkpoint import MappedCheckpoint
from patchswarm.daemon.engines.placement import probe
from patchswarm.daemon.engines.placement.kernels import warm_up
from patchswarm.daemon.engines.placement.module_state import addresses, held_tensors

from . import imitation, rescaling
from .cases import Case


def run(engine, case, folder, stream, socket):
    """Start on version 3, reload 1, and take two deltas. Then reload 1 again, and take a delta with the delta check.

    Last, take a relative delta without files, check it on a sample of the layers, and verify it against the signed
    sums. A second engine, whose probes run out of memory, reloads 3.
    """
    paths = {version: folder / str(version) for version in (1, 2, 3)}
    worker = engine.start(paths[3])
    if refusal := worker.refusal or worker.forbidden:
        raise imitation.StartRefusedError(f"serve: {refusal}")
    kernels = engine.kernels(worker.model)
    other = engine.start(paths[2])
    assert other.identity == worker.identity != "", "a start on another folder would repeat the delta check"
    fresh = {2: _contents(other.model, case), 3: _contents(worker.model, case)}
    before, size = addresses(worker.model), _size(paths[1], None)
    locks = _locks(worker.model)
    result = {"kernels": kernels, "reloaded": [], "differing": [], "mismatched": [], "reads_whole_files": False}

    if "ceil" in case.format:
        result["rescaled_without_plugin"], result["differing"] = rescaling.differences(engine, other.model, paths[2])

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
    held = _contents(other.model, case)
    result["differing"] += ["unprobed " + ".".join(key) for key in fresh[3] if held.get(key) != fresh[3][key]]

    for end, check, relative in [(2, False, False), (3, False, False), (2, True, False), (3, False, True)]:
        delta = Client(socket).delta(stream, end - 1, end)
        if end == 2:
            call(commands.Reload(str(paths[1])))
            call(commands.Loaded(str(paths[1]), delta.start_manifest))
        ends = {"start": end - 1, "start_manifest": delta.start_manifest, "end": end, "manifest": delta.manifest}
        how = {"path": "" if relative else str(paths[end]), "keep": check or relative, "relative": relative}
        staged = call(commands.Stage(attempt="", socket=socket, stream=stream, **ends, **how))
        if sampled := relative and worker.reloads_parts() and not result["stale"]:
            call(commands.Sample(delta.manifest, call(commands.Sample(delta.manifest)).layers))
        commit = commands.Commit(delta.manifest, staged.repacked > 0, check or sampled, sampled=sampled)
        with (
            mock.patch.object(worker, "reload", wraps=worker.reload) as reload,
            mock.patch.object(safetensors, "safe_open", wraps=safetensors.safe_open) as opened,
        ):
            result["stale"] = call(commit).stale
        result["reads_whole_files"] |= opened.called and not check
        if check:
            result["reload_keeps_tokens"] = _has_tokens(worker.model)
        if relative:
            version = {"socket": socket, "stream": stream, "version": end, "manifest": delta.manifest}
            for reply in staged, call(commands.CompareSums(name="", **version)):
                result["mismatched"] += [*reply.mismatched, *(each.label for each in reply.buckets)]
        elif not check:
            result["reloaded"].append(sum(_size(*each.args) for each in reload.call_args_list) / size)
        held, verified = _contents(worker.model, case), call(commands.Verify(str(paths[end])))
        result["differing"] += [".".join(key) for key in fresh[end] if held.get(key) != fresh[end][key]]
        result["mismatched"] += verified.mismatched
        result |= {"unchecked": verified.repacked, "scales_changed": any("scale" in name for name in delta)}
    result["patched"] = 1 - max(result["reloaded"])
    result["keeps_tokens"] = _has_tokens(worker.model)
    result["causes"] = [f"{each.example} {each.cause} {each.remedy}" for each in worker._map.reload_causes()]
    result["fnuz"] = any(each.dtype == torch.float8_e4m3fnuz for each in worker.model.parameters())
    result["searches_each_delta"] = sorted(worker._warm - worker._check._findings.derived)
    result["moved"] = [".".join(key) for key, address in addresses(worker.model).items() if before[key] != address]
    result["moved"] += [f"freed {name}" for name, memory in locks.items() if memory.expired()]
    return result


def _locks(model):
    """Weak references to the memory of Humming's locks, to which CUDA graphs write."""
    held = held_tensors(model, 8).items()
    return {".".join(key): StorageWeakRef(each.untyped_storage()) for key, each in held if "locks" in key.attribute}


def _has_tokens(model):
    return any(re.search("handle|topk_ids", key.attribute) for key in held_tensors(model, 8))


def _size(path, names):
    checkpoint = MappedCheckpoint(str(path))
    return sum(checkpoint[name].nbytes for name in (checkpoint if names is None else names))


def _contents(model, case):
    """Every tensor that a module or its kernels hold, apart from a dispatcher's tokens."""
    return {
        key: (tensor.dtype, tensor.shape, tensor.data.contiguous().view(-1).view(torch.uint8).numpy().tobytes())
        for key, tensor in held_tensors(model, 5 if case.dispatcher else 8).items()
        if not (case.format == "nvfp4_compressed" and key.attribute.endswith("_input_global_scale"))  # never filled
    }


def outcome(engine, case, plan):
    """Return the result of `run`, or why the start was `refused`, or an `error`. Add what was chosen and imitated."""
    log, chosen = logging.getLogger("patchswarm.daemon.engines.placement.layout"), None
    imitation.called.clear()
    try:
        with engine.layout(case) as chosen, mock.patch.object(log, "warning") as warning:
            result = run(engine, case, Path(plan["checkpoints"], case.stream), case.stream, plan["socket"])
        result["warnings"] = [each.args[0] % each.args[1:] for each in warning.call_args_list]
    except imitation.StartRefusedError as error:
        result = {"refused": str(error)}
    except Exception:
        result = {"error": traceback.format_exc()}
    return result | {"chosen": sorted(set(chosen or ())), "imitated": sorted(imitation.called)}


def _forked(function, *arguments):
    """Call a function in a child process, because engines keep their options and choices in global state."""
    with tempfile.TemporaryFile("w+") as file:
        if not (child := os.fork()):
            try:
                print(json.dumps(function(*arguments)), file=file, flush=True)
            finally:
                os._exit(0)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        file.seek(0)
        return json.loads(file.read() or "null") or {"error": f"the process left no result, with status {status}"}


def import_engine(name, gpu, sources):
    """Imitate a GPU and its libraries for the rest of this process, and return the module that drives the engine."""
    importlib.import_module(f"{__package__}.{name}_device").install(gpu, sources)
    return importlib.import_module(f"{__package__}.in_{name}")


def main(plan):
    engine, results = import_engine(plan["engine"], plan["gpu"], plan), {}
    engine.prepare(Path(plan["plain"]))
    warm_up()
    logging.getLogger(probe.__name__).addFilter(lambda record: "too little free memory" not in record.getMessage())
    gc.freeze()  # loads collect garbage, which would walk through all that was imported
    for case in map(Case._make, plan["cases"]):
        results[case.name] = _forked(outcome, engine, case, plan)
        Path(plan["results"]).write_text(json.dumps(results))


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_text()))
