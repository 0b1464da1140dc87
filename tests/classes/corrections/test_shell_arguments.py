"""`raftplug propose` and `read` convert JSON arguments to the types in the method's annotations."""

import enum
import json
import re
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pytest
from click.testing import CliRunner

import raftplug
from raftplug import codec
from raftplug.classes import calls
from raftplug.cli import main, output
from support.carts import Driven


class Side(enum.StrEnum):
    BUY = "buy"


@dataclass
class Fill:
    price: Decimal
    count: int = 1
    day: date = None
    weight: float = 0.0


class Book(raftplug.Replicated):
    total = Decimal(0)

    @raftplug.replicated
    def add(self, price: Decimal):
        self.total += price
        return self.total

    def echo(self, *days: "date", side: Side = None, fill: Fill = None, table: dict = None, **others: str | Decimal):  # noqa: RUF013
        return [*days, *filter(None, [side, fill, table]), *others.values()]

    @raftplug.replicated
    def count(self, number: int):
        return number

    def prices(self, values: list[Decimal]):
        return values

    def strict(self, value: list[str]):
        return value

    def loose(self, anything, key: Hashable = 0):
        return [anything, key]


def by_keyword(**kwargs):
    return {calls.CALL: ["echo", [], kwargs]}


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (["echo", "2030-01-31", {"~date": "2030-02-01"}], [date(2030, 1, 31), date(2030, 2, 1)]),
        (by_keyword(side="BUY", fill={"price": 1.5}), [Side.BUY, Fill(Decimal("1.5"))]),
        (by_keyword(side="buy", fill=None, a="1", b=1), [Side.BUY, "1", Decimal(1)]),
        (by_keyword(fill={"~object": ["Fill", {"price": "2"}]}), [Fill(Decimal(2))]),
        (by_keyword(fill={"price": 1, "day": None}), [Fill(Decimal(1))]),
        (by_keyword(fill={"price": 1, "weight": float("nan")}), [Fill(Decimal(1), weight=float("nan"))]),
        (by_keyword(table={"~counter": [["a", 1]]}), [Counter(a=1)]),
        (["loose", {"1": [1.5, "**********", {"~int": "0x10"}]}, "k"], [{"1": [1.5, "**********", 16]}, "k"]),
        (["loose", {"~int": "10"}, {"~int": 8}], [16, 8]),
        (["loose", {"~dict": [[{"~tuple": [1]}, 2]]}, {"~tuple": []}], [{(1,): 2}, ()]),
    ],
)
def test_json_and_tagged_arguments_are_converted_to_the_annotated_types(call, expected):
    machine = Driven(Book).machine
    (answer,) = machine.query({calls.CONVERT: [json.dumps(call)]})[calls.CONVERTED]
    assert answer.keys() == {"request"}
    assert repr(machine.types.decode(machine.query(codec.decode(answer["request"])))) == repr(expected)


def test_propose_and_read_commands_convert_json_arguments_to_the_annotated_types(tmp_path, monkeypatch):
    def run(*words, lines=None):
        return CliRunner().invoke(main, [*words, "--redis", url, "--group", "g"], input=lines)

    def add(price):
        return f'{{"key": "k", "call": ["add", {price}]}}\n'

    url = "memory://arguments"
    groups = {"g": raftplug.keyed(Book)}
    with raftplug.Node("n1", peers=["n1"], url=url, data_dir=tmp_path, groups=groups, bootstrap=True):
        misfit = run("read", '{"key": "k", "call": ["strict", [5.0]]}')
        assert misfit.stdout == "[5.0]\n" and misfit.stderr.startswith("warning: strict: value[0] must be")
        count = '{"key": "k", "call": ["count", 5.0]}\n'
        for done in (run("propose", count), run("propose", "-", lines=count * 3)):
            assert done.exit_code == 2 and re.search("count: number must be.*type tag", done.stderr)
        for tagged, result in (('{"~float": 5.0}', "5.0"), ('{"~none": null}', "null"), ('{"~str": "5"}', '"5"')):
            assert run("propose", count.replace("5.0", tagged)).stdout == f"{result}\n"
        padded = run("propose", add('"1.5"' + " " * raftplug.Settings().max_transition_bytes))
        assert padded.exit_code == 2 and "too large to be converted" in padded.stderr
        assert run("propose", add("10.10")).stdout == '{"~decimal": "10.10"}\n'
        assert "add: price must be a Decimal" in run("propose", add("true")).stderr
        assert "line 3: add: price" in run("propose", "-", lines=add(1.5) + "\n" + add("[]") + add(7)).stderr
        monkeypatch.setattr(output, "is_terminal", lambda: True)
        assert run("propose", add(0)).stdout == '"11.60"\n'
        assert json.loads(run("read", '{"key": "k", "call": ["echo", "2030-01-31"]}').stdout) == ["2030-01-31"]


def test_propose_sends_a_request_that_is_too_large_to_convert_to_a_machine_that_converts_nothing(tmp_path):
    class Echo(raftplug.StateMachine):
        def apply_transition(self, transition):
            return transition

    url, padding = "memory://unconverted", " " * raftplug.Settings().max_transition_bytes
    with raftplug.Node("n1", peers=["n1"], url=url, data_dir=tmp_path, groups={"g": Echo()}, bootstrap=True):
        done = CliRunner().invoke(main, ["propose", f'["a",{padding}1]', "--redis", url, "--group", "g"])
    assert json.loads(done.stdout) == ["a", 1] and not done.stderr


@pytest.mark.parametrize("value", [1.5, 8, "a", True, [1], {"a": [1.5]}])
def test_argument_conversion_error_suggests_a_json_type_tag_that_skips_the_conversion(value):
    machine = Driven(Book).machine
    (answer,) = machine.query({calls.CONVERT: [json.dumps(["echo", value])]})[calls.CONVERTED]
    tagged = re.search("write (.*)", answer["error"])[1].replace("VALUE", json.dumps(value))
    (answer,) = machine.query({calls.CONVERT: [f'["echo", {tagged}]']})[calls.CONVERTED]
    assert repr(codec.decode(answer["request"])) == repr(["echo", value])


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        *[(["strict", value], value) for value in (1.5, 8, "a", True, None, [1, "a"], {"a": [1.5]})],
        (by_keyword(fill={"price": "2", "count": None}), [Fill(Decimal(2), None)]),
        (["prices", ["1.5", None]], [Decimal("1.5"), None]),
        (by_keyword(fill={"price": "2", "count": 5.0}), [Fill(Decimal(2), 5.0)]),
    ],
)
def test_json_value_that_violates_its_annotation_is_reported_and_passed_on_unconverted(call, expected):
    machine = Driven(Book).machine
    (answer,) = machine.query({calls.CONVERT: [json.dumps(call)]})[calls.CONVERTED]
    assert "must be" in answer["misfit"]
    assert repr(machine.types.decode(machine.query(codec.decode(answer["request"])))) == repr(expected)


@pytest.mark.parametrize("call", [["prices", ["1,5"]], ["echo", "2030-02-30"], by_keyword(side="BYU")])
def test_malformed_decimal_date_or_enum_argument_is_rejected_instead_of_sent_as_a_string(call):
    (answer,) = Driven(Book).machine.query({calls.CONVERT: [json.dumps(call)]})[calls.CONVERTED]
    assert answer.keys() == {"error"}
