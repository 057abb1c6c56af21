"""Only for the fork server of ranks: do once what each new rank would do before its first step."""

import gc

gc.disable()
try:
    import torch
    from support.ranks.sharded_jobs import new_model

    from patchswarm.daemon.trainer.export.conversion import conversion_rules

    torch.set_num_threads(1)  # a pool of threads would not survive the fork
    for kind in ("dense", "moe"):
        conversion_rules(new_model(kind))
finally:
    gc.freeze()
    gc.enable()
