"""A code change (edit) keeps every stored value reachable and unchanged, or is rejected with advice that works.

`group` is a single or keyed machine to which tests deploy source code.  `group.start` deposits 100.
"""

import re
import sys
import textwrap
from pathlib import Path

import pytest

import raftplug
from raftplug import errors
from raftplug.machine.adapters import MigrationFailed
from raftplug.testing import VirtualCluster
from support.carts import Driven
from support.edited_wallets import RECORDS, Group, class_in, lazy, migrate, rows, wallet


@pytest.fixture(params=["single", "keyed"])
def group(request, tmp_path):
    made = Group(tmp_path if request.param == "keyed" else None)
    yield made
    made.driven.machine.store.close()
    del sys.modules["edited_wallet"]


STAND_INS = {
    "property": "@property\ndef balance(self): return self._balance",
    "method": "def balance(self): return self._balance",
    "constant": "balance = 0",
    "descriptor": "balance = type('Field', (), {'__get__': lambda self, owner, kind: 0})()",
    "getattr": "def __getattr__(self, name): raise AttributeError(name)",
}
PROPERTY = STAND_INS["property"]
BOTH = "self.balance = self.total = 0"


@pytest.mark.slow_cases
@pytest.mark.parametrize("protocol", [4, 5])
@pytest.mark.parametrize("stand_in", STAND_INS)
def test_renaming_an_attribute_is_rejected_even_if_a_class_member_takes_the_old_name(group, stand_in, protocol):
    group.start(wallet(), protocol)
    group.refuses(wallet("_balance", STAND_INS[stand_in]), r"the state has App\.balance")
    group.refuses(wallet("_balance", STAND_INS[stand_in], version=2), r"the state has App\.balance")


@pytest.mark.slow_cases
@pytest.mark.parametrize("member", ["@property\ndef balance(self): return 0", "def balance(self): return 0"])
@pytest.mark.parametrize("stored", [wallet(init="self.balance, self.owner = 0, None"), lazy("balance")])
def test_replacing_a_stored_attribute_with_a_property_or_method_is_rejected(group, stored, member):
    group.start(stored)
    group.refuses(wallet(more=member, init="self.owner = None", deposit="pass"), "a property or method of that name")


def test_attribute_that_becomes_a_class_constant_keeps_its_stored_value(group):
    group.start(wallet())
    group.deploy(wallet(more="balance = 0", init="self.fee = 1", deposit="pass"))
    assert group.read() == 100


@pytest.mark.slow_cases
def test_a_property_that_became_an_attribute_can_be_rolled_back(group):
    old = wallet(more="@property\ndef double(self): return 2 * self.balance", read="self.double")
    group.start(old)
    group.deploy(wallet(init="self.balance = self.double = 0"))
    group.deploy(old)
    assert group.read() == 200


@pytest.mark.slow_cases
@pytest.mark.parametrize("new", [lazy("total"), wallet("total", init="self.owner, self.total = None, 0")])
def test_renaming_an_attribute_that_only_a_method_assigns_is_rejected(group, new):
    group.start(lazy("balance"))
    group.refuses(new, r"the state has App\.balance, .* has gained total")


def test_new_attribute_is_not_mistaken_for_a_rename_of_an_attribute_assigned_outside_init(group):
    group.start(lazy("balance"))
    group.deploy(lazy("balance", init="self.owner = self.fee = None"))
    assert group.read() == 100


@pytest.mark.slow
def test_renaming_an_attribute_that_only_migrate_assigned_is_rejected(group):
    group.start(wallet())
    group.deploy(wallet(version=2, more=migrate("self.opening = self.balance"), read="self.opening"))
    group.deploy(wallet(version=2, init="self.balance = self.fee = 0", read="self.opening"))
    group.refuses(wallet(version=2, init="self.balance = self.fee = self.first = 0", read="self.first"), "opening")


@pytest.mark.slow_cases
def test_moving_a_name_mangled_attribute_to_a_base_class_is_rejected(group):
    group.start(lazy("balance", deposit="self.__sum = amount", read="self.__sum"))
    base = "class Base(Replicated):\n    def _keep(self, amount): self.__sum = amount"
    moved = lazy("balance", above=base, deposit="self._keep(amount)", read="0").replace("App(Replicated)", "App(Base)")
    group.refuses(moved, "_App__sum")


