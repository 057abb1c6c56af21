"""The operations that the pretend device runs, and their dtypes.

The list follows the CUDA dtypes in torch 2.13's operator tests (`common_methods_invocations.py`). For FP8, FP4 and the
wide unsigned integers, which those mostly omit, it follows the copy, fill, cat and item kernels. It has not been run on
a GPU, nor compared with ROCm or with each older release. Older ones lack `frexp` of BF16 and strided copies of FP4.

Options such as `round`'s `decimals` are not checked, and `to` and `copy_` do not consult the list. Before you add an
operation, look up its `AT_DISPATCH` macro in torch's `aten/src/ATen/native/cuda`.
"""

import torch


def _names(text):
    return set(text.split())


def _dtypes(text):
    """Return those of the named dtypes that this torch has."""
    return {getattr(torch, name) for name in _names(text) if hasattr(torch, name)}


FLOATS = {torch.float16, torch.bfloat16, torch.float32, torch.float64}
INTEGERS = {torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64}
ORDINARY = FLOATS | INTEGERS | {torch.bool}
FP8 = {torch.float8_e4m3fn, torch.float8_e4m3fnuz, torch.float8_e5m2, torch.float8_e5m2fnuz}
JOINABLE = ORDINARY | FP8 | {torch.uint16, torch.uint32, torch.uint64, torch.complex64, torch.complex128}
CASTABLE = JOINABLE | _dtypes("float8_e8m0fnu")
COPYABLE = CASTABLE | _dtypes("float4_e2m1fn_x2")

VIEWS = _names("""
    as_strided chunk detach dim element_size expand expand_as has_compatible_shallow_copy_type hash is_complex
    is_contiguous is_floating_point is_inference is_pinned iter len movedim narrow ndimension nelement numel permute
    record_stream requires_grad select set size split split_with_sizes squeeze storage_offset stride t transpose unbind
    unflatten unsqueeze view view_as empty_like new_empty new_empty_strided resolve_conj resolve_neg
""")
"""They start no kernel, and read no element."""

_KERNELS = [
    (COPYABLE, "clone contiguous deepcopy empty empty_strided flatten repeat reshape reshape_as"),
    (
        CASTABLE,
        """as_tensor bfloat16 bool byte copy double fill float format full full_like half int item long new_full
        new_ones new_zeros ones ones_like tensor tolist type_as zero zeros zeros_like""",
    ),
    (JOINABLE, "cat repr stack"),
    (
        ORDINARY,
        """abs add all amax amin aminmax any count_nonzero eq equal flip gather ge getitem gt index index_add index_copy
        index_fill index_put index_select isfinite isinf isnan le logical_and logical_not logical_or lt masked_fill
        masked_select max maximum min minimum mul nan_to_num ne nonzero pad repeat_interleave roll scatter scatter_add
        setitem sign signbit sort sum take truediv unique where""",
    ),
    (
        FLOATS | INTEGERS,
        """arange argmax argmin ceil clamp clamp_max clamp_min cumsum div floor floor_divide floordiv ldexp mod neg pow
        randint random remainder round sub""",
    ),
    (INTEGERS | {torch.bool}, "and bitwise_and bitwise_not bitwise_or bitwise_xor invert or xor"),
    (INTEGERS, "bitwise_left_shift bitwise_right_shift lshift rshift"),
    (FLOATS, "allclose bmm copysign dot exp exp2 frexp linear log2 matmul mean mm reciprocal"),
    (FLOATS, "normal rand rand_like randn randn_like"),
]
_DTYPES = {name: dtypes for dtypes, names in _KERNELS for name in _names(names)}


def operation(name):
    """Return the listed name of a function, such as "add" for `add_`, `__iadd__` and `__radd__`."""
    plain = name.strip("_")
    return plain[1:] if name.startswith(("__i", "__r")) and plain[1:] in _DTYPES else plain


def check(name, dtypes):
    if name not in _DTYPES:
        raise NotImplementedError(f"{name} is not listed in support/engines/cuda_operations.py")
    if lacking := set(dtypes) - _DTYPES[name]:
        raise NotImplementedError(f"\"{name}_cuda\" not implemented for '{lacking.pop()}'")
