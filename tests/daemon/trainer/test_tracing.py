"""Tracing a conversion finds the boxes that really running it fills, or says that it computes."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.examples import examples

from patchswarm import BadTensorError
from patchswarm.daemon.trainer.export.local_conversion import LocalConversion
from patchswarm.daemon.trainer.export.tracing import trace


def parameters():
    return {"a": torch.arange(48.0).reshape(12, 4), "b": torch.arange(48.0, 96).reshape(12, 4)}


def assembled(value):
    if not isinstance(value, list):
        return value
    whole = torch.full(tuple(value[0].shape), -1.0)
    for shard in value:
        box = whole[tuple(slice(at, at + size) for at, size in zip(shard.offsets, shard.local.shape, strict=True))]
        assert (box == -1).all()
        box.copy_(shard.local)
    return whole


def some_move(data, tensor):
    """Draw an operation that only moves the elements of a tensor of this shape."""
    axis = data.draw(st.integers(-tensor.ndim, tensor.ndim - 1))
    size, count = tensor.shape[axis], tensor.numel()
    index = st.integers(0, size - 1)
    start, step, picks = data.draw(index), data.draw(st.integers(1, 3)), data.draw(st.lists(index, min_size=1))
    side = data.draw(st.sampled_from([each for each in range(1, count + 1) if count % each == 0]))
    order, before = data.draw(st.permutations(range(tensor.ndim))), (slice(None),) * (axis % tensor.ndim)
    moves = [
        lambda x: x.reshape(side, -1),
        lambda x: x.reshape(-1, 1, side),
        lambda x: x.contiguous().flatten(),
        lambda x: x.permute(order),
        lambda x: x.transpose(0, axis),
        lambda x: x[(*before, slice(start, None, step))],
        lambda x: x[(*before, torch.tensor(picks[:6]) - size)],
        lambda x: x.index_select(axis, torch.tensor(picks[:6])),
        lambda x: x.select(axis, start - size).unsqueeze(0),
        lambda x: torch.cat(x.chunk(step, axis)[::-1], axis),
        lambda x: x.split([start, size - start], axis)[1].data,
        lambda x: torch.stack(x.unbind(axis), -1),
    ]
    return data.draw(st.sampled_from(moves))


@settings(max_examples=examples(60), deadline=None)
@given(st.data())
def test_moves_become_views_that_follow_the_parameters(data):
    live = parameters()
    moves, expected = [], torch.cat(list(live.values()), 1)
    for _ in range(data.draw(st.integers(1, 5))):
        moves.append(some_move(data, expected))
        expected = moves[-1](expected)

    def convert(given):
        tensor = torch.cat(list(given.values()), 1)
        for move in moves:
            tensor = move(tensor)
        yield "out", tensor

    shards = LocalConversion(convert).shards(live)["out"]
    for each in live.values():
        each.add_(100)
    assert isinstance(shards, list)
    assert torch.equal(assembled(shards), expected + 100)


def through_an_alias(x):
    x = x.clone()
    x[2:4].zero_()
    return x


def through_its_data(x):
    x = x.clone()
    x.data = torch.cat(x.chunk(2)[::-1])
    return x


@pytest.mark.parametrize(
    "compute",
    [
        lambda x: x + 1,
        lambda x: x.half().float(),
        lambda x: x.view(torch.int32),
        lambda x: x.flip(0),
        lambda x: x[torch.arange(12) % 2 == 0],
        lambda x: x[[0, 1], [1, 2]],
        lambda x: torch.cat([x, torch.ones(1, 4)]),
        lambda x: torch.zeros(12, 4).copy_(x),
        lambda x: torch.ones(3),
        lambda x: x * x.max().item(),
        lambda x: torch.from_numpy(x.numpy() * 2),
        through_an_alias,
        through_its_data,
    ],
)
def test_anything_else_is_computed_at_each_publish(compute):
    def convert(given):
        return ((name, compute(tensor) if name == "b" else tensor) for name, tensor in given.items())

    live, conversion = parameters(), LocalConversion(convert)
    for _ in range(2):
        shards = conversion.shards(live)
        assert torch.equal(shards["b"], compute(live["b"]))
        assert torch.equal(assembled(shards["a"]), live["a"])
        live["b"] = live["b"] * 3


def test_only_the_parameters_that_a_computed_tensor_needs_are_converted():
    def convert(given):
        yield "kept", given["c"].t()
        yield "doubled", given["a"] * 2
        yield "joined", torch.cat([given["a"], given["b"]])

    assert trace(convert, parameters() | {"c": torch.ones(2, 3)}).computed == {"a", "b"}


def test_a_constant_that_needs_the_whole_model_is_not_lost():
    def convert(given):
        yield from given.items()
        if "a" in given:
            yield "constant", torch.ones(2)

    assert LocalConversion(convert).shards(parameters()).keys() == {"a", "b", "constant"}


def test_an_offloaded_or_resized_parameter_is_refused():
    live, conversion = parameters(), LocalConversion(lambda given: given.items())
    conversion.shards(live)
    with pytest.raises(BadTensorError, match="changed in number or shape"):
        conversion.shards(live | {"a": torch.ones(13, 4)})
    live["a"].untyped_storage().resize_(0)
    with pytest.raises(BadTensorError, match="offloading"):
        conversion.shards(live)
