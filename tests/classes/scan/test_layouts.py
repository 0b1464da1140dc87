"""A class has the same types and the same fingerprint, however its packages are laid out."""

import importlib
import json
import py_compile
import shutil
import sys

import pytest

from raftplug._compat.class_rules import rules_of_log
from raftplug._machine.fingerprint import code_of
from raftplug.classes.definition import definition_of
from raftplug.errors import InvalidTransition

FILES = {
    "lay_shop.py": """
import raftplug, lay_rules
class Shop(raftplug.Replicated):
    def __init__(self):
        self.lines = []
    @raftplug.replicated
    def order(self, count):
        self.lines.append(lay_rules.line(count))
""",
    "lay_rules.py": "from lay_house.units import lines\ndef line(count): return lines.make(count)\n",
    "lay_house/units/__init__.py": "",
    "lay_house/units/lines.py": """
import dataclasses
@dataclasses.dataclass
class Line:
    count: int
class TooMany(Exception):
    pass
def make(count):
    if count > 10:
        raise TooMany(count)
    return Line(count)
""",
}
SHOP, HOUSE = list(FILES)[:2], list(FILES)[2:]


def metadata(root, name, files, more="", origin=None):
    (info := root / f"{name}-1.dist-info").mkdir()
    (info / "METADATA").write_text(f"Name: {name}\nVersion: 1\n{more}")
    (info / "RECORD").write_text("".join(f"{each},,\n" for each in files))
    if origin:
        (info / "direct_url.json").write_text(json.dumps({origin: {}}))


def checkout(root):
    pass


def one_wheel(root):
    metadata(root, "shop", FILES, "License: MIT")


def two_wheels(root):
    metadata(root, "shop", SHOP)
    metadata(root, "house", HOUSE, "License-Expression: LicenseRef-Proprietary")


def from_a_repository(root):
    metadata(root, "house", HOUSE, "License: MIT", "vcs_info")


def editable_beside_a_library(root):
    metadata(root, "shop", ["__editable__.shop.pth"], "License: MIT", "dir_info")
    metadata(root, "other", ["other.py"], "License: MIT")


def zipped(root):
    one_wheel(root)
    return shutil.make_archive(root, "zip", root)


def linked(root):
    (link := root.with_name("linked-packages")).symlink_to(root)
    return link


def without_source(root):
    for name in FILES:
        py_compile.compile(root / name, root / f"{name}c")
        (root / name).unlink()


@pytest.fixture
def load(tmp_path, monkeypatch):
    path = list(sys.path)

    def unload():
        for name in [each for each in sys.modules if each.startswith("lay_")]:
            del sys.modules[name]

    def load(layout, old="", new=""):
        root = tmp_path / layout.__name__ / ("src" if layout is checkout else "site-packages")
        for name, text in FILES.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text.replace(old, new))
        monkeypatch.setattr(sys, "path", [str(layout(root) or root), *path])
        unload()
        return importlib.import_module("lay_shop").Shop

    yield load
    unload()


@pytest.mark.parametrize(
    "layout", [one_wheel, two_wheels, from_a_repository, editable_beside_a_library, zipped, linked, without_source]
)
def test_every_layout_has_the_types_and_the_code_of_the_checkout(load, layout):
    expected = load(checkout)
    interface, code = definition_of(expected).interface, code_of(expected())
    shop = load(layout)()
    shop.order(1)
    assert shop.lines[0].count == 1 and definition_of(type(shop)).interface == interface
    assert {"Line", "TooMany"} <= definition_of(type(shop)).types.classes().keys()
    assert code_of(shop).id == code.id or layout is without_source


def test_the_code_of_a_published_library_declares_nothing(load):
    def published(root):
        metadata(root, "house", ["lay_rules.py", *HOUSE], "Classifier: License :: OSI Approved :: MIT License")

    with pytest.raises(InvalidTransition, match="declare it"):
        load(published)().order(1)


@pytest.mark.parametrize(("layout", "was_declared"), [(checkout, True), (one_wheel, False)])
def test_entries_of_earlier_releases_keep_their_types(load, layout, was_declared):
    types = definition_of(load(layout)).types
    for each in (types, types.hiding({})):
        found = [set(rules_of_log(at > 2, at).accepted(each).classes()) >= {"Line", "TooMany"} for at in (2, 3, 4)]
        assert found == [was_declared, was_declared, True]


def test_a_hazard_that_kept_no_installed_class_from_running_is_a_warning(load, caplog):
    load(one_wheel, "    return Line(count)", "    import time\n    return Line(time.time())")
    assert "lines.py" in caplog.text and "time.time" in caplog.text