@pytest.mark.slow_cases
def test_rename_split_into_a_drop_and_a_later_add_is_rejected_without_migrate(group):
    group.start(wallet(init="self.balance, self.owner = 0, None"))
    group.deploy(wallet(init="self.owner = None", deposit="pass", read="0"))
    added = {"name": "total", "init": "self.total, self.owner = 0, None"}
    group.refuses(wallet(**added), r"the state has App\.balance, .* has gained total")
    group.deploy(wallet(**added, version=2, more=migrate("self.total = self.balance")))
    assert group.read() == 100


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 2])
def test_rename_split_into_an_add_and_a_later_drop_is_rejected_without_migrate(group, version):
    group.start(wallet())
    group.deploy(wallet(init=BOTH, version=version))
    group.refuses(wallet("total", version=version), "leaves behind")
    group.refuses(wallet("total", version=version + 1), "leaves behind")
    group.deploy(wallet("total", version=version + 1, more=migrate("self.total = self.balance; del self.balance")))
    assert group.read() == 100


@pytest.mark.slow_cases
def test_new_attribute_is_not_mistaken_for_a_rename_of_a_rolled_back_attribute(group):
    group.start(wallet())
    for source in (wallet(init=BOTH), wallet(), wallet(init="self.balance = self.fee = 0")):
        group.deploy(source)
    assert group.read() == 100


SWITCHING = {
    "version": 2,
    "init": BOTH,
    "deposit": "self.balance += amount * (logged.version() < 2); self.total += amount * (logged.version() >= 2)",
    "read": "self.balance if logged.version() < 2 else self.total",
}


@pytest.mark.slow
def test_switching_to_a_new_attribute_without_migrate_is_rejected_even_if_the_old_one_stays(group):
    group.start(wallet())
    group.refuses(wallet("total", init=BOTH), "move the values in migrate")
    group.refuses(wallet("total", init=BOTH, version=2), "move the values in migrate")
    group.refuses(wallet(**SWITCHING), "move the values in migrate")


@pytest.mark.slow
@pytest.mark.parametrize(
    "last", [wallet("total", version=3), wallet("total", PROPERTY.replace("_balance", "total"), 3)]
)
def test_staged_attribute_rename_keeps_the_balance_at_every_step(group, last):
    group.start(wallet())
    second = wallet(**SWITCHING, more=migrate("self.total = self.balance"))
    steps = [(second, False), (wallet(), False), (second, False), (second, True), (last, False), (last, True)]
    for number, (source, upgrades) in enumerate(steps):
        group.deploy(source, upgrades)
        assert group.read() == 100 + number
        group.driven.call("a", "deposit", 1)


def test_methods_using_an_attribute_that_migrate_will_fill_raise_upgrade_pending_until_it_runs(group):
    group.start(wallet())
    group.deploy(wallet("total", init=BOTH, version=2, more=migrate("self.total = self.balance")), upgrades=False)
    with pytest.raises(errors.UpgradePending):
        group.read()
    with pytest.raises(errors.UpgradePending):
        group.driven.call("a", "deposit", 1)
    group.driven.upgrade()
    assert group.read() == 100


@pytest.mark.slow
def test_logged_version_works_in_reads_and_properties_but_not_outside_methods():
    kind = class_in(wallet(version=3, read="logged.version()", more="@property\ndef level(self): return self.read()"))
    assert (kind().read(), kind().level) == (3, 3)
    with VirtualCluster(kind) as cluster:
        assert raftplug.proxy(kind, cluster.client).level == 3
    with pytest.raises(errors.ReadOnlyState, match="only in the methods"):
        raftplug.logged.version()


@pytest.mark.slow
@pytest.mark.parametrize("old", RECORDS)
def test_switching_between_dataclass_model_and_similar_kinds_keeps_the_values_or_is_rejected(group, old):
    group.start(rows(old))
    pieces = group.driven.snapshot()
    for new in RECORDS:
        kind = class_in(rows(new, read="[self.rows[0].amount, self.rows[0] == Row(amount=100)]"))
        try:
            group.driven.restart(kind, pieces)
        except errors.RaftplugError as error:
            outcome = str(error)
        else:
            outcome = group.read()
        assert outcome == [100, True] or "it must stay" in outcome, new


