"""A code change is rejected only if it conflicts with stored data.  The error lists all obstacles; its advice works."""

import sys

import pytest

from raftplug import errors
from raftplug.classes.stored_groups.contents import Contents
from raftplug.machine.adapters import MigrationFailed
from support.edited_wallets import RECORDS, Group, class_in, migrate, rows, wallet


@pytest.fixture(params=["single", "keyed"])
def group(request, tmp_path):
    made = Group(tmp_path if request.param == "keyed" else None)
    yield made
    made.driven.machine.store.close()
    del sys.modules["edited_wallet"]


def annotated(annotation, value="amount", **parts):
    above = "import datetime\nLevel = enum.Enum('Level', 'LOW')\nclass Named(typing.TypedDict):\n    a: str"
    return wallet(above=above, init=f"self.balance: {annotation} = 0", deposit=f"self.balance = {value}", **parts)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("old", "value", "unfit", "fit"),
    [
        ("int", "1", "Decimal", "float"),
        ("str", "'LOW'", "Level", "Level | str"),
        ("str", "'a'", "typing.Literal['b']", "pydantic.EmailStr"),
        ("str", "'a'", "pydantic.SecretStr", "pydantic.Json"),
        ("str", "'http://a/'", "pydantic.HttpUrl", "pydantic.HttpUrl | str"),
        ("pydantic.AnyUrl", "pydantic.AnyUrl('http://a/')", "str", "pydantic.HttpUrl | None"),
        ("object", "pydantic.SecretStr('a')", "pydantic.SecretBytes", "pydantic.SecretStr"),
        ("object", "datetime.datetime(2020, 1, 1)", "pydantic.AwareDatetime", "pydantic.NaiveDatetime"),
        ("int", "1", "pydantic.EmailStr", "pydantic.PositiveInt"),
        ("list[int]", "[1]", "set[int]", "typing.Sequence[int]"),
        ("dict", "{'a': [1, 'b']}", "dict[str, list[int]]", "typing.Mapping[str, list[int | str]]"),
        ("dict", "{'a': 1}", "Named", "OnlyForTypeCheckers"),
        ("tuple", "(1, 2)", "tuple[int, int, int]", "tuple[int, ...]"),
        ("set", "{frozenset([1])}", "set[int]", "set[frozenset[int]]"),
        ("int | None", "None", "int", "typing.Optional[str]"),
        ("int", "1", "typing.TypeVar('T', bound=str)", "typing.TypeVar('T', str, int)"),
        ("int", "'loose'", "float", "str"),
    ],
)
def test_stored_values_must_fit_a_changed_annotation_unless_it_is_a_rollback(group, old, value, unfit, fit):
    group.start(annotated(old, value), protocol=6)
    before = group.read()
    group.refuses(annotated(unfit, value), r"App\.balance is now annotated")
    for annotation in (fit, old):
        group.deploy(annotated(annotation, value))
        assert group.read() == before


@pytest.mark.slow_cases
@pytest.mark.parametrize("form", [*RECORDS, "class Row:"])
def test_incompatible_annotation_change_is_rejected_for_every_kind_of_record(group, form):
    body = "amount: {}" if form in RECORDS else "def __init__(self, amount: {}): self.amount = amount"
    group.start(rows(form, body.format("int"), more="types = Types(Row)"), protocol=6)
    group.refuses(rows(form, body.format("str"), more="types = Types(Row)"), r"Row\.amount .* str, .* stored int")


def test_unchanged_pydantic_annotation_that_stored_values_violate_does_not_block_an_edit(group):
    group.start(annotated("pydantic.SecretStr"), protocol=6)
    group.deploy(annotated("pydantic.SecretStr", more="def new(self): pass"))
    assert group.read() == 100


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("form", "words", "step"),
    [
        ("@attrs.define\nclass Row:", r"raise App\.version($|\.|,)", "pass"),
        ("@attrs.define(slots=False)\nclass Row:", "delete it from each object", "del self.rows[0].note"),
        ("dataclass", "delete it from each object", "del self.rows[0].note"),
        ("model", "delete it from each object", "del self.rows[0].note"),
        ("frozen", "replace each object", "self.rows = [Row(row.amount) for row in self.rows]"),
    ],
)
def test_dropping_a_required_field_is_rejected_with_migration_advice_that_works(group, form, words, step):
    declared = "types = Types(Row)\n"
    group.start(rows(form, "amount: int\nnote: str", "Row(amount=amount, note='gone')", more=declared), protocol=6)
    group.refuses(rows(form, "amount: int", more=declared), words)
    for _ in range(2):
        group.deploy(rows(form, "amount: int", version=2, more=declared + migrate(step)))
        assert group.read() == 100
    (stored,) = Contents(iter(group.driven.snapshot())).objects()
    assert stored.state(secrets=False) == {"rows": [{"amount": 100}]}


