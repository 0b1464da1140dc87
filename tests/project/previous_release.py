"""Run the previous release's tests of the public API against the installed code.  Arguments are passed to pytest.

The tests come from git history.  A test module is selected if it imports only those modules of raftplug and its plugins
that the release declared in docs/public.toml.  From the plugins' other test modules, a test is selected if neither it
nor its fixtures and helpers in that module use a private import.

A failure is a break of compatibility, unless EXCLUDED gives a reason.
"""

import ast
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

RELEASE = "1df5301"  # 0.4.0
# Prefixes of test ids, by reason.
EXCLUDED = {
    "checks the release's own source, manual or simulator": ["tests/project/", "tests/proof/"],
}
# Lines to append to the release's helpers, which may use private names.
ADAPTED = {"tests/support/faulty_world.py": "FakeClient._loop = None  # It is a property of Client now."}


def private_imports(tree: ast.AST, private: set[str]) -> Iterator[str]:
    """The names that are imported from private modules."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = getattr(node, "module", "")
            for each in node.names:
                if {module, f"{module}.{each.name}".lstrip(".")} & private:
                    yield each.asname or each.name.partition(".")[0]


def public_tests(root: Path, file: Path, private: set[str]) -> list[str]:
    """The ids to select from a test module."""
    path, tree = str(file.relative_to(root)), ast.parse(file.read_text())
    tainted = set(private_imports(tree, private))
    if not tainted:
        return [path]
    if not path.startswith("plugins/"):
        return []
    uses = {
        node.name: {getattr(each, "id", None) or getattr(each, "arg", None) for each in ast.walk(node)}
        for node in tree.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    }
    while more := {name for name, used in uses.items() if used & tainted} - tainted:
        tainted |= more
    return [f"{path}::{name}" for name in uses if name.startswith("test_") and name not in tainted]


def private_modules(root: Path) -> set[str]:
    pages = tomllib.loads((root / "docs" / "public.toml").read_text())["pages"]
    return {
        ".".join(file.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        for source in (root / "src", *root.glob("plugins/*/src"))
        for file in source.rglob("*.py")
    }.difference(*pages.values())


def run(root: Path, arguments: list[str]) -> int:
    archive = subprocess.check_output(["git", "archive", RELEASE], cwd=Path(__file__).resolve().parents[2])
    subprocess.run(["tar", "-x", "-C", root], input=archive, check=True)
    for name, line in ADAPTED.items():
        (root / name).write_text(f"{(root / name).read_text()}{line}\n")
    private = private_modules(root)
    excluded = tuple(prefix for prefixes in EXCLUDED.values() for prefix in prefixes)
    files = [*sorted(root.glob("plugins/*/tests/test_*.py")), *sorted(root.glob("tests/*/test_*.py"))]
    public = [name for file in files for name in public_tests(root, file, private)]
    selected = [name for name in public if not name.startswith(excluded)]
    options = ["-q", "--continue-on-collection-errors", *(f"--deselect={prefix}" for prefix in excluded)]
    return subprocess.call([sys.executable, "-m", "pytest", *options, *arguments, *selected], cwd=root)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        sys.exit(run(Path(directory), sys.argv[1:]))