@pytest.mark.slow
@pytest.mark.parametrize("form", RECORDS)
def test_replacing_a_record_field_with_a_property_is_rejected(group, form):
    group.start(rows(form, "id: int = 0\namount: int = 0"))
    group.refuses(rows(form, "id: int = 0\n@property\ndef amount(self): return 0", "Row()"), r"Row\.amount")


@pytest.mark.slow
def test_renaming_or_dropping_a_private_pydantic_attribute_is_rejected(group):
    def model(name, form="model"):
        deposit = f"self.rows.append(Row()); self.rows[0].{name} = amount"
        return rows(form, f"id: int = 0\n{name}: int = 0", read=f"self.rows[0].{name}", deposit=deposit)

    group.start(model("_amount"))
    group.refuses(model("_sum"), r"Row\._amount")
    group.refuses(model("_amount", "dataclass"), "only a pydantic model")


NESTED = "class Row(Replicated):"


@pytest.mark.slow
def test_renaming_a_nested_attribute_behind_a_property_is_rejected(group):
    group.start(rows(NESTED, "def __init__(self, amount): self.amount = amount", more="rows: list[Row]"))
    body = "def __init__(self, amount): self._amount = amount\n@property\ndef amount(self): return self._amount"
    group.refuses(rows(NESTED, body, more="rows: list[Row]"), r"Row\.amount")


@pytest.mark.slow
def test_moving_an_attribute_into_a_nested_object_requires_migrate(group):
    group.start(wallet(above="@dataclass\nclass Purse:\n    id: int = 0", init="self.balance, self.purse = 0, Purse()"))
    parts = {"above": "@dataclass\nclass Purse:\n    id: int = 0\n    cash: int = 0", "init": "self.purse = Purse()"}
    group.refuses(wallet("purse.cash", **parts), r"App\.balance, .* has gained Purse\.cash")
    group.deploy(wallet("purse.cash", migrate("self.purse.cash = self.balance"), 2, **parts), upgrades=False)
    with pytest.raises(errors.UpgradePending):
        group.read()
    group.driven.upgrade()
    assert group.read() == 100


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [5, 6])
def test_renumbering_flag_members_is_rejected_but_appending_a_member_is_allowed(group, protocol):
    def rights(members):
        above = f"Right = enum.Flag('Right', '{members}')"
        return wallet(above=above, deposit="self.balance = Right.WRITE", read="self.balance.name")

    group.start(rights("READ WRITE"), protocol)
    group.refuses(rights("READ ADMIN WRITE"), r"Right\.WRITE was stored as 2, and is 4")
    group.deploy(rights("READ WRITE ADMIN"))
    assert group.read() == "WRITE"


@pytest.mark.slow
def test_attribute_rename_is_rejected_once_a_protocol_4_group_has_reached_protocol_5(group):
    group.start(lazy("balance"), protocol=4)
    assert b"usage" not in b"".join(group.driven.snapshot())
    group.deploy(lazy("balance"))
    group.refuses(lazy("total"), "gained total")


def nested(statements, signature="amount", body="", read="getattr(self.rows[0], 'new', 'absent')", **parts):
    lines = ["self.amount = amount", *statements]
    constructor = f"{body}\ndef __init__(self, {signature}):\n" + textwrap.indent("\n".join(lines), "    ")
    return rows(NESTED, constructor, read=read, more="rows: list[Row]\n" + parts.pop("more", ""), **parts)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("statements", "default"),
    [
        (["self.new = []", "self.new.append(1)"], [1]),
        (["self.new = {}", "for name in 'ab': self.new[name] = 0"], {"a": 0, "b": 0}),
        (["self.new = 1", "self.new += 1"], 2),
        (["if amount < 0: raise ValueError(f'{amount} is negative')", "self.new = 3"], 3),
        (["self.made = logged.now(), logged.uuid4(), logged.key(), logged.serial()", "self.new = 3"], 3),
        (["other = Exception()", "other.new = amount"], "absent"),
    ],
)
def test_new_nested_attribute_defaults_to_the_constant_value_that_init_computes(group, statements, default):
    group.start(nested([line for line in statements if "self.made" in line]))
    group.deploy(nested(statements))
    assert group.read() == default


