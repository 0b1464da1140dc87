"""Commands refuse oversized input before they parse it, and print in proportion to their data."""

import json

import pytest

from raftplug.cli import options, output
from raftplug.cli.commands import propose
from raftplug.errors import TooLarge


def test_one_wide_table_cell_does_not_pad_the_other_rows(capsys) -> None:
    output.table(("key", "version"), [("k" * 100_000, 1), *[("short", 1)] * 100])
    assert 100_000 < len(capsys.readouterr().out) < 103_000


@pytest.mark.parametrize("item", [[], {}, 0, "", [[[]]]])
def test_propose_rejects_a_line_with_too_many_json_values_before_parsing_it(monkeypatch, item) -> None:
    monkeypatch.delattr(options, "parse_json")
    with pytest.raises(TooLarge):
        propose._parse(json.dumps([item] * 1002), 1000)


def test_propose_accepts_a_long_json_line_that_encodes_within_the_size_limit() -> None:
    value = ['\0",[{\\' * 100, *[False] * 300]
    assert propose._parse(json.dumps(value), 1000) == value