def test_export_uses_the_new_name_of_an_enum_member_renamed_with_an_alias(group):
    group.start(colors("RED = 1"), protocol=6)
    group.deploy(colors("ROSE = 1; RED = ROSE", "ROSE"))
    (stored,) = Contents(iter(group.driven.snapshot())).objects()
    assert stored.state(secrets=False) == {"sums": {"ROSE": 100}}


@pytest.mark.slow_cases
def test_annotation_change_blocks_reads_until_migrate_converts_every_value(group):
    group.start(annotated("int"), protocol=6)
    group.deploy(annotated("str", version=2, more=migrate("self.balance += 0")), upgrades=False)
    with pytest.raises(errors.UpgradePending):
        group.read()
    with pytest.raises(MigrationFailed, match="convert every such value"):
        group.driven.upgrade()
    for _ in range(2):
        group.deploy(annotated("str", version=2, more=migrate("self.balance = str(self.balance)")))
        assert group.read() == "100"


def test_rejected_edit_reports_all_obstacles_in_one_error(group):
    group.start(rows("dataclass", init="self.rows = []; self.a = self.b = 1"), protocol=6)
    with pytest.raises(errors.InvalidArgument) as raised:
        group.driven.restart(class_in(rows("dataclass", "amount: str\nfee: int", init="self.rows = []; self.c = 1")))
    names = ("App.a,", "App.b,", "Row.amount is", "field Row.fee")
    assert [sum(name in text for text in raised.value.obstacles) for name in names] == [1, 1, 1, 1]


SENT = [(f"{RECORDS[form]}\n    vat: int", "vat", "tax") for form in ("frozen", "tuple", "dataclass")]
SENT.append(("Row = enum.Flag('Row', 'A B')", "A B", "B A"))


@pytest.mark.slow
@pytest.mark.parametrize(("above", "old", "new"), SENT)
def test_incompatible_class_edit_is_rejected_only_while_an_outbox_message_holds_an_instance(group, above, old, new):
    source = wallet(above=above, more="@replicated\ndef send(self): logged.emit(Row(1))")
    group.start(source, protocol=6)
    group.deploy(source.replace(old, new))
    group.driven.call("a", "send")
    group.refuses(source, "in a waiting message")


def test_renumbering_a_flag_used_only_as_an_argument_is_rejected(group):
    source = wallet(above="Right = enum.Flag('Right', 'A B')", more="def allows(self, right: Right): return True")
    group.start(source, protocol=6)
    group.refuses(source.replace("A B", "B A"), r"Right\.A was stored as 1")


@pytest.mark.slow_cases
@pytest.mark.parametrize("value", ["None", "{}", "'code'", "5"])
def test_new_attribute_is_not_taken_for_a_rename_of_a_dropped_attribute_of_another_type(group, value):
    group.start(wallet(init=f"self.balance = 0; self.coupon = {value}"), protocol=6)
    group.deploy(wallet())
    group.deploy(wallet(init="self.balance = 0; self.notes = []"))
    assert group.read() == 100


def constructed(lines, body="", base="(Replicated)", more="", **parts):
    body += f"\ndef __init__(self, amount):\n    self.amount = Decimal(amount)\n    {lines}"
    return rows(f"class Row{base}:", body, more="types = Types(Row)\n" + more, **parts)


WITH_SOURCE = "__file__ = (lambda: None).__code__.co_filename\n"  # Lets `inspect` find the generated module.


def flags(members):
    above = f"{WITH_SOURCE}Right = enum.Flag('Right', dict({members}))"
    return wallet(above=above, deposit="self.balance = Right.B", read="100 * (self.balance is Right.B)")


