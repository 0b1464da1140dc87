"""Static checks of the source files that are compiled into the Cython extensions, and of the manifest and stub."""

import ast
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from raftplug.core import manifest

PACKAGE = Path(__file__).parents[2] / "src" / "raftplug"
SOURCES = manifest.sources(PACKAGE)
CLASS_SOURCES = manifest.sources(PACKAGE, "_classes")


def parse(name):
    return ast.parse((PACKAGE / name).read_text())


def public(names):
    return {name for name in names if not name.startswith("_")}


def test_generated_files_are_up_to_date_with_the_manifest():
    found = {path: (PACKAGE / path).read_text() for path in manifest.generated()}
    assert found == manifest.generated(), "run: python src/raftplug/core/manifest.py"


def test_manifest_exports_and_counterparts_refer_only_to_included_files():
    assert manifest.COUNTERPARTS.keys() <= manifest.EXPORTS.keys() <= set(SOURCES)


@pytest.mark.parametrize("extension", manifest.EXTENSIONS)
def test_each_file_is_included_once_and_only_by_the_pyx(extension):
    """The source hash would miss a nested include."""
    _, *included = manifest.sources(PACKAGE, extension)
    assert included and len(included) == len(set(included))
    assert not [file for file in included if re.search(r'^ *include "', (PACKAGE / file).read_text(), re.MULTILINE)]


def test_both_cores_export_each_manifest_name_and_the_compiled_one_adds_no_public_member(both_cores):
    python, compiled = both_cores
    for name, module in manifest.PYTHON_MODULES.items():
        source, built = getattr(python, name), getattr(compiled, name)
        assert (source.__module__, built.__module__) == (module, "raftplug._core")
        if isinstance(source, type):
            assert public(dir(built)) <= {*dir(source), *source.__annotations__}, name


def test_pyi_stub_declares_exactly_the_compiled_only_names_and_their_members(both_cores):
    python, compiled = both_cores
    declared = [node for node in parse("_core.pyi").body if isinstance(node, ast.FunctionDef | ast.ClassDef)]
    assert {node.name for node in declared} == set(manifest.COMPILED_ONLY)
    for node in declared:
        assert getattr(python, node.name) is None
        if isinstance(node, ast.ClassDef):
            members = [each.name if isinstance(each, ast.FunctionDef) else each.target.id for each in node.body]
            assert public(members) == public(dir(getattr(compiled, node.name))), node.name


@pytest.mark.slow_cases
@pytest.mark.parametrize("file", [*SOURCES, *CLASS_SOURCES])
def test_compiled_code_imports_nothing_of_raftplug_inside_a_function(file):
    text = (PACKAGE / file).read_text()
    if file.endswith(".py"):
        functions = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef)]
        inside = [each for node in functions for each in ast.walk(node) if type(each) in (ast.Import, ast.ImportFrom)]
        assert not [line for line in map(ast.unparse, inside) if "raftplug" in line]
    else:
        assert not re.findall(r"^ +(?:from \S+ )?import .*", text, re.MULTILINE)


@pytest.mark.slow
@pytest.mark.parametrize("extension", manifest.EXTENSIONS)
def test_no_global_name_has_different_definitions_in_two_included_files(extension):
    """Included files share one namespace, in which the last definition would silently win."""
    bodies = {name: parse(name).body for name in manifest.sources(PACKAGE, extension) if name.endswith(".py")}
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
def test_event_loop_turn_and_group_commit_assign_only_attributes_of_self(file):
    stored = [node for node in ast.walk(parse(file)) if isinstance(node, ast.Attribute) and type(node.ctx) is ast.Store]
    assert {ast.unparse(node.value) for node in stored} == {"self"}


def test_importing_the_classes_extension_does_not_load_the_modules_that_it_replaces():
    """Other modules would import the interpreted classes from such a module before they are replaced."""
    pytest.importorskip("raftplug._classes")
    program = "import sys, raftplug._classes; print(*sys.modules)"
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    loaded = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True
    )
    own = {"raftplug." + file.removesuffix(".py").replace("/", ".") for file in CLASS_SOURCES}
    assert "raftplug.classes.calls" in loaded.stdout.split() and own.isdisjoint(loaded.stdout.split())


def own(node, kind):
    """The names of the attributes of `self` that are loaded or stored within a node."""
    found = (each for each in ast.walk(node) if isinstance(each, ast.Attribute) and type(each.ctx) is kind)
    return {each.attr for each in found if ast.unparse(each.value) == "self"}


@pytest.mark.slow_cases
@pytest.mark.parametrize("file", [each for each in (*SOURCES, *CLASS_SOURCES) if each.endswith(".py")])
def test_no_compiled_expression_reads_an_attribute_that_a_later_operand_assigns(file):
    """Compiled code reads `self.total` in `self.total - self.settle()` after the call, and Python before it."""
    for kind in (node for node in parse(file).body if isinstance(node, ast.ClassDef)):
        methods = {node.name: node for node in kind.body if isinstance(node, ast.FunctionDef)}
        assigned = {name: own(node, ast.Store) for name, node in methods.items()}
        used = {name: own(node, ast.Load) & methods.keys() for name, node in methods.items()}
        for _ in methods:
            assigned = {name: found.union(*map(assigned.get, used[name])) for name, found in assigned.items()}
        for node in ast.walk(kind):
            match node:
                case ast.BinOp(first, _, later) | ast.AugAssign(first, _, later) | ast.Compare(first, _, [later, *_]):
                    changed = set().union(*(assigned.get(name, ()) for name in own(later, ast.Load)))
                    assert not changed & (own(first, ast.Load) | own(first, ast.Store)), ast.unparse(node)
