"""Publish a model from every rank of a torch.distributed job.

A *box* is a rectangular part of a tensor, a *cut* is a box together with its tensor's name, and a *piece* is a byte
range of a tensor in the checkpoint. `parts` finds the boxes that a rank holds. `schedule` assigns the pieces to ranks,
`exchange` assembles each piece from boxes, and `sender` streams it to the rank's daemon. `publisher` runs these steps.
"""
