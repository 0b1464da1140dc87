"""An erasure finds a number in each form in which a state stores it, and says what it has not searched."""

from decimal import Decimal

import pytest

import raftplug
from raftplug.classes.remnants import Remnants
from raftplug.cli.snapshot import _show_erasure
from raftplug.client.erasure import Report
from support.carts import Driven


class Box(raftplug.Replicated):
    def __init__(self):
        self.value = None

    @raftplug.replicated
    def put(self, value):
        self.value = value


def places_with(text, driven):
    remnants = Remnants([text.encode()])
    remnants.search(iter(driven.snapshot()), now_us=0)
    return remnants.count


@pytest.mark.parametrize("is_keyed", [False, True])
def test_a_number_is_found_in_its_stored_forms(tmp_path, is_keyed):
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


def test_a_short_number_raises_no_false_alarm_and_is_explained(capsys):
    remnants = Remnants([b"65"])
    assert not remnants.are_in(b"Alice")  # As an int, 65 is stored as the byte of "A".
    _show_erasure(Report(1, remnants, {}), ("65", "65536"), "wallets", as_json=False)
    explanation, result = capsys.readouterr().out.splitlines()
    assert explanation.startswith("65 was searched only as a text")
    assert result.startswith("erased from group wallets")