@pytest.mark.slow
@pytest.mark.parametrize(
    "statements",
    [
        ["self.new = amount"],
        ["self.new = []", "self.new.append(amount)"],
        ["self.new = []", "if amount > 1000: self.new.append(1)"],
        ["self.new = 0 if amount is None else 1"],
        ["self.new = logged.time() > 0"],
        ["self.new = logged.key() == 'a'"],
    ],
)
def test_new_nested_attribute_that_varies_per_object_is_rejected_without_migrate(group, statements):
    group.start(nested([]))
    group.refuses(nested(statements), r"lack Row\.new.*default in the class body")
    group.deploy(nested(statements, version=2, more=migrate("for row in self.rows: row.new = 7")))
    assert group.read() == 7


def listed(decorator, body, read="self.rows[0].amount", more="", version=1, base=""):
    """Return the source of a class that keeps each deposit as a `Row` in a list."""
    above = f"{decorator}\nclass Row{base}:\n" + textwrap.indent(body, "    ")
    deposit = "self.rows.append(Row(amount=amount))" if base else "self.rows.append(Row(amount))"
    return wallet("rows", "types = Types(Row)\n" + more, version, "self.rows = []", deposit, read, above)


def plain(*names, body=""):
    return body + "\ndef __init__(self, value):\n" + "".join(f"    self.{name} = value\n" for name in names)


AS_PROPERTY = "\n@property\ndef amount(self): return self._amount\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("decorator", "old", "new"),
    [
        ("@attrs.define", "amount: int = 0", "total: int = 0"),
        ("@attrs.define(slots=False)", "amount: int = 0", "total: int = 0"),
        ("@attrs.define", "amount: int = 0", "_amount: int = 0" + AS_PROPERTY),
        ("", plain("amount"), plain("total", body="total = 0")),
        ("", plain("amount"), plain("_amount", body="_amount = 0" + AS_PROPERTY)),
    ],
)
def test_renaming_an_attribute_of_a_plain_or_attrs_class_is_rejected(group, decorator, old, new):
    group.start(listed(decorator, old))
    group.refuses(listed(decorator, new, read="None"), r"Row\.amount.*leaves behind")


@pytest.mark.slow
def test_replacing_a_stored_attrs_slot_with_a_property_is_rejected(group):
    group.start(listed("@attrs.define", "amount: int"))
    group.refuses(listed("@attrs.define", "@property\ndef amount(self): return 0"), r"Row\.amount.*property")


@pytest.mark.slow
def test_renaming_a_plain_class_attribute_that_an_earlier_edit_added_is_rejected(group):
    group.start(listed("", plain("amount")))
    group.deploy(listed("", plain("amount", "fee", body="fee = 0")))
    group.driven.call("a", "deposit", 5)
    group.refuses(listed("", plain("amount", "tax", body="tax = 0")), r"Row\.fee.*gained tax")
    group.deploy(listed("", plain("amount")))
    assert group.read() == 100


@pytest.mark.slow
@pytest.mark.parametrize(
    ("decorator", "old", "new"),
    [
        ("@attrs.define", "amount: int", "amount: int\nfee: int = attrs.field(default='43', converter=int)"),
        ("", plain("amount"), plain("amount", "fee")),
    ],
)
def test_new_attribute_without_a_usable_default_on_a_plain_or_attrs_class_needs_migrate(group, decorator, old, new):
    group.start(listed(decorator, old))
    group.refuses(listed(decorator, new), r"lack Row\.fee.*assign it in migrate")
    source = listed(decorator, new, "self.rows[0].fee", migrate("for row in self.rows: row.fee = 43"), 2)
    group.deploy(source, upgrades=False)
    group.deploy(source)
    group.deploy(source)
    assert group.read() == 43


