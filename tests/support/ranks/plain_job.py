"""A sharded trainer whose ranks hold whole tensors. It needs only torch, and runs with any release of the library."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path


@contextlib.contextmanager
def job(python, sockets, stream, side_files=""):
    """Run one rank beside each daemon. `python` may be a list with an entry for each.

    Yields a function that publishes a folder's tensors, and returns the version and the patch's share of the model.
    The folder's name becomes the version's label. With `restart`, the ranks make new publishers for that stream.
    With `columns`, they split each tensor's last dimension. Bad input raises ValueError.
    """

    def publish(folder, restart=None, **options):
        for rank in ranks:
            print(json.dumps([folder, restart, options], default=str), file=rank.stdin, flush=True)
        ((version, share),) = {tuple(rank.stdout.readline().split(maxsplit=1)) for rank in ranks}
        if version == "refused":
            raise ValueError(share)
        return int(version), float(share)

    with contextlib.ExitStack() as stack:
        store, ranks = stack.enter_context(tempfile.TemporaryDirectory()), []
        for number, socket in enumerate(sockets):
            own = python[number] if isinstance(python, list) else python
            command = [*own, __file__, stream, f"{store}/store", str(number), str(len(sockets)), side_files]
            environment = os.environ | {"PATCHSWARM_SOCKET": str(socket), "GLOO_SOCKET_IFNAME": "lo"}
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            ranks.append(stack.enter_context(subprocess.Popen(command, env=environment, **pipes)))
            stack.callback(ranks[-1].kill)
        yield publish


def columns_of(tensor, rank, world):
    from patchswarm import Shard

    first, end = (tensor.shape[-1] * each // world for each in (rank, rank + 1))
    return Shard(tensor[..., first:end], tensor.shape, (*[0] * (tensor.ndim - 1), first))


def run_rank(stream, store, rank, world, side_files):
    import torch
    from safetensors.torch import load_file

    from patchswarm import Publisher
    from patchswarm.daemon.errors import BadInputError

    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=world)
    publisher = Publisher(stream, side_files=side_files or None)
    for line in sys.stdin:
        name, restart, options = json.loads(line)
        folder, tensors = Path(name), {}
        publisher = Publisher(restart) if restart else publisher
        for path in folder.glob("*.safetensors"):
            tensors |= load_file(path)
        own = dict(sorted(tensors.items())[rank::world])
        if options.pop("columns", False):
            own = {key: columns_of(each, rank, world) for key, each in tensors.items()}
        try:
            version = publisher.publish_model(own, label=folder.name, timeout_s=120, **options)
        except BadInputError as error:
            print("refused", repr(str(error)), flush=True)
        else:
            print(version, publisher.last.patch_bytes / publisher.last.full_bytes, flush=True)


if __name__ == "__main__":
    run_rank(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5])
