"""Applying relative deltas, and checking whole tensors against the signed sums."""

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.examples import examples
from support.storage.deltas import as_numpy, as_torch, every_dtype, specials
from support.storage.relative import as_tensor, kinds_of, relative_bytes, relative_delta, sums_of

from patchswarm import TensorSums, apply_delta, check_sums
from patchswarm.daemon.client.delta import Delta
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.ipc.errors import LocalError
from patchswarm.protocol.dtypes import BITS, WIDTHS


def version(steps):
    tensors = every_dtype(3, steps)
    return tensors | {"a.qweight": tensors["I32"], "a.weight_packed": tensors["U8"], "special": specials(steps > 0)}


OLD, NEW = version(0), version(2)
DELTA = relative_delta(OLD, NEW)


def contents(state):
    return {name: as_tensor(t)[2] if not isinstance(t, np.ndarray) else t.tobytes() for name, t in state.items()}


def signed(tensors):
    kinds = kinds_of(tensors)
    bits = {name: BITS[kinds[name]] for name, t in tensors.items() if BITS[kinds[name]] != 8 * WIDTHS.get(t[0], 1)}
    sums = {name: f"{each:016x}" for name, each in sums_of(tensors).items()}
    return TensorSums(stream="qwen", epoch=1, version=2, manifest="", sums=sums, element_bits=bits)


@pytest.mark.parametrize("held_as", [as_numpy, as_torch])
def test_a_relative_delta_applies_once_to_every_dtype(held_as):
    state = held_as(OLD)
    assert apply_delta(state, DELTA) == DELTA.elements
    assert contents(state) == contents(as_numpy(NEW))
    check_sums(state, signed(NEW))
    with pytest.raises(BadInputError, match="had this delta applied already"):
        apply_delta(state, DELTA)
    assert contents(state) == contents(as_numpy(NEW))


@pytest.mark.parametrize("name", ["BF16", "C64", "F4", "a.qweight", "special"])
def test_one_wrong_old_value_leaves_all_tensors_unwritten(name):
    state = as_numpy(OLD)
    changed = DELTA[name]
    state[name].reshape(-1).view(changed.values.dtype)[changed.indices[-1]] ^= np.iinfo(changed.values.dtype).max
    before = contents(state)
    with pytest.raises(BadInputError, match=f"'{name}' does not hold version 1"):
        apply_delta(state, DELTA)
    assert contents(state) == before


def test_tied_and_transposed_tensors_take_each_step_once():
    delta = relative_delta(*({"a": each["F32"], "b": each["F32"]} for each in (OLD, NEW)))
    tied = np.asfortranarray(as_numpy(OLD)["F32"])
    apply_delta({"a": tied, "b": tied}, delta)
    assert tied.tobytes() == NEW["F32"][2]


def test_tensors_on_a_device_take_three_transfers_and_a_check():
    from support.engines.pretend_cuda import pretend_cuda

    with pretend_cuda() as cuda:
        state = {name: tensor.cuda() for name, tensor in as_torch(OLD).items()}
        before = cuda.traffic.transfers
        apply_delta(state, DELTA)
        assert cuda.traffic.transfers - before == 3
        with pytest.raises(BadInputError):
            apply_delta(state, DELTA)
        check_sums(state, signed(NEW))
        assert contents(state) == contents(as_numpy(NEW))


DIMS = {"BF16": 0, "F32": 1, "a.qweight": 1, "F4": 1}


def shares(tensors, rank):
    return {n: np.split(t, 2, DIMS[n])[rank].copy() if n in DIMS else t for n, t in as_numpy(tensors).items()}


def apply_on_ranks(states):
    """Return what each rank raised, or None."""
    parts, barrier = [], threading.Barrier(2, timeout=60)

    def all_reduce(numbers):
        parts.append(numbers)
        barrier.wait()
        return sum(parts)

    with ThreadPoolExecutor(2) as pool:
        options = {"world": 2, "shard_dims": DIMS, "all_reduce": all_reduce}
        runs = [pool.submit(apply_delta, state, DELTA, rank=rank, **options) for rank, state in enumerate(states)]
        return [run.exception() for run in runs]


def test_ranks_check_sharded_tensors_together():
    states = [shares(OLD, rank) for rank in range(2)]
    with pytest.raises(BadInputError, match="pass all_reduce"):
        apply_delta(states[0], DELTA, world=2, shard_dims=DIMS)
    assert apply_on_ranks(states) == [None, None]
    assert [contents(each) for each in states] == [contents(shares(NEW, rank)) for rank in range(2)]


@pytest.mark.parametrize("fault", ["F32", "I64", "missing"])
def test_no_rank_writes_if_one_has_other_weights(fault):
    states = [shares(OLD, rank) for rank in range(2)]
    if fault == "missing":
        del states[1]["F16"]
    else:
        states[1][fault] = shares(NEW, 1)[fault]
    before = [contents(each) for each in states]
    assert [type(each) for each in apply_on_ranks(states)] == [BadInputError] * 2
    assert [contents(each) for each in states] == before


def test_check_sums_finds_one_flipped_bit_and_a_missing_tensor():
    state = as_numpy(NEW)
    state["a.qweight"][5, 7] ^= 1 << 20
    with pytest.raises(BadInputError, match=r"'a\.qweight' does not hold version 2: "):
        check_sums(state, signed(NEW))
    del state["a.qweight"]
    with pytest.raises(BadInputError, match="ignore_missing"):
        check_sums(state, signed(NEW))
    check_sums(state, signed(NEW), ignore_missing=True)


@pytest.mark.parametrize("damage", [b'"kinds": "ff"', b'"kinds": "10"', b'"kinds": ""  ', b'"kinds": "zz"'])
def test_invalid_kinds_and_sums_are_refused(damage):
    raw = relative_bytes({"w": OLD["BF16"]}, {"w": NEW["BF16"]}).replace(b'"kinds": "0c"', damage)
    with pytest.raises(LocalError, match="kind"):
        Delta(np.frombuffer(raw, np.uint8))
    with pytest.raises(LocalError, match="to_sums"):
        relative_delta({"w": OLD["BF16"]}, {"w": NEW["BF16"]}, to_sums="00")


FEW = ["BF16", "a.qweight", "C64", "F4"]
RAW = relative_bytes(*({name: each[name] for name in FEW} for each in (OLD, NEW)))


@pytest.mark.extended
@settings(max_examples=examples(300), deadline=None)
@given(st.integers(0, len(RAW) - 1), st.integers(1, 255))
def test_a_damaged_delta_is_refused_or_gives_the_right_values(at, flip):
    raw, state = np.frombuffer(bytearray(RAW), np.uint8), as_numpy({name: OLD[name] for name in FEW})
    raw[at] ^= flip
    try:
        delta = Delta(raw)
        apply_delta(state, delta)
    except (LocalError, BadInputError):
        expected = OLD
    else:
        expected = NEW
    assert contents(state) == {name: expected[name][2] for name in FEW}
