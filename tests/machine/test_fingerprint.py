"""Tests that a state machine's fingerprint (`code_of`) changes with every edit that can affect results, and no other.

Tests edit `FILES` and `TYPED` by replacing numbers: 10 to 18 are in reachable code, and 30 to 32 must not matter.
"""

import importlib
import itertools
import os
import re
import subprocess
import sys
import types

import pytest

import raftplug
from raftplug.machine import code_walk, fingerprint, surroundings
from raftplug.machine.adapters import driven
from raftplug.machine.fingerprint import STABLE, code_of

PYTHON = "Python {}.{}".format(*sys.version_info)
FILES = {
    "fp_shop/__init__.py": "",
    "fp_shop/machine.py": """
import importlib, json, os, typing
import fp_vendor, raftplug
from fp_rules import LIMIT
from .base import Base
if typing.TYPE_CHECKING:
    import fp_unused
FEE = 10
PID = os.getpid()
def helper(n):
    return n + 11
class Shop(Base):
    calls = 0
    def apply_transition(self, n):
        from .deep.er import lazy
        importlib.import_module("fp_named")
        return helper(n) + 12 if n in {"a", "b", "c"} else LIMIT
""",
    "fp_shop/base.py": "class Base:\n    STEP = 13\n",
    "fp_shop/deep/er/lazy.py": "from ... import last, machine\nA = 14\n",
    "fp_shop/last.py": "import colorsys\nA = 15\n",
    "fp_rules.py": "LIMIT = 16\n",
    "fp_named.py": "A = 17\n",
    "fp_unused.py": "A = 30\n",
    "fp_vendor.py": "A = 18\n",
    "other-1.dist-info/METADATA": "Name: other\nVersion: 31\nLicense: MIT\n",
    "other-1.dist-info/RECORD": "fp_vendor.py,,\n",
    "the_shop-1.dist-info/METADATA": "Name: the_shop\nVersion: 1.0.32\n",
    "the_shop-1.dist-info/RECORD": "fp_shop/machine.py,,\nfp_shop/base.py,,\nfp_rules.py,,\n",
}
TYPED = """
import raftplug
LIMIT, RATES, SEEN, calls = 10, {"a": 11}, [], 0
def helper(n, more=12):
    return n + more + 13
class Base:
    STEP = 14
class Shop(Base):
    def apply_transition(self, n):
        global calls
        calls += 1
        SEEN.append(n)
        return [helper(n) + 15 for _ in RATES if n not in {"a", "b", "c"}], LIMIT
"""


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that writes `FILES` with one replacement to a new directory, and imports the machine."""
    numbers, path = itertools.count(), list(sys.path)

    def unload():
        for name in [each for each in sys.modules if each.startswith("fp_")]:
            del sys.modules[name]

    def install(old="", new=""):
        root = tmp_path / str(next(numbers))
        for name, text in FILES.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text.replace(old, new))
        unload()
        monkeypatch.setattr(sys, "path", [str(root), *path])
        return importlib.import_module("fp_shop.machine").Shop()

    yield install
    unload()


@pytest.fixture(autouse=True)
def _complete(caplog):
    yield
    assert not [each for each in caplog.get_records("call") if "incomplete" in each.message]


def typed(text, **names):
    exec(text, names)  # noqa: S102
    return names["Shop"]()


@pytest.mark.slow_cases
@pytest.mark.parametrize("number", range(10, 19))
def test_editing_reachable_code_changes_the_fingerprint(install, number):
    assert code_of(install()).id != code_of(install(str(number), "99")).id


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "edit",
    [
        *(("LIMIT\n", "LIMIT\r\n"), (":\n", ":  # why\n\n"), ("n):\n        ", 'n):\n        "Doc."\n        ')),
        *(("30", "99"), ("31", "99"), ("32", "99"), ("fp_shop/machine.py,,\nfp_shop/base.py,,\nfp_rules.py,,", "")),
    ],
)
def test_formatting_paths_packaging_and_unused_code_do_not_change_the_fingerprint(install, edit):
    assert code_of(install()).id == code_of(install(*edit)).id


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "edit",
    [
        ("License: MIT", "License: Proprietary"),
        ("License: MIT", "License-File: LICENSE"),
        ("License: MIT", ""),
        ("fp_vendor.py,,", ""),
        ("fp_vendor.py,,", "fp_vendor.py,sha256=a,7" + "\nmore.py,," * 1000),
    ],
    ids=lambda edit: edit[1][:30],
)
def test_metadata_of_a_dependency_does_not_change_the_fingerprint(install, edit):
    assert code_of(install(*edit)).id == code_of(install()).id


def test_data_files_that_a_dependency_refers_to_change_the_fingerprint(install, monkeypatch):
    monkeypatch.setitem(FILES, "fp_vendor.py", "import fp_rates")
    monkeypatch.setitem(FILES, "fp_rates/__init__.py", "FILES = 'rates.json', 'tables/{}.csv'")
    for name, text in {"rates.json": "41", "tables/de.csv": "42", "notes.txt": "43"}.items():
        monkeypatch.setitem(FILES, f"fp_rates/{name}", text)
    first = code_of(install()).id
    assert [code_of(install(number, "99")).id != first for number in ("41", "42", "43")] == [True, True, False]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "statement",
    [
        "import fp_far.end",
        "import os, fp_far.end as end",
        "from fp_far import (  # why\n    other,\n    end,\n)",
        "from . import other, \\\n    end",
        "def later():\n    from .end import A",
    ],
)
def test_fingerprint_still_follows_imports_of_files_beyond_the_parsing_limit(install, monkeypatch, statement):
    monkeypatch.setattr(code_walk, "_MAX_OTHER_PARSED", 0)
    monkeypatch.setitem(FILES, "fp_vendor.py", "import fp_far\ndef optional():\n    import fp_unused\n")
    monkeypatch.setitem(FILES, "fp_far/__init__.py", statement)
    monkeypatch.setitem(FILES, "fp_far/other.py", "")
    monkeypatch.setitem(FILES, "fp_far/end.py", "A = 41")
    assert code_of(install("30", "99")).id == code_of(install()).id != code_of(install("41", "99")).id


USES = {
    "n + math.floor(n) + math.sqrt(n) + self.log + 2**31": None,
    "math.exp(n)": "arithmetic",
    "m.log10(n)": "arithmetic",
    "exp(n)": "arithmetic",
    "n**0.5": "arithmetic",
    "pow(n, 0.5)": "arithmetic",
    "cmath.sqrt(n)": "arithmetic",
    "self.random.gauss(n)": "arithmetic",
    "zoneinfo.ZoneInfo(n)": "zones",
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("has_file", [True, False])
@pytest.mark.parametrize("use", USES)
def test_platform_math_and_time_zone_data_affect_only_fingerprints_of_code_that_uses_them(
    install, monkeypatch, use, has_file
):
    text = "import math, math as m\n"
    text += {"exp": "from math import exp\n", "cma": "import cmath\n", "zon": "import zoneinfo\n"}.get(use[:3], "")
    text += f"class Shop:\n    def apply_transition(self, n):\n        return {use}\n"
    monkeypatch.setitem(FILES, "fp_shop/machine.py", text)
    probes = surroundings._PROBES

    def id_with_other(name):
        others = {key: str if each.__name__ == name else each for key, each in probes.items()}
        monkeypatch.setattr(surroundings, "_PROBES", others)
        return code_of(install() if has_file else typed(text)).id

    changing = [name for name in ("arithmetic", "zones") if id_with_other(name) != id_with_other(None)]
    assert changing == ([USES[use]] if USES[use] else [])


@pytest.mark.slow
@pytest.mark.process
def test_optimization_flags_change_the_fingerprint_only_if_asserts_or_docstrings_are_used(tmp_path):
    bodies = "pass", "assert n", "return __debug__", "return self.__doc__"
    for at, body in enumerate(bodies):
        (tmp_path / f"m{at}.py").write_text(f"class Shop:\n 'Doc.'\n def apply_transition(self, n):\n  {body}\n")
    program = """from raftplug.machine.fingerprint import code_of