@pytest.mark.slow
def test_objects_stored_under_protocol_4_load_if_their_init_sets_an_attribute_conditionally(group):
    source = listed("", plain("amount") + "    if value < 0: self.debt = True")
    group.start(source, protocol=4)
    for _ in range(2):
        group.deploy(source)
        assert group.read() == 100


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("other", [{"decorator": "@dataclass"}, {"decorator": "", "base": "(pydantic.BaseModel)"}])
def test_dataclass_or_model_can_become_a_mutable_attrs_class_and_back(group, other, version):
    parts = {"body": "amount: int\nfee: int = 0", "read": "[(row.amount, row.fee) for row in self.rows]"}
    parts["more"] = "@replicated\ndef charge(self): self.rows[0].fee += 1\n"
    group.start(listed(**other, **parts))
    if version > 1:
        parts["more"] += migrate("self.seen = [row.fee for row in self.rows]")
    group.deploy(listed("@attrs.define", version=version, **parts))
    group.driven.call("a", "charge")
    group.driven.call("a", "deposit", 5)
    for _ in range(2):
        group.deploy(listed(version=2 * version - 1, **other, **parts))
        assert group.read() == [(100, 1), (5, 0)]


@pytest.mark.slow
def test_new_nested_attribute_needs_a_class_body_default_if_init_cannot_be_evaluated(group):
    group.start(nested(["self.exact = Decimal(amount)"]))
    statements = ["self.exact = Decimal(amount)", "self.new = 0"]
    group.refuses(nested(statements), r"lack Row\.new.*default in the class body")
    group.deploy(nested(statements, body="new = 7"))
    assert group.read() == 7


@pytest.mark.slow
def test_new_nested_attribute_is_not_derived_from_the_default_of_an_init_argument(group):
    group.start(nested([], "amount=5"))
    group.refuses(nested(["self.new = 2 * amount"], "amount=5"), "the argument amount")
    more = migrate("for row in self.rows: row.new = 2 * row.amount")
    group.deploy(nested(["self.new = 2 * amount"], "amount=5", version=2, more=more))
    assert group.read() == 200


def test_timer_using_an_attribute_that_migrate_will_fill_runs_only_after_the_migration(group):
    later = "@replicated\ndef later(self): logged.call_later(1, self.deposit, 5)\n"
    group.start(wallet(more=later))
    group.driven.call("a", "later")
    group.deploy(wallet("total", later + migrate("self.total = self.balance"), 2, BOTH), upgrades=False)
    group.driven.sleep(2)
    group.driven.upgrade()
    group.driven.sleep(20)
    assert group.read() == 105


@pytest.mark.slow
def test_later_version_that_drops_a_pending_migrate_step_is_rejected(group):
    group.start(wallet())
    step = migrate("if old_version == 1: self.total = self.balance")
    group.deploy(wallet(init=BOTH, version=2, more=step), upgrades=False)
    group.refuses(wallet(init=BOTH, version=3), "has lost the step to version 2")
    group.deploy(wallet(init=BOTH, version=3, more=step, read="self.total"))
    assert group.read() == 100


def test_skipping_a_version_warns_about_new_attributes_that_migrate_does_not_assign(caplog):
    Driven(class_in(wallet())).restart(class_in(wallet(init=BOTH, version=3)))
    assert "skips from version 1 to 3, and App.migrate does not assign total" in caplog.text


@pytest.mark.slow_cases
def test_rename_example_in_the_manual_keeps_the_balance_at_every_step(group):
    page = (Path(__file__).parents[3] / "docs" / "migrations.md").read_text()
    second = re.search(r"```python\n(class Bank.*?)```", page, re.DOTALL)[1].replace("Bank", "App")
    second = "import raftplug\n" + second.replace("name, amount", "amount, name='a'")
    second += "    def read(self): return self.balance('a')"
    first = re.sub(
        r"    version = 2\n|        self.accounts: .*\n|    def migrate.*\n.*\n.*\n| if logged.*", "", second
    )
    third = re.sub(r"        self.balances: .*\n|self.balances if .* else ", "", second).replace("= 2", "= 3")
    group.start(first)
    for number, (source, upgrades) in enumerate([(second, False), (second, True), (third, False), (third, True)]):
        group.deploy(source, upgrades)
        assert group.read() == 100 + number
        group.driven.call("a", "deposit", 1)