def flag_class(members):
    above = f"{WITH_SOURCE}class Right(enum.Flag): {members}"
    return wallet(above=above, deposit="self.balance = Right.B", read="100 * (self.balance is Right.B)")


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (flag_class("B = enum.auto(); A = enum.auto()"), flag_class("A = enum.auto(); B = enum.auto()")),
        (flags("").replace("dict()", "'B A'"), flags("").replace("dict()", "'A B'")),
        (flag_class("A = 1; B = 2"), flag_class("A = 1; NEW = 2; B = 4")),
    ],
    ids=["auto", "names", "inserted"],
)
def test_renumbering_a_flag_is_rejected_for_a_state_from_release_050(group, old, new):
    group.start(old, protocol=4)
    group.refuses(new, r"Right\.B was stored as")
    group.deploy(old)
    assert group.read() == 100


TOTAL = wallet(init="self.balance = self.total = 0")
PROPERTY = "@property\ndef total(self): return self.balance\n"
METHOD = "def total(self): return self.balance\n"


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (flags("B=2, A=1"), flags("A=1, B=2")),
        (flag_class("B = 1 << 1; A = 1"), flag_class("A = 1; B = 1 << 1")),
        (flag_class("A = 1; B = 4"), flag_class("A = 1; NEW = 2; B = 4")),
        (TOTAL, wallet(more=PROPERTY, read="self.total")),
        (constructed(""), constructed("self.new = 100", read="self.rows[0].new")),
    ],
    ids=["sorted flag", "sorted lines", "filled gap", "property", "nested constant"],
)
def test_edits_that_release_050_accepted_are_still_accepted_for_its_states(group, old, new):
    group.start(old, protocol=4)
    for _ in range(2):
        group.deploy(new)
        assert group.read() == 100


def listing(name, init=None, **parts):
    init = init or f"self.{name} = []"
    return wallet(init=init, deposit=f"self.{name}.append(amount)", read=f"sum(self.{name})", **parts)


def colors(members, name="RED", **parts):
    above = f"class Color(enum.Enum):\n    {members}"
    deposit = f"self.sums[Color.{name}] += amount"
    init = "self.sums = dict.fromkeys(Color, 0)"
    return wallet(above=above, init=init, deposit=deposit, read="sum(self.sums.values())", **parts)


def timed(method, more):
    return wallet(deposit=f"self.balance += amount; logged.call_later(0.5, self.{method}, [1], 2)", more=more)


def converted(form, body, value):
    """Return two versions: one converts each `Row` to an `Entry`, and the next drops the class `Row`."""
    entry = "@dataclass\nclass Entry:\n    amount: int\n"
    step = migrate(f"self.rows = [Entry({value}) for row in self.rows]")
    second = entry + rows(form, body, "Entry(amount)", version=2, more="types = Types(Row)\n" + step)
    return second, entry + rows("class Unused:", "pass", "Entry(amount)", version=3)


