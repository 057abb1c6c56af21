"""The options and the node settings that the benchmarks share."""

import tomllib

import pytest
from local_fleet import Node
from measuring.options import Parser


@pytest.mark.parametrize("option", ["--steps=0", "--steps=1.5", "--share=-1", "--share=nan"])
def test_a_number_out_of_range_is_refused(option, capsys):
    parser = Parser("bench step", "")
    parser.add_number("--steps", 1, "")
    parser.add_number("--share", 1.0, "", least=0)
    assert parser.parse_args(["--share=0"]).share == 0
    with pytest.raises(SystemExit, match="2"):
        parser.parse_args([option])
    assert f"error: argument {option[:7]}" in capsys.readouterr().err


def test_a_setting_changes_only_its_own_section(tmp_path):
    (file := tmp_path / "config.toml").write_text("\n[a]\nx = 1\ny = 1\n[b]\nx = 1\n")
    Node(tmp_path, ".", "site").configure({"a": {"x": "two"}, "c": {"x": False}})
    assert tomllib.loads(file.read_text()) == {"a": {"x": "two", "y": 1}, "b": {"x": 1}, "c": {"x": False}}