@pytest.mark.slow_cases
def test_method_can_take_the_name_of_an_attribute_only_if_migrate_deletes_the_attribute(group):
    group.start(wallet())
    both = "self.balance = self._balance = 0"
    group.deploy(wallet("_balance", migrate("self._balance = self.balance"), 2, both))

    def third(step=None):
        return wallet(
            "_balance", STAND_INS["method"] + "\n" + (migrate(step) if step else ""), 3, read="self.balance()"
        )

    group.refuses(third(), "delete the attribute in migrate")
    group.deploy(third("if old_version == 1: self._balance = self.balance"), upgrades=False)
    with pytest.raises(errors.UpgradePending):
        group.read()
    with pytest.raises(MigrationFailed, match="would hide the method"):
        group.driven.upgrade()
    group.deploy(third("del self.balance"))
    assert group.read() == 100


COLORS = "class Color(enum.Enum):\n    "
RECIPES = {
    "add an attribute": (wallet(), wallet(init="self.balance, self.fee = 0, 1", read="self.balance * self.fee")),
    "add a field with a default": (
        rows("dataclass"),
        rows("dataclass", "amount: int = 0\nrate: int = 1", read="self.rows[0].amount * self.rows[0].rate"),
    ),
    "add a field in migrate": (
        rows("dataclass"),
        rows(
            "dataclass",
            "copy: int\namount: int = 0",
            "Row(amount, amount)",
            "self.rows[0].amount if logged.version() < 2 else self.rows[0].copy",
            version=2,
            more=migrate("for row in self.rows: row.copy = row.amount"),
        ),
    ),
    "rename a field": (
        rows("dataclass"),
        rows(
            "dataclass",
            "amount: int = 0\ncents: int = 0",
            "Row(amount, amount)",
            "self.rows[0].amount if logged.version() < 2 else self.rows[0].cents",
            version=2,
            more=migrate("self.rows = [Row(cents=row.amount) for row in self.rows]"),
        ),
        rows("dataclass", "cents: int = 0", "Row(amount)", "self.rows[0].cents", version=3),
    ),
    "rename a stored class": (
        rows("dataclass"),
        rows("@dataclass\nclass Entry:", made="Entry(amount)", more="types = Types(Row=Entry)"),
    ),
    "rename a member": (
        wallet(above=COLORS + "RED = 100", deposit="self.balance = Color(100)", read="self.balance.value"),
        wallet(above=COLORS + "ROSE = 100; RED = ROSE", deposit="self.balance = Color(100)", read="self.balance.value"),
    ),
    "store a new class": (
        wallet(),
        wallet(
            above="@dataclass\nclass Sum:\n    amount: int",
            deposit="self.balance = 100 if logged.version() < 2 else Sum(100)",
            read="getattr(self.balance, 'amount', self.balance)",
            version=2,
        ),
    ),
    "tell keys apart by a new field": (
        rows("frozen", init="self.rows = set()", deposit="self.rows.add(Row(100))", read="[*self.rows][0].amount"),
        rows(
            "frozen",
            "amount: int = 0\nbranch: int = 0",
            init="self.rows = set()",
            deposit="self.rows.add(Row(100, logged.version() - 1))",
            read="[*self.rows][0].amount",
            version=2,
        ),
    ),
    "set a timer for a new method": (
        wallet(),
        wallet(version=2, deposit="logged.call_later(0.5, self._audit)", more="def _audit(self): self.balance += 0"),
    ),
    "rename the method of a timer": (
        wallet(deposit="self.balance += amount; logged.call_later(0.5, self._old)", more="def _old(self): pass"),
        wallet(deposit="logged.call_later(0.5, self._new)", more="def _old(self): pass\ndef _new(self): pass"),
        wallet(deposit="logged.call_later(0.5, self._new)", more="def _new(self): pass"),
    ),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("recipe", RECIPES)
def test_each_documented_edit_gives_the_same_results_before_and_after_the_upgrade(group, recipe):
    first, *edits = RECIPES[recipe]
    group.start(first)
    for source in edits:
        for upgrades in (False, True):
            group.deploy(source, upgrades)
            group.driven.call("a", "deposit", 0)
            assert group.read() == 100


@pytest.mark.slow_cases
def test_storing_a_named_tuple_that_lost_a_field_raises_upgrade_pending_until_upgraded(group):
    old = rows("tuple", "amount: int = 0\nnote: str = ''")
    group.start(old)
    for _ in range(2):
        group.deploy(old)
        group.deploy(rows("tuple", version=2), upgrades=False)
        with pytest.raises(errors.UpgradePending):
            group.driven.call("a", "deposit", 1)
        assert group.read() == 100
    group.driven.upgrade()
    group.driven.call("a", "deposit", 1)
    assert group.read() == 100


@pytest.mark.slow
def test_upgrade_fails_unless_migrate_deletes_a_nested_attribute_that_would_hide_a_new_method(group):
    def with_method(step):
        body = "def __init__(self, amount): self.sum = amount\ndef amount(self): return self.sum"
        more = "rows: list[Row]\n" + migrate(f"for row in self.rows: {step}")
        return rows(NESTED, body, read="self.rows[0].amount()", version=2, more=more)

    group.start(nested(["self.sum = amount"]))
    group.deploy(with_method("row.sum = row.amount"), upgrades=False)
    with pytest.raises(errors.UpgradePending):
        group.read()
    with pytest.raises(MigrationFailed, match=r"Row\.amount would hide"):
        group.driven.upgrade()
    group.deploy(with_method("del row.amount"))
    assert group.read() == 100


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [5, 6])
def test_flag_with_over_64_members_can_be_extended_but_not_renumbered(group, protocol):
    def rights(members):
        above = f"Right = enum.Flag('Right', {members})"
        return wallet(above=above, deposit="self.balance = Right.P1", read="self.balance.name")

    members = [f"P{number}" for number in range(70)]
    group.start(rights(members), protocol)
    group.refuses(rights([*members[:-1], "NEW", "P69"]), r"Right\.P69 was stored as")
    group.deploy(rights([*members, "NEW"]))
    assert group.read() == "P1"


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "statement",
    [
        "while parent is not None: parent = parent.parent",
        "if parent is not None: self.next = Row(amount, parent.parent)",
        "if not amount: raise SystemExit",
        "if not amount: raise FileNotFoundError(2, 'no amount')",
    ],
)
def test_loop_recursion_or_raise_in_the_init_of_a_nested_class_does_not_block_a_deployment(group, statement):
    source = nested([statement], "amount, parent=None")
    group.start(source)
    group.deploy(source)
    assert group.read() == "absent"


