"""The files that `_core.pyx` compiles together, and its stub."""

import ast
import re
from collections import defaultdict
from importlib import import_module
from pathlib import Path

import pytest

from raftplug.core._source import SOURCES

PACKAGE = Path(__file__).parents[2] / "src" / "raftplug"


def parse(name):
    return ast.parse((PACKAGE / name).read_text())


def public(names):
    return {name for name in names if not name.startswith("_")}


def test_the_source_hash_lists_the_included_files():
    included = re.findall(r'^include "(.*)"', (PACKAGE / "_core.pyx").read_text(), re.MULTILINE)
    assert sorted(SOURCES) == sorted(["_core.pyx", *included])


def test_the_stub_declares_every_public_class_with_its_members(both_cores):
    module = import_module("raftplug._core")
    compiled = {
        name: value
        for name in public(vars(module))
        if callable(value := getattr(module, name)) and getattr(value, "__module__", "") == module.__name__
    }
    declared = set()
    for node in parse("_core.pyi").body:
        if isinstance(node, ast.ImportFrom) and node.names[0].asname:
            name = node.names[0].name
            declared.add(name)
            source = getattr(import_module(node.module), name)
            if isinstance(source, type):
                assert public(dir(compiled[name])) <= {*dir(source), *source.__annotations__}, name
        elif isinstance(node, ast.FunctionDef):
            declared.add(node.name)
        elif isinstance(node, ast.ClassDef):
            declared.add(node.name)
            members = [each.name if isinstance(each, ast.FunctionDef) else each.target.id for each in node.body]
            assert public(members) == public(dir(compiled[node.name])), node.name
    assert declared == compiled.keys()


def test_a_name_means_the_same_in_all_included_files():
    """They share one namespace, in which the last definition would win without a warning."""
    late = (PACKAGE / "_core.pyx").read_text().split("def import_interpreted():")[1]
    bodies = {name: parse(name).body for name in SOURCES if name.endswith(".py")}
    bodies["_core.pyx"] = ast.parse(f"def late():{late}").body[0].body
    meanings = defaultdict(set)
    for file, body in bodies.items():
        for node in body:
            if isinstance(node, ast.Import | ast.ImportFrom):
                for each in node.names:
                    meanings[each.asname or each.name].add((getattr(node, "module", ""), each.name))
            elif isinstance(node, ast.FunctionDef | ast.ClassDef):
                meanings[node.name].add(file)
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                for each in ast.walk(node.targets[0] if isinstance(node, ast.Assign) else node.target):
                    if isinstance(each, ast.Name):
                        meanings[each.id].add(ast.unparse(node.value))
    assert not {name: found for name, found in meanings.items() if len(found) > 1}


@pytest.mark.parametrize("file", ["node/turn.py", "node/group_commit.py"])
def test_the_turn_assigns_no_field_of_another_class(file):
    stored = [node for node in ast.walk(parse(file)) if isinstance(node, ast.Attribute) and type(node.ctx) is ast.Store]
    assert {ast.unparse(node.value) for node in stored} == {"self"}
