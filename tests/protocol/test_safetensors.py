"""The one parser and the one writer of safetensors headers."""

import json
import subprocess
import sys

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.protocol.dtypes import NUMPY, WIDTHS
from patchswarm.protocol.safetensors import (
    HeaderError,
    encode_header,
    entry_template,
    frame_header,
    header_length,
    parse_header,
)

EMPTY = '{"dtype":"U8","shape":[0],"data_offsets":[0,0]}'
NAMES = st.text(st.one_of(st.characters(codec="utf-8"), st.sampled_from('%:"\\\n'))).filter("__metadata__".__ne__)


@pytest.mark.extended
@given(st.dictionaries(NAMES, st.lists(st.integers(0, 9), max_size=3)), st.dictionaries(NAMES, NAMES))
def test_a_written_header_is_compact_json_and_parses_again(shapes, metadata):
    tensors, entries, end = {}, "", 0
    for name, shape in shapes.items():
        begin, end = end, end + 2 * int(np.prod(shape))
        tensors[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [begin, end]}
        entries += entry_template(name, "BF16", tuple(shape)) % (begin, end)
    compact = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode
    text = encode_header(entries, compact(metadata) if metadata else "")
    assert text == compact(({"__metadata__": metadata} if metadata else {}) | tensors).encode()
    header = parse_header(text, 8 + len(text) + end)
    assert header.metadata == (metadata or None)
    assert {name: list(entry.shape) for name, entry in header.tensors.items()} == shapes


@pytest.mark.parametrize("alignment", [1, 8, 1024])
def test_the_library_reads_a_framed_header(alignment):
    head = frame_header(encode_header(entry_template("w", "U8") % (3, 0, 3)), alignment)
    assert len(head) % alignment == 0
    assert header_length(head[:8], len(head) + 3) == len(head) - 8
    assert safetensors.numpy.load(head + b"abc")["w"].tobytes() == b"abc"


@pytest.mark.parametrize(
    "text",
    [
        f'{{"a":{EMPTY},"\\u0061":{EMPTY}}}',
        f'{{"a:b":{EMPTY},"a:b":{EMPTY}}}',
        f'{{"a":{EMPTY[:-1]},"dtype":"I8"}}}}',
        f'{{"a":{EMPTY[:-1]},"extra":{{"k":1,"k":2}}}}}}',
        '{"__metadata__":{"k":"1","k":"2"}}',
        '{"__metadata__":{},"__metadata__":{}}',
        '{"a":{"dtype":"U8","dtype":"U8","data_offsets":[0,1]}}',
        '{"a":{"dtype":"U8","dtype":"U8","shape":[0]}}',
        '{"a":{"shape":[0],"shape":[0],"data_offsets":[0,0]}}',
    ],
)
def test_a_repeated_key_is_refused_wherever_it_stands(text):
    with pytest.raises(HeaderError, match="is malformed"):
        parse_header(text.encode())


@pytest.mark.parametrize("text", [b'{"__metadata__":{"k":"\xff"}}', b'{"a":%b,"k":"\xff"}}' % EMPTY[:-1].encode()])
def test_text_that_no_reader_needs_must_still_be_utf8(text):
    with pytest.raises(HeaderError, match="not JSON"):
        parse_header(text)


@pytest.mark.parametrize("metadata", [None, [1], {"shape": "x", "dtype": 3}, {"url": "a://b"}, {"loss": float("inf")}])
@pytest.mark.parametrize("name", ["w", "dense/kernel:0"])
def test_unusual_metadata_names_and_fields_are_accepted(metadata, name):
    for extra in {}, {"note": "more"}:
        header = parse_header(json.dumps({name: json.loads(EMPTY) | extra, "__metadata__": metadata}).encode())
        assert (list(header.tensors), header.metadata) == ([name], metadata)


def test_numpy_agrees_with_the_widths_of_the_dtype_table():
    assert {name: np.dtype(dtype).itemsize for name, dtype in NUMPY.items()} == WIDTHS


def test_importing_it_loads_no_array_library():
    code = "import sys, patchswarm.protocol.safetensors; print({'numba', 'numpy', 'torch'} & sys.modules.keys())"
    assert subprocess.check_output([sys.executable, "-P", "-c", code], text=True) == "set()\n"
