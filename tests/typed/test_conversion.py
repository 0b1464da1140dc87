"""Tests for edge cases of `Types`: which classes are declared, their plain forms, exceptions and batches.

`earlier_types` is the subset that release 0.3.0 can read.  An *implied* class is declared indirectly, as by an
annotation.
"""

import enum
import uuid
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from ipaddress import ip_address
from pathlib import PurePosixPath
from typing import Generic, TypeVar
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pydantic_core
import pytest

import raftplug
from raftplug import StoredAs, Types, codec, errors
from raftplug.machine.adapters import driven
from raftplug.machine.apply_context import ApplyContext
from raftplug.machine.failures import FIELDS
from raftplug.old_data.earlier_types import earlier_types
from raftplug.typed.exceptions import as_declared, attach_fields
from raftplug.typed.sets import SortedSet, in_order, sorted_key
from raftplug.typed.types import Undeclared
from support.plain_classes import CLASSES, Color, Item, Model, Pair, Plain, Point, Right, Slotted, graph

UNKNOWN = {"~object": ["Unknown", {}]}


def sent(types, value):
    return types.decode(codec.decode(codec.encode(types.encode(value))), types.known())


def test_each_type_encodes_to_its_fixed_plain_form_and_round_trips():
    types, least, end = Types(*CLASSES), -(1 << 63), 1 << 64
    for value, plain in [
        ({least: least, end - 1: end - 1},) * 2,
        ({end: least - 1}, {"~dict": [[{"~int": hex(end)}, {"~int": hex(least - 1)}]]}),
        ({"~set": 1}, {"~dict": [["~set", 1]]}),
        ({"~set": 1, "a": [{}]},) * 2,
        ({10, 9}, {"~set": [9, 10]}),
        (time(1, tzinfo=UTC), {"~time": "01:00:00+00:00"}),
        (time(1, fold=1), {"~time": ["01:00:00", 1, None, None]}),
        (time(1, tzinfo=timezone(timedelta(), "Z")), {"~time": ["01:00:00+00:00", 0, None, "Z"]}),
        (datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC")), {"~datetime": ["2030-01-01T00:00:00+00:00", 0, "UTC", None]}),
        ({1: 2, "a": 3},) * 2,
        (deque([1], 2), {"~deque": [2, [1]]}),
        (Right(3), {"~enum": ["Right", 3]}),
        (defaultdict(), {"~defaultdict": [None, []]}),
        (defaultdict(list), {"~defaultdict": ["list", []]}),
        (defaultdict(Slotted), {"~defaultdict": ["Slotted", []]}),
        (Pair(1, 2), {"~object": ["Pair", {"left": 1, "right": 2}]}),
        (Point(1, Color.RED), {"~object": ["Point", {"x": 1, "y": {"~enum": ["Color", "RED"]}}]}),
        (Plain(1), {"~object": ["Plain", {"~extra": {"parts": 1}}]}),
        (pydantic.SecretStr("s"), {"~object": ["pydantic.SecretStr", {"~secret": "s"}]}),
        (pydantic_core.Url("a:b"), {"~object": ["pydantic.Url", {"~value": "a:b"}]}),
    ]:
        assert (types.encode(value), graph(sent(types, value))) == (plain, graph(value))


def test_decode_rejects_exception_names_undeclared_library_classes_and_invalid_time_zones():
    types = Types(KeyError)
    for name in ("KeyError", "pydantic.Strict", "pydantic.Fraction", "SecretStr", 7):
        with pytest.raises(Undeclared):
            types.decode({"~object": [name, {"~value": "a"}]})
    with pytest.raises(errors.InvalidTransition, match="time zone"):
        types.decode({"~time": ["01:00:00", 0, "x" * 5_000, None]})


def test_decode_propagates_permission_and_memory_errors_instead_of_blaming_the_value(monkeypatch):
    monkeypatch.setattr("raftplug.typed.scalars.ZoneInfo", Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError):
        Types().decode({"~time": ["01:00:00", 0, "UTC", None]})
    with pytest.raises(MemoryError):
        Types(StoredAs(complex, str, Mock(side_effect=MemoryError))).decode({"~object": ["complex", {"~value": ""}]})


def test_encode_error_suggests_a_remedy_for_each_kind_of_unsupported_value():
    types, token = Types(KeyError, Plain), type("Token", (pydantic.SecretStr,), {})
    for value, advice in [
        *((each, "declare it,") for each in (Pair(1), type("Own", (), {})(), type("Text", (str,), {})(), token(""))),
        *((each, "StoredAs") for each in (KeyError(), Future(), Plain(1j))),
        (range(1), "built-in container"),
    ]:
        for each in (types, earlier_types(types)):
            with pytest.raises(errors.InvalidTransition, match=advice):
                each.encode(value)


def test_types_stored_as_and_typed_client_reject_invalid_arguments():
    stored, other = StoredAs(PurePosixPath, str, PurePosixPath), make_dataclass("PurePosixPath", [])
    for function, *arguments in [
        *((Types, each) for each in (Item("a"), object, str, type("Own", (dict,), {}))),
        (Types, stored, other),
        (Types, other, stored),
        (StoredAs, complex, None, complex),
        (StoredAs, complex, str, None),
        (raftplug.TypedClient, None, Mock()),
        (raftplug.TypedClient, Types(), None),
        (lambda: raftplug.TypedClient(Types(), Mock(), group="a"),),
    ]:
        with pytest.raises(errors.InvalidArgument):
            function(*arguments)


def test_class_with_aliases_is_encoded_under_the_first_name_and_decoded_under_any():
    types = Types(Point, Fraction, First=Point, Second=Point)
    assert types.encode(Point(1))["~object"][0] == "First" and [*types.known()] == ["First", "Second"]
    assert types.decode({"~object": ["Second", {"x": 1}]}) == Point(1)


def test_declaring_a_class_also_declares_its_annotations_and_same_package_subclasses():
    text, homonym = type("Text", (str,), {}), type("Point", (str,), {})
    fields = {"a": Callable[[Point], enum.Enum], "b": "Color | Missing", "c": text | homonym, "d": Plain}
    base = dataclass(type("Base", (), {"__annotations__": fields}))
    near, _ = type("Near", (base,), {}), type("Far", (base,), {"__module__": "elsewhere"})
    types, earlier = Types(base), {"Base": base, "Point": Point, "Color": Color, "Near": near}
    assert (types.classes(), earlier_types(types).classes()) == (earlier | {"Text": text}, earlier)


def test_duplicate_class_names_conflict_except_among_exceptions_where_the_first_wins():
    first, second = (type("Error", (Exception,), {}) for _ in range(2))
    assert Types().extended([first, second]).classes() == {"Error": first}
    with pytest.raises(errors.InvalidArgument, match="two declared classes"):
        Types(first).extended([make_dataclass("Error", [])])


def test_decode_fills_a_missing_field_only_from_a_deterministic_default_factory():
    def row(factory):
        return make_dataclass("Row", [("value", object, field(default_factory=factory))])

    def completed(factory):
        return (types := Types(row(factory))).decode({"~object": ["Row", {}]}, types.known()).value

    for factory in (list, lambda start=1: Decimal(start), Slotted):
        assert completed(factory) == factory()
    for factory in (uuid.uuid4, lambda: row, datetime.now, Future, Color, row(uuid.uuid4)):
        with pytest.raises(errors.InvalidTransition, match="lacks its field"):
            completed(factory)


def test_pydantic_model_keeps_unset_extra_and_private_fields_and_gets_missing_defaults():
    class Own(Model):
        id: int
        more: list = pydantic.Field(default_factory=list)
        cached = cached_property(lambda self: object())

    types, model = Types(Own), Own(id=1, other=2)
    assert model.cached and graph(sent(types, model).model_dump(exclude_unset=True)) == graph({"id": 1, "other": 2})
    assert sent(types, model)._note == "none"
    made = types.decode({"~object": ["Own", {"id": 1}]}, types.known())
    assert (made.model_dump(), made.model_fields_set, made.model_extra) == (Own(id=1).model_dump(), {"id"}, {})
    with pytest.raises(errors.InvalidTransition, match="lacks its field id"):
        types.decode({"~object": ["Own", {}]}, types.known())


@pytest.mark.parametrize("slots", [False, True])
def test_frozen_attrs_object_gets_missing_defaults_and_its_caches_are_not_encoded(slots):
    @attrs.frozen(slots=slots, cache_hash=slots)
    class Own:
        own: list = attrs.Factory(lambda self: [], takes_self=True)
        parts: tuple = attrs.Factory(tuple)
        cached = cached_property(lambda self: object())

    types, value = Types().extended([], [Own]), Own(1)
    made = types.decode({"~object": ["Own", {"own": 1}]}, types.known())
    assert value.cached and {sent(types, value)} == {made} and types.encode(made) == types.encode(value)
    with pytest.raises(errors.InvalidTransition, match="lacks its field own"):
        types.decode({"~object": ["Own", {}]}, types.known())


def test_subclasses_of_str_and_of_secrets_can_be_declared():
    text, token = type("Text", (str,), {}), type("Token", (pydantic.SecretStr,), {})
    types = Types(text, token)
    for value in (text("a"), token("a")):
        assert (made := sent(types, value)) == value and (type(made), vars(made)) == (type(value), vars(value))
    for plain, advice in (types.encode(text("a")), "or later"), (UNKNOWN, "is declared"):
        with pytest.raises(Undeclared, match=advice):
            earlier_types(types).decode(plain)


def test_check_stored_rejects_a_stored_as_that_does_not_round_trip():
    kind = make_dataclass("Own", ["text"], frozen=True, eq=False)
    Types(StoredAs(kind, lambda each: each.text, kind)).check_stored(kind("a"))
    for load, text in (str, "returned str"), (lambda _: kind("b"), "another value"), (int, "invalid literal"):
        with pytest.raises(errors.InvalidTransition, match=text):
            Types(StoredAs(kind, lambda each: each.text, load)).check_stored(kind("a"))


def test_set_order_does_not_depend_on_memory_addresses_hashes_or_the_python_version():
    stored = type("Stored", (Plain,), {"__repr__": lambda self: f"<Stored at 0x{9 - self.parts}>"})
    StoredAs(stored, lambda each: {"parts": each.parts}, stored)
    masked, frozen = type("Masked", (str,), {"__repr__": lambda _: "*"}), attrs.make_class("A", ["a"], frozen=True)
    sets = [frozenset([8, 1]), frozenset([2])]  # The first iterates as 8, 1.
    for items in (
        *([*map(wrap, sets)] for wrap in (frozenset, Pair, Point, frozen)),
        [*map(stored, range(9))],
        [*map(masked, "abcdefghi")],
        [*map(ip_address, ["::ffff:1.2.3.4", "::1"])],
    ):
        assert list(in_order(set(items))) == items


def test_sorted_set_behaves_like_a_set_and_sorted_key_sorts_nested_frozensets():
    assert (repr(SortedSet([8, 1])), repr(SortedSet()), SortedSet([1]) | {2: 0}.keys()) == ("{1, 8}", "set()", {1, 2})
    made = sorted_key(key := (frozenset([(frozenset([8, 1]),)]),))
    (((inner,),),) = made
    assert made == key and list(inner) == [1, 8] and sorted_key(made) is made


def arrived(raised, *declared, failure=errors.TransitionFailed):
    attach_fields(raised, types := Types(*declared))
    error = failure(type(raised).__name__, str(raised))
    error.fields = vars(raised).get(FIELDS)
    return as_declared(error, types)


def test_declared_exception_keeps_its_args_and_the_encodable_fields_within_the_size_limit():
    raised = ValueError("text")
    vars(raised).update(opaque=object(), first=bytes(40_000), second=bytes(40_000), last=Decimal(1), __notes__=["a"])
    assert arrived(raised).fields is None
    made = arrived(raised, ValueError, failure=errors.QueryFailed)
    assert isinstance(made, ValueError) and (made.args, made.last) == (("text",), 1)
    assert [*vars(raised)[FIELDS]] == ["first", "last"]
    slotted = type("Slotted", (Exception,), {"__slots__": ("code", "unset")})("text")
    slotted.code = 7
    assert arrived(slotted, type(slotted)).code == 7
    for raised in (KeyError("a"), ValueError(1), ValueError("a", "b")):
        assert arrived(raised, type(raised)).args == raised.args


def test_as_declared_never_converts_to_stop_iteration_or_a_non_exception_class():
    assert type(arrived(StopIteration(), StopIteration)) is errors.TransitionFailed
    assert type(arrived(KeyError(), make_dataclass("KeyError", []))) is errors.TransitionFailed
    assert as_declared(error := errors.Unavailable("no leader"), Types()) is error


def machine(**methods):
    return driven(type("Machine", (raftplug.StateMachine,), {"types": Types(), **methods})())


def test_apply_batch_at_does_not_receive_undecodable_transitions_or_their_indexes():
    def applied(method, *transitions):
        at = ApplyContext()
        at.index, at.indexes, at.clients = 3, [1, 2, 3], [*"abc"]
        return machine(apply_batch_at=method).apply_batch_at([*transitions], at)

    first, seen, last = applied(lambda _, batch, at: [[batch, at.index, at.indexes, at.clients]], UNKNOWN, 7, UNKNOWN)
    assert (type(first), seen, type(last)) == (Undeclared, [[7], 2, [2], ["b"]], Undeclared)
    assert [*map(type, applied(lambda *_: 1 / 0, UNKNOWN))] == [Undeclared]
    assert applied(lambda *_: (1,), 7) is applied(lambda *_: [], 7) is None


def test_typed_adapter_leaves_missing_and_invalid_methods_unwrapped():
    async def query(self, request):
        pass

    def generate(self):
        yield Decimal(1)

    typed = machine(query=query, apply_at=generate, get_pending_transitions=generate, get_id=None)
    for name in ("query", "apply_at", "get_id", "apply_batch"):
        assert getattr(typed, name) == getattr(typed.subject, name)
    assert typed.get_pending_transitions() == [{"~decimal": "1"}]
    assert machine(get_snapshot=lambda _: None).get_snapshot() is None


def test_future_returned_by_query_has_its_result_encoded_and_propagates_cancellation(caplog):
    answers = [Future(), Future()]
    done, cancelled = map(machine(query=lambda _, number: answers[number]).query, range(2))
    answers[0].set_result(Decimal(1))
    assert done.result(0) == {"~decimal": "1"} and cancelled.cancel() and answers[1].cancelled() and not caplog.text


def test_typed_client_forwards_sequence_and_group_to_the_node():
    (done := Future()).set_result(None)
    node = Mock(["propose", "read_async"], **{"propose.return_value": done})
    raftplug.TypedClient(Types(), node, group="a").propose(1, 5, sequence=2)
    node.propose.assert_called_once_with(1, timeout=5, group="a", sequence=2)


def test_decode_gives_a_machine_sorted_sets_and_rejects_a_string_in_place_of_a_list():
    assert list(Types().decode({"~set": [8, 1]}, {})) == [1, 8]
    with pytest.raises(errors.InvalidTransition, match="expected a list"):
        Types().decode({"~tuple": "ab"})


def test_classes_named_only_in_annotations_are_known_on_the_first_lookup():
    token = type("Token", (pydantic.SecretStr,), {})
    owner = make_dataclass("Owner", [("token", token), ("point", Point)])
    assert Types(owner).name_of(Point) == "Point" and Types(owner).stored_name(token) == "Token"
    assert Types().encode(defaultdict(Point)) == {"~defaultdict": [None, []]}


def test_earlier_types_rejects_newer_classes_and_names_the_required_release():
    text = type("Text", (str,), {})
    for value in (text(), Fraction(1)):
        with pytest.raises(errors.InvalidTransition, match="or later"):
            earlier_types(Types(text)).encode(value)


def test_earlier_types_rejects_an_attrs_object_with_named_fields_in_a_transition():
    types = earlier_types(Types(kind := attrs.make_class("Own", ["a"], frozen=True)))
    plain = {"~object": ["Own", {"a": 1}]}
    assert types.decode(plain) == sent(types, kind(1)) == kind(1)
    with pytest.raises(Undeclared):
        types.decode(plain, types.known())


def test_annotations_do_not_declare_mutable_attrs_classes_or_model_lookalikes():
    kinds = [attrs.make_class("Mutable", []), *(type("Own", (), {name: ()}) for name in ("model_fields", "_fields"))]
    assert [*Types(make_dataclass("Owner", zip("abc", kinds, strict=True))).classes()] == ["Owner"]


def test_decode_gives_callers_built_in_sets_and_check_stored_rejects_mutable_secrets():
    assert type(Types().decode({"~set": [1]})) is set
    with pytest.raises(errors.InvalidTransition, match="of a mutable value"):
        Types().check_stored(pydantic.Secret([]))


def test_annotated_attrs_class_has_named_required_fields_but_is_absent_from_earlier_types():
    kind = attrs.make_class("Own", ["a"], frozen=True)
    types = Types(make_dataclass("Owner", [("own", kind)]), KeyError, LookupError)
    assert [*earlier_types(types).known()] == ["Owner"] and types.name_of(IndexError) is None
    assert types.encode(kind(1)) == {"~object": ["Own", {"a": 1}]}
    with pytest.raises(errors.InvalidTransition, match="lacks its field a"):
        types.decode({"~object": ["Own", {}]}, types.known())


def test_declared_exception_is_rebuilt_without_its_constructor_and_with_up_to_64_kib_of_fields():
    class Own(Exception):
        def __new__(cls, required):
            return super().__new__(cls)

    for size, fits in (65_533, True), (65_534, False):
        (raised := Own("text")).data = bytes(size)
        assert isinstance(arrived(raised, Own), Own) and (FIELDS in vars(raised)) == fits
    assert as_declared(error := errors.Unavailable("no leader"), Types(Own)) is error


def test_in_order_sorts_by_nested_stored_forms_and_by_strings_that_resemble_ip_addresses():
    for dump in (lambda each: {"parts": each.parts}), (lambda each: [each.parts]):
        StoredAs(stored := type("Stored", (Plain,), {}), dump, stored)
        items = [stored(frozenset([8, 1])), stored(frozenset([2]))]
        assert list(in_order(set(items))) == items
    items = [(f"::ffff:{number}",) for number in range(9)]
    assert list(in_order(set(items))) == items


def test_sorted_key_and_encode_stop_at_the_nesting_limit():
    key = ()
    for _ in range(2_000):
        key = (key,)
    assert sorted_key(key) is key and Types().encode([1], 1) == [1]
    with pytest.raises(errors.InvalidTransition, match="too deep"):
        Types().encode([[]], 1)


def test_classes_that_only_resemble_specially_handled_types_get_no_special_handling():
    checked = pydantic.dataclasses.dataclass(make_dataclass("Checked", [("a", int)]))
    for value in (checked(1), enum.StrEnum("Kind", "A").A):
        assert sent(earlier_types(Types(type(value))), value) == value
    assert Types(url := type("Url", (), {})).stored_name(url) is Types().stored_name(pydantic.ByteSize) is None
    with pytest.raises(errors.InvalidTransition, match="built-in container"):
        Types().encode(attrs.make_class("Own", [], bases=(dict,), frozen=True)())
    with pytest.raises(errors.InvalidArgument):
        Types(type(iter([])))


def test_generic_and_recursive_annotations_declare_their_classes():
    part = TypeVar("part")

    class Page(pydantic.BaseModel, Generic[part]):
        first: part

    @dataclass
    class Tree(Generic[part]):
        share: Fraction

    Tree.__annotations__["parent"] = Tree
    assert Types(Page[Color]).name_of(Color) == "Color"
    assert [*Types(make_dataclass("Owner", [("tree", Tree[int])])).known()] == ["Owner", "Tree"]


def test_implied_class_whose_name_is_taken_is_not_declared_nor_are_its_annotations():
    homonym = type("complex", (str,), {"__annotations__": {"color": Color}})
    assert [*Types(StoredAs(complex, str, complex)).extended([], [homonym]).known()] == ["complex"]
    derived = type("Own", (base := type("Own", (), {}),), {})
    assert Types(base).name_of(derived) is None


def test_attrs_object_keeps_inherited_slots_and_gets_no_default_from_a_takes_self_factory():
    @attrs.frozen
    class Own(type("Base", (), {"__slots__": ("more",)})):
        text: str = attrs.Factory(str, takes_self=True)

    object.__setattr__(value := Own("a"), "more", 1)
    types = Types().extended([], [Own])
    assert sent(types, value).more == 1
    for each, text in (types, "lacks its field"), (earlier_types(types), "or later"):
        with pytest.raises(errors.InvalidTransition, match=text):
            each.decode({"~object": ["Own", {}]}, types.known())


def test_pydantic_and_attrs_objects_without_fields_encode_to_an_empty_dict():
    for kind in (pydantic.create_model("Own"), attrs.make_class("Own", [], frozen=True)):
        assert Types(kind).encode(kind()) == {"~object": ["Own", {}]}


def test_decode_does_not_require_a_known_field_that_the_class_no_longer_has():
    types = Types(kind := attrs.make_class("Own", ["a"], frozen=True))
    assert types.decode({"~object": ["Own", {"a": 1}]}, {"Own": ["a", "gone"]}) == kind(1)


def test_subclass_of_pydantic_core_url_round_trips_only_if_declared():
    link = type("Link", (pydantic_core.Url,), {})("a:b")
    assert repr(sent(Types(type(link)), link)) == repr(link)
    with pytest.raises(errors.InvalidTransition, match="declare it,"):
        Types().encode(link)


@pytest.mark.parametrize("secret", [False, True])
def test_stored_as_replaces_the_fields_of_an_implied_class_but_not_of_a_listed_class(secret):
    kind = make_dataclass("Own", ["parts"], frozen=True)
    stored = StoredAs(kind, lambda each: str(*each.parts), lambda text: kind([complex(text)]), secret=secret)
    for types, fields in (Types(stored).extended([kind]), []), (Types(kind, stored), ["parts"]):
        types.check_stored(value := kind([1j]))
        assert (sent(types, value), types.known()) == (value, {"Own": fields})