@pytest.mark.slow
def test_value_assigned_in_a_bare_except_of_a_nested_init_is_not_used_as_a_default(group):
    group.start(nested([]))
    group.refuses(nested(["try: self.new = int(amount)", "except: self.new = 0"]), r"lack Row\.new")


def test_attribute_rename_detection_does_not_evaluate_a_lazy_global_that_a_method_uses(group):
    above = """
    class Lazy:
        __class__ = property(lambda self: 1 / 0)
    SETTINGS = Lazy()
    """
    more = "def _limit(self): return SETTINGS.limit"
    group.start(wallet(more=more, above=above))
    group.deploy(wallet(more=more, above=above, init="self.balance = 0; self.new = 1", read="self.new"))
    assert b"usage" in b"".join(group.driven.snapshot()) and group.read() == 1


@pytest.mark.slow_cases
def test_replacing_a_stored_field_with_a_method_is_still_rejected_after_rollbacks(group):
    def dropping(member):
        return rows("frozen", f"note: str = ''\n{member}", made="Row()", read="0", version=2)

    old = rows("frozen", "note: str = ''\namount: int = 0")
    with_property = dropping("@property\ndef amount(self): return 0")
    group.start(old, protocol=7)
    for source in (with_property, old, with_property, old):
        group.deploy(source, upgrades=False)
        group.driven.lead()
    group.refuses(dropping("def amount(self): return 0"), "a property or method of that name")
