"""Tests for `Remnants`, which searches a snapshot for strings and numbers that remain after an erasure."""

from decimal import Decimal

import pytest

import raftplug
from raftplug import codec, logged
from raftplug.classes.remnants import Part, Remnant, Remnants, seconds_until
from raftplug.cli.commands.snapshot import _show_erasure
from raftplug.client.erasure import Report
from support.carts import Driven


class Box(raftplug.Replicated):
    def __init__(self):
        self.value = None

    @raftplug.replicated
    def put(self, value):
        self.value = value

    @raftplug.replicated
    def send(self, value):
        logged.emit(value)

    @raftplug.replicated
    def echo(self, value):
        return value

    @raftplug.replicated
    def fail_later(self, value):
        logged.call_later(1, self.fail, value)

    @raftplug.replicated
    def fail(self, value):
        raise ValueError(value)


def searched(text, driven):
    remnants = Remnants([text.encode()])
    remnants.search(iter(driven.snapshot()), driven.at.time_us)
    return remnants


def places_with(text, driven):
    return searched(text, driven).count


def test_search_reports_which_part_of_a_keyed_state_contains_the_string(tmp_path):
    driven = Driven(Box, tmp_path)
    driven.call("secret key", "put", 1)
    driven.call("a", "put", "secret value")
    driven.call("b", "send", "secret message")
    driven.call("c", "fail_later", "secret argument")
    driven.sleep(2)
    driven.apply({"key": "d", "call": {"raftplug.once": ["first try", 50, ["echo", "secret result"]]}})
    assert searched("secret key", driven).first == [Remnant(Part.OBJECT, "secret key")]
    assert searched("secret value", driven).first == [Remnant(Part.OBJECT, "a")]
    assert [each.part for each in searched("secret message", driven).first] == [Part.MESSAGE]
    assert Remnant(Part.TIMER) in searched("secret argument", driven).first
    assert searched("secret result", driven).first == [Remnant(Part.IDEMPOTENCY_RECORD, "first try", 60)]
    assert Remnant(Part.METADATA) in searched("value", driven).first


def test_search_finds_a_string_that_spans_snapshot_pieces():
    remnants = Remnants([b"secret"])
    remnants.search(iter([b"a long beginning, se", b"cr", b"et, and an end"]), now_us=0)
    assert remnants.first == [Remnant(Part.INSTANCE)]


def test_search_counts_all_matches_but_lists_only_the_first_twenty(tmp_path):
    driven = Driven(Box, tmp_path)
    for number in range(25):
        driven.call(str(number), "put", "secret")
    remnants = searched("secret", driven)
    assert (remnants.count, len(remnants.first)) == (25, 20)


def test_seconds_until_returns_zero_for_a_past_deadline():
    assert seconds_until(end_us=0, now_us=5_000_000) == 0


@pytest.mark.parametrize("is_keyed", [False, True])
def test_search_finds_a_number_stored_as_int_float_or_decimal(tmp_path, is_keyed):
    driven = Driven(Box, tmp_path if is_keyed else None)
    for text, value in [
        ("4111111111111111", 4111111111111111),
        ("4111111111111112", 4111111111111112.0),
        ("+491701234567", Decimal(491701234567)),
        ("65536", {65536: "a key"}),
        ("-32769", [-32769]),
        ("52.520008", 52.520008),
        (str(10**30), 10**30),
    ]:
        assert places_with(text, driven) == 0, text
        driven.call("a", "put", driven.machine.types.encode(value))
        assert places_with(text, driven) == 1, text


def test_search_for_a_decimal_fraction_does_not_match_its_integer_part():
    assert not Remnants([b"70000.5"]).are_in(codec.encode(70000))


def test_erasure_check_searches_for_a_short_number_only_as_text_and_says_so(capsys):
    remnants = Remnants([b"65"])
    assert not remnants.are_in(b"Alice")  # As an int, 65 is stored as the byte of "A".
    _show_erasure(Report(1, remnants, {}), ("65", "65536", "alice"), "wallets", as_json=False)
    explanation, result = capsys.readouterr().out.splitlines()
    assert explanation.startswith("65 was searched only as a text")
    assert result.startswith("erased from group wallets")