# Each deposit changes the list of the first row only, so the second row shows whether they share it.
TAGS = {
    "deposit": "self.rows[0].tags.append(isinstance(self.rows[0], Row))",
    "read": "self.rows[0].amount + len(self.rows[1].tags)",
}
TAGGING = {"version": 2, "more": migrate("for row in self.rows: row.tags = []"), **TAGS}
BOTH = "self.old = []; self.new = []"
MOVED = listing("new", BOTH, version=2, more=migrate("self.new = self.old"))
HIDING = "@property\ndef old(self): return self.new"
REQUIRED = "tags: list\namount: int = 0"
FACTORY = "amount: int = 0\ntags: list = dataclasses.field(default_factory=list)"
RING = "def _ring(self, a, b): pass\n"
PRIVATE = "amount: int = 0\n_seen: list = []"
NOTED = "amount: int = 0\nnote: str = ''"
MERGE = migrate("self.sums[Color.RED] += self.sums.pop(Color.ROSE)")
# Each case has the error's advice, the original code, the rejected edit, and the deployments that follow the advice.
REMEDIES = [
    ("move the values in migrate", listing("old"), listing("new"), MOVED, listing("new", version=3)),
    (
        "only in a later version",
        listing("old"),
        listing("new", more=HIDING),
        MOVED,
        listing("new", more=HIDING, version=3),
    ),
    (
        "delete total there",
        TOTAL,
        wallet(init="self.balance = 0; self.new = []"),
        wallet(init="self.balance = self.total = 0; self.new = []", version=2, more=migrate("del self.total")),
    ),
    (
        "delete note there",
        rows("slots", NOTED),
        rows("slots", FACTORY),
        rows("slots", FACTORY + "\nnote: str = ''", version=2, more=migrate("for row in self.rows: del row.note")),
    ),
    (
        "only keep note",
        rows("frozen", NOTED),
        rows("frozen", "amount: int = 0\nfee: int = 0"),
        rows("frozen", NOTED + "\nfee: int = 0"),
    ),
    (
        "give that another name",
        TOTAL,
        wallet(more=PROPERTY),
        wallet(more=PROPERTY.replace("total", "sum"), read="self.sum"),
    ),
    ("to give up the stored values", TOTAL, wallet(more=PROPERTY), wallet(more=PROPERTY, read="self.total", version=2)),
    (
        "delete the attribute in migrate",
        TOTAL,
        wallet(more=METHOD),
        wallet(more=METHOD + migrate("del self.total"), read="self.total()", version=2),
    ),
    ("to drop it, raise App.version", rows("tuple", NOTED), rows("tuple"), rows("tuple", version=2)),
    ("a constant default", rows("tuple"), rows("tuple", "note: str\namount: int = 0"), rows("tuple", NOTED)),
    ("a default factory", rows("dataclass"), rows("dataclass", REQUIRED), rows("dataclass", FACTORY, **TAGS)),
    ("assign it in migrate", rows("dataclass"), rows("dataclass", REQUIRED), rows("dataclass", REQUIRED, **TAGGING)),
    *(
        (
            words,
            constructed("", base=base),
            constructed("self.tags = []", base=base),
            constructed("self.tags = []", base=base, **parts),
        )
        for base in ("", "(Replicated)")
        for words, parts in [
            ("default in the class body", {"body": "tags = []", **TAGS}),
            ("assign it in migrate", TAGGING),
        ]
    ),
    (
        "convert the values in migrate",
        rows("dataclass"),
        rows("dataclass", "amount: list[int]"),
        rows(
            "dataclass",
            "amount: list[int]",
            "Row([amount])",
            "self.rows[0].amount[0]",
            version=2,
            more=migrate("for row in self.rows: row.amount = [row.amount]"),
        ),
    ),
    ("allow both types", rows("frozen"), rows("frozen", "amount: str = ''"), rows("frozen", "amount: str | int = ''")),
    ("add new ones at the end", flags("A=1, B=2"), flags("A=1, C=2, B=4"), flags("A=1, B=2, C=4")),
    ("as an alias", colors("RED = 1"), colors("ROSE = 1", "ROSE"), colors("ROSE = 1; RED = ROSE", "ROSE")),
    (
        "merge the entries in migrate",
        colors("RED = 1; ROSE = 2"),
        colors("RED = 1; ROSE = 1"),
        colors("RED = 1; ROSE = 2", version=2, more=MERGE),
    ),
    (
        "give the new form another name",
        timed("_ring", RING),
        timed("_ring", RING.replace("a, b", "b, a")),
        timed("_bell", RING + "def _bell(self, b, a): pass"),
    ),
    (
        "Row=ItsClass",
        rows("dataclass"),
        rows("@dataclass\nclass Entry:", made="Entry(amount)"),
        rows("@dataclass\nclass Entry:", made="Entry(amount)", more="types = Types(Row=Entry)"),
    ),
    ("stay a mutable class", rows("dataclass"), rows("tuple"), rows("slots")),
    ("keep that method", timed("_ring", RING), wallet(), wallet(more=RING), wallet()),
    ("must stay frozen", rows("frozen"), rows("dataclass"), *converted("frozen", "amount: int = 0", "row.amount")),
    (
        "a class with another name",
        rows("model", PRIVATE),
        rows("dataclass"),
        *converted("model", PRIVATE, "row.amount"),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("remedy", REMEDIES, ids=lambda remedy: remedy[0])
def test_each_remedy_in_a_rejection_message_works_and_survives_a_restart(group, remedy):
    words, stored, refused, *deployments = remedy
    group.start(stored, protocol=6)
    group.driven.call("a", "deposit", 0)
    group.refuses(refused, words)
    for source in deployments:
        for _ in range(2):
            group.deploy(source)
            group.driven.call("a", "deposit", 0)
            assert group.read() == 100
