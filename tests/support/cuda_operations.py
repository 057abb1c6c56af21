"""The operations that the pretend device runs, and their dtypes.

The list is cautious: it holds what the code under test may rely on in CUDA and ROCm builds from torch 2.6 on. FP8 and
the wide unsigned integers can therefore be moved and cast, but not computed with. Before you add an operation, look up
its `AT_DISPATCH` macro in torch's `aten/src/ATen/native/cuda`.
"""

import torch

FLOATS = {torch.float16, torch.bfloat16, torch.float32, torch.float64}
INTEGERS = {torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64}
ORDINARY = FLOATS | INTEGERS | {torch.bool}
EVERY = {each for each in vars(torch).values() if isinstance(each, torch.dtype)}


def _names(text):
    return set(text.split())


VIEWS = _names("""
    as_strided chunk detach dim element_size expand expand_as has_compatible_shallow_copy_type hash is_complex
    is_contiguous is_floating_point is_inference is_pinned iter len movedim narrow ndimension nelement numel permute
    record_stream requires_grad select set size split split_with_sizes squeeze storage_offset stride t transpose unbind
    unflatten unsqueeze view view_as empty_like new_empty new_empty_strided resolve_conj resolve_neg
""")
"""They start no kernel, and read no element."""

_KERNELS = [
    (
        EVERY,
        """as_tensor bfloat16 bool byte cat clone contiguous copy deepcopy double empty empty_strided fill flatten float
        format full full_like half int item long new_full new_ones new_zeros ones ones_like pad repeat repr reshape
        reshape_as stack tensor tolist type_as zero zeros zeros_like""",
    ),
    (
        ORDINARY,
        """abs add all allclose amax amin aminmax any arange clamp clamp_max clamp_min count_nonzero cumsum div eq equal
        flip gather ge getitem gt index index_add index_copy index_fill index_put index_select isfinite isinf isnan le
        logical_and logical_not logical_or lt masked_fill masked_select max maximum min minimum mul nan_to_num ne
        nonzero randint random repeat_interleave roll scatter setitem sign sort sum take truediv unique where""",
    ),
    (FLOATS | INTEGERS, "argmax argmin ceil floor floor_divide floordiv ldexp mod neg pow remainder round sub"),
    (INTEGERS | {torch.bool}, "and bitwise_and bitwise_not bitwise_or bitwise_xor invert or xor"),
    (INTEGERS, "bitwise_left_shift bitwise_right_shift lshift rshift"),
    (FLOATS, "bmm dot exp exp2 frexp linear log2 matmul mean mm normal rand rand_like randn randn_like reciprocal"),
]
_DTYPES = {name: dtypes for dtypes, names in _KERNELS for name in _names(names)}


def operation(name):
    """Return the listed name of a function, such as "add" for `add_`, `__iadd__` and `__radd__`."""
    plain = name.strip("_")
    return plain[1:] if name.startswith(("__i", "__r")) and plain[1:] in _DTYPES else plain


def check(name, dtypes):
    if name not in _DTYPES:
        raise NotImplementedError(f"{name} is not listed in support/cuda_operations.py")
    if lacking := set(dtypes) - _DTYPES[name]:
        raise NotImplementedError(f"\"{name}_cuda\" not implemented for '{lacking.pop()}'")