for at in range(4): print(code_of(__import__(f"m{at}").Shop()).id.hex())"""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    found = [
        subprocess.check_output([sys.executable, flag, "-c", program], env=environment).split()
        for flag in ("-B", "-BO", "-BOO")
    ]
    assert [[each == ids[0] for each in ids[1:]] for ids in zip(*found, strict=True)] == [
        *([True, True], [False, False], [False, False], [True, False])
    ]


def test_fingerprint_does_not_depend_on_earlier_imports_or_runtime_values(install):
    shop = install()
    before = set(sys.modules)
    first = code_of(shop)
    assert set(sys.modules) == before
    shop = install()
    shop.apply_transition(1)
    shop.total = type(shop).calls = sys.modules["fp_shop.machine"].PID = 5
    assert code_of(shop) == first


@pytest.mark.slow
@pytest.mark.process
def test_fingerprint_is_the_same_in_other_processes_with_different_hash_seeds(install):
    expected = f"{code_of(install()).id} {code_of(typed(TYPED)).id}\n"
    program = f"""{TYPED}
from raftplug.machine.fingerprint import code_of
from fp_shop import machine
print(code_of(machine.Shop()).id, code_of(Shop()).id)"""
    for seed in "12":
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": seed}
        assert subprocess.check_output([sys.executable, "-c", program], env=environment, text=True) == expected


def test_replacing_a_source_file_after_the_first_fingerprint_does_not_change_it(install, tmp_path):
    base = type(install())
    first = code_of(type("Sub", (base,), {"__module__": base.__module__})())
    (tmp_path / "0/fp_rules.py").write_text("LIMIT = 99")
    assert code_of(type("Sub", (base,), {"__module__": base.__module__})()) == first


def test_loaded_code_never_gets_the_fingerprint_of_a_file_that_replaced_it(install, tmp_path):
    old = install()
    (tmp_path / "0/fp_shop/machine.py").write_text(FILES["fp_shop/machine.py"].replace("12", "99"))
    assert code_of(old).id != code_of(install("12", "99")).id


def test_different_python_version_changes_the_fingerprint(install, monkeypatch):
    first = code_of(install())
    monkeypatch.setattr(fingerprint, "_PYTHON", "Python 4.0")
    assert code_of(install()).id != first.id


def test_exceeding_the_file_limit_logs_a_warning_and_fingerprints_the_nearest_files(install, monkeypatch, caplog):
    monkeypatch.setattr(code_walk, "_MAX_FILES", 2)
    assert code_of(install("15", "99")).id == code_of(install()).id != code_of(install("13", "99")).id
    assert "incomplete" in caplog.text
    caplog.clear()


@pytest.mark.slow_cases
@pytest.mark.parametrize("names", [{}, {"__name__": "gone"}, {"__name__": __name__}])
@pytest.mark.parametrize("number", range(10, 16))
def test_class_without_a_source_file_is_fingerprinted_by_its_bytecode_and_constants(number, names):
    used = typed(TYPED.replace(":\n", ":  # why\n\n"), **names)
    used.apply_transition(1)
    assert code_of(used) == code_of(typed(TYPED, **names)) != code_of(typed(TYPED.replace(str(number), "99"), **names))


@pytest.mark.slow
@pytest.mark.parametrize("base", [object, raftplug.Replicated, raftplug.StateMachine])
def test_different_closure_value_changes_the_fingerprint(base):
    def make(step):
        class Shop(base):
            types = raftplug.Types()

            @raftplug.replicated
            def add(self):
                return step

        return Shop()

    assert code_of(make(1)) == code_of(driven(make(1))) != code_of(make(2))


@pytest.mark.slow
def test_function_assigned_to_an_instance_attribute_is_part_of_the_fingerprint():
    first, second = (types.SimpleNamespace(apply_transition=each) for each in (lambda n: n, lambda n: -n))
    assert code_of(first).id != code_of(second).id


@pytest.mark.slow
def test_code_label_names_the_distribution_or_class_and_is_bounded_and_printable(install):
    code = code_of(install())
    assert len(code.id) == 8 and code.label == f"the-shop 1.0.32 ({code.id[:4].hex()}), {PYTHON}"
    assert code_of(typed(TYPED, __name__="gone")).label.startswith("gone.Shop (")
    label = code_of(type("é" * 200, (), {"code_version": "\ud800\n" + "é" * 200})()).label
    assert len(label.encode()) <= 120 and label.endswith(PYTHON) and label.isprintable()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["kv.Machine", "primitives.Primitives", "queue.machine.queue.WorkQueue", "sqlite.machine.machine.Machine"],
)
def test_a_plugin_machine_has_a_constant_fingerprint_unless_a_subclass_overrides_methods(name):
    module, _, name = name.rpartition(".")
    kind = getattr(pytest.importorskip(f"raftplug_{module}"), name)
    code = code_of(object.__new__(kind))
    assert code.id == STABLE and re.match(r"raftplug-\w+ \d", code.label)
    for members, is_stable in [
        ({"__doc__": "The same."}, True),
        ({"apply_at": lambda *_: 1}, False),
        ({"__init__": lambda _: None}, False),
        ({"apply_at": lambda *_: 1, "stable_transitions": True}, True),
    ]:
        assert (code_of(object.__new__(type("Sub", (kind,), members))).id == STABLE) == is_stable


def test_code_version_changes_the_fingerprint_and_appears_in_the_label(install):
    shop = install()
    plain = code_of(shop)
    type(shop).code_version = "rates 1"
    first = code_of(shop)
    shop.code_version = "rates 2"
    assert len({plain.id, first.id, code_of(shop).id}) == 3 and "[rates 2]" in code_of(shop).label


@pytest.mark.slow_cases
@pytest.mark.parametrize("value", [1, ["a"], lambda self: "a", property(lambda self: 1 / 0)])
def test_fingerprint_ignores_stable_transitions_and_code_version_attributes_of_the_wrong_type(value):
    code = code_of(type("Old", (raftplug.StateMachine,), {"stable_transitions": value, "code_version": value})())
    assert code.id != STABLE and "[" not in code.label


def test_field_defaults_of_a_pydantic_model_without_a_file_change_the_fingerprint():
    text = TYPED + "import pydantic\nclass LIMIT(pydantic.BaseModel):\n    most: int = "
    assert code_of(typed(text + "1")) == code_of(typed(text + "1")) != code_of(typed(text + "2"))
