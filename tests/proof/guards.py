"""Has mutmut weaken each guard of one area, and prints what no test notices.

    python tests/proof/guards.py queue               # needs the extra `mutation`
    python tests/proof/guards.py queue --coverage    # instead, the branches that no test takes, in seconds
    python tests/proof/guards.py queue --survivors   # after adding tests: only the mutants that are not killed yet

Both run on the Python core, in a copy of the sources, with the quick in-process tests that `AREAS` names.  A mutant
fixes a condition to true or false, drops an operand of `and`, `or`, `min` or `max`, moves a bound by one, or omits
a call that checks, waits or cancels.  mutmut forks for each, runs the tests that reach its function, and stops at the
first failure.  It skips decorated functions, and reports "no tests" for a closure that is made at import time.

A survivor needs a test unless it is equivalent, which only a reader can tell: so survivors do not fail the run.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import resource
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import redirect_stdout
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import libcst as cst
from libcst import matchers

ROOT = Path(__file__).resolve().parents[2]
GUARD_CALL = re.compile(r"_?(cancel|check|fail|finish|require|verify)")  # How the names of such functions begin.
NAME_STARTS = ("ǁ", ".x_")  # What mutmut puts before the name of a method, and of a function.
MOST_BYTES = 2 << 30  # Of memory, and of a file: a mutant may lack the bound that a test probes.


class Area(NamedTuple):
    """Some modules, and the tests that should notice a fault in them.

    Attributes:
        modules: patterns of paths below any package's `src`.
        tests: patterns of test files.  One may end with `::` and the name of a test.
        skipped: patterns of the names of the functions that are left unmutated.
        left_out: parts of the names of tests that take too long to run for each survivor.
    """

    modules: list[str]
    tests: list[str]
    skipped: tuple[str, ...] = ()
    left_out: tuple[str, ...] = ()

    def selection(self) -> list[str]:
        """Return pytest's options for the quick tests on the Python core."""
        names = " or ".join(["cython", *self.left_out])
        return ["-p", "no:cacheprovider", "-m", "not (sim or server or process)", "-k", f"not ({names})"]


SQLITE = ("engine", "functions", "loaded", "machine", "operations", "permissions", "turns", "writer")
FURTHER_SEEDS = [f"like_a_dict[{seed}]" for seed in range(3, 8)]
AREAS = {
    "queue": Area(
        [f"raftplug_queue/machine/{name}.py" for name in ("holders", "queue", "requests", "routes", "store", "views")],
        ["plugins/raftplug-queue/tests/test_queue_machine*.py"],
    ),
    "sqlite": Area(
        [f"raftplug_sqlite/{name}.py" for name in SQLITE],
        ["plugins/raftplug-sqlite/tests/test_sql_machine*.py"],
    ),
    "members": Area(
        [
            f"raftplug/{name}.py"
            for name in (
                "client/admin",
                "node/start/joining",
                "replica/members/membership",
                "replica/members/replacement",
            )
        ],
        [
            "tests/node/start/test_joining.py",
            "tests/node/start/test_newcomer.py",
            "tests/replica/members/test_member*.py",
            "tests/client/test_member*.py",
        ],
        ("upgrade_protocol", "transfer_leadership", "snapshot", "backup", "_node", "_snapshot_at"),
    ),
    "classes": Area(["raftplug/classes/*.py", "raftplug/classes/*/*.py"], ["tests/classes/**/test_*.py"]),
    "typed": Area(["raftplug/typed/*.py"], ["tests/typed/test_*.py"]),
    # The record of outcomes, and the agreement on them.
    "outcomes": Area(
        ["raftplug/storage/outcome*.py", "raftplug/replica/agreement/*.py", "raftplug/_compat/vote.py"],
        [
            "tests/storage/test_outcome*.py",
            "tests/replica/agreement/test_*.py",
            "tests/compat/test_vote.py",
            *(f"tests/replica/**/test_{name}.py" for name in ("checkpoints", "replay", "skips")),
        ],
    ),
    "founding": Area(
        [f"raftplug/node/{name}.py" for name in ("registry/deciding", "start/founding", "registry/group_list")],
        [
            "tests/identity/test_rivals.py",
            *(
                f"tests/node/*/test_{name}.py"
                for name in ("bootstrap", "deciding", "description", "new_groups", "start", "group_list")
            ),
        ],
    ),
    "results": Area(["raftplug_queue/celery/backend.py"], ["plugins/raftplug-queue/tests/test_celery_results*.py"]),
    # The keyed store's checkpoints, and its checks of rows.
    "rows": Area(
        [f"raftplug/classes/{name}.py" for name in ("store", "row_file", "row_checks")],
        [
            *(f"tests/classes/keyed/test_{name}.py" for name in ("store", "damage", "full_disk", "row_guards")),
            "tests/replica/snapshots/test_row_writer.py::test_a_full_disk_at_any_statement_leaves_the_last_commit",
        ],
        # These decide only how much time or space is used.
        ("prefetch", "needs_batch", "_first_older", "_in_runs", "_make_room", "_shrink"),
        ("a_filter_has", "a_queue_does_not_pass", "locked_out", "beside_commits", *FURTHER_SEEDS),
    ),
    "erasure": Area(
        ["raftplug/replica/snapshots/erasure.py", "raftplug/classes/scrub.py"],
        ["tests/replica/snapshots/test_erasure_steps.py", "tests/classes/keyed/test_scrub*.py"],
    ),
    # The client's side of an erasure, with its search for texts.
    "remnants": Area(
        ["raftplug/client/erasure.py", "raftplug/classes/remnants.py"],
        ["tests/client/test_erasure_search.py", "tests/classes/test_remnants.py"],
    ),
    "rivals": Area(
        ["raftplug/identity/rivalry.py", "raftplug/identity/lineage.py"],
        ["tests/identity/test_rivalry.py", "tests/identity/test_lineage.py"],
        left_out=("never_favors_both", "repeated_refusal", "the_manual"),
    ),
    # The repair of damage, and the retraction of seals.
    "damage": Area(
        [f"raftplug/replica/{name}.py" for name in ("agreement/retraction", "damage", "file_check")],
        [
            "tests/replica/test_damage.py::test_only_a_majority_with_equal_code_overrules_only_retracted_outcomes",
            "tests/replica/test_damage_rules.py",
        ],
    ),
    # The checks of a running node's files, and the repair of its journal.
    "scrub": Area(
        ["raftplug/storage/scrub.py", "raftplug/node/scrubber.py", "raftplug/node/journal_repair.py"],
        [
            "tests/storage/test_scrub_*.py",
            "tests/node/test_scrubber_steps.py",
            "tests/node/test_journal_repair_steps.py",
        ],
    ),
    # The checksums of the SQL plugin's pages.
    "pages": Area(
        ["raftplug_sqlite/checksums.py"],
        [f"plugins/raftplug-sqlite/tests/test_sql_{name}.py" for name in ("damage", "checksums")],
        left_out=("before_any_answer", "spill", "bad_loaded_file", "no_new_checksum", "copy_for_a_snapshot"),
    ),
    "encryption": Area(["raftplug/wire/encryption.py"], ["tests/wire/test_encryption*.py"], left_out=("threads",)),
    # Trimmed sessions, and `was_executed`: both tell a caller whether its call has run.
    "executed": Area(
        ["raftplug/core/trimmed.py", "raftplug/replica/leader/trims.py", "raftplug/outcomes.py"],
        ["tests/core/test_trimmed*.py", "tests/client/test_was_executed*.py"],
        left_out=("restarts_and_skips", "names_stay"),
    ),
}


def fixed(node: cst.If | cst.IfExp | cst.CompIf) -> Iterator[cst.CSTNode]:
    """A condition that never holds, and one that always does."""
    yield node.with_changes(test=cst.Name("False", [cst.LeftParen()], [cst.RightParen()]))
    if not matchers.matches(
        node, matchers.If(body=matchers.IndentedBlock([matchers.SimpleStatementLine([matchers.Raise()])]))
    ):
        yield node.with_changes(test=cst.Name("True", [cst.LeftParen()], [cst.RightParen()]))


def halved(node: cst.BooleanOperation) -> Iterator[cst.CSTNode]:
    """Each operand without the other."""
    for kept in (node.left, node.right):
        yield kept.with_changes(lpar=[cst.LeftParen()], rpar=[cst.RightParen()])


def unbounded(node: cst.Call) -> Iterator[cst.CSTNode]:
    """Each argument of `min(a, b)` or `max(a, b)` without the other."""
    plain = matchers.Arg(keyword=None, star="")
    if matchers.matches(node, matchers.Call(matchers.Name("min") | matchers.Name("max"), [plain, plain])):
        for kept in node.args:
            yield kept.value.with_changes(lpar=[cst.LeftParen()], rpar=[cst.RightParen()])


def shifted(node: cst.ComparisonTarget) -> Iterator[cst.CSTNode]:
    """`<` for `<=`, and so on."""
    for pair in ({cst.LessThan, cst.LessThanEqual}, {cst.GreaterThan, cst.GreaterThanEqual}):
        if type(node.operator) in pair:
            (other,) = pair - {type(node.operator)}
            yield node.with_changes(operator=other())


def omitted(node: cst.Expr) -> Iterator[cst.CSTNode]:
    """Nothing, in place of a statement that calls a guard."""
    name = matchers.Name(matchers.MatchIfTrue(GUARD_CALL.match))
    if matchers.matches(node.value, matchers.Call(name | matchers.Attribute(attr=name))):
        yield node.with_changes(value=cst.Name("None"))


# In place of mutmut's own, which mostly change strings and arguments, and never drop a condition.
OPERATORS = [
    *((kind, "operator", fixed) for kind in (cst.If, cst.IfExp, cst.CompIf)),
    (cst.BooleanOperation, "operator", halved),
    (cst.Call, "operator", unbounded),
    (cst.ComparisonTarget, "operator", shifted),
    (cst.Expr, "operator", omitted),
]


def stage(area: Area, work: Path) -> list[str]:
    """Copy all packages into one `src`, as mutmut needs them, and the tests beside it.  Returns the area's tests."""
    ignored = shutil.ignore_patterns("__pycache__", "*.egg-info", "*.so", "*.c")
    for source in (ROOT / "src", *ROOT.glob("plugins/*/src")):
        shutil.copytree(source, work / "src", ignore=ignored, dirs_exist_ok=True)
    for source in (ROOT / "tests", *ROOT.glob("plugins/*/tests")):
        shutil.copytree(source, work / source.relative_to(ROOT), ignore=ignored, dirs_exist_ok=True)
    tests = []
    for pattern in area.tests:
        files, separator, name = pattern.partition("::")
        tests += [f"{path.relative_to(ROOT)}{separator}{name}" for path in sorted(ROOT.glob(files))]
    settings = {
        "source_paths": ["src"],
        "only_mutate": [f"src/{module}" for module in area.modules],
        "also_copy": ["plugins"],
        "pytest_add_cli_args": area.selection(),
        "pytest_add_cli_args_test_selection": tests,
        "timeout_multiplier": 3,
        "timeout_constant": 5,
        "track_dependencies": False,
        "use_git_change_detection": False,
    }
    table = "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
    (work / "pyproject.toml").write_text(f"{(ROOT / 'pyproject.toml').read_text()}\n[tool.mutmut]\n{table}")
    return tests


def cover(area: Area, tests: list[str]) -> None:
    """Print the lines and branches that the tests miss."""
    include = "--include=" + ",".join(f"src/{module}" for module in area.modules)
    for words in (["run", "--branch", include, "-m", "pytest", "-q", *area.selection(), *tests], ["report", "-m"]):
        subprocess.run([sys.executable, "-m", "coverage", *words], env={**os.environ, "PYTHONPATH": "src"}, check=True)


def outcomes(area: Area) -> dict[str, tuple[str, str]]:
    """Of each mutant that mutmut has generated, its module and its status."""
    from mutmut.stats import status_by_exit_code

    return {
        name: (module, status_by_exit_code[code])
        for module in area.modules
        for name, code in json.loads(Path(f"mutants/src/{module}.meta").read_text())["exit_code_by_key"].items()
        if not any(fnmatch(name, f"*{start}{function}__mutmut_*") for function in area.skipped for start in NAME_STARTS)
    }


def mutate(area: Area, jobs: int) -> None:
    """Run the mutants that are not killed yet, and print those that remain."""
    from mutmut import __main__ as mutmut
    from mutmut.mutation.mutators import mutation_operators

    mutation_operators[:] = OPERATORS
    os.environ["PYTHONPATH"] = os.path.abspath("mutants/src")
    for limit in (resource.RLIMIT_DATA, resource.RLIMIT_FSIZE):
        resource.setrlimit(limit, (MOST_BYTES, MOST_BYTES))
    with mutmut.CatchOutput():
        mutmut.copy_src_dir()
        mutmut.create_mutants(jobs)
    record = Path("killed.json")  # mutmut forgets its own results when a test file is added.
    killed = json.loads(record.read_text()) if record.exists() else {}
    if names := [name for name in outcomes(area) if name not in killed]:
        with redirect_stdout(sys.stderr):
            mutmut.cli(["run", "--max-children", str(jobs), *names], standalone_mode=False)
    found = outcomes(area) | killed
    record.write_text(json.dumps({name: outcome for name, outcome in found.items() if outcome[1] == "killed"}))
    for name, (module, status) in found.items():
        if status != "killed":
            lines = mutmut.get_diff_for_mutant(name, path=Path("src", module)).splitlines()[2:]
            print(
                f"{status}: {name}",
                *(f"  {line[0]} {line[1:].strip()}" for line in lines if line[:1] in ("+", "-")),
                sep="\n",
            )
    print(f"{len(found)} mutants:", dict(Counter(status for _, status in found.values())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("area", choices=AREAS)
    parser.add_argument("--coverage", action="store_true", help="measure the branches, and run no mutant")
    parser.add_argument("--survivors", action="store_true", help="skip what was killed; needs unchanged sources")
    parser.add_argument("--jobs", type=int, default=1, help="how many mutants run at a time")
    parser.add_argument("--work", type=Path, default=ROOT / "build", help="its subdirectory guards-AREA is overwritten")
    arguments = parser.parse_args()
    area, work = AREAS[arguments.area], arguments.work / f"guards-{arguments.area}"
    if not (arguments.survivors or arguments.coverage):
        shutil.rmtree(work, ignore_errors=True)
    tests = stage(area, work)
    os.chdir(work)
    modules = [str(path.relative_to("src")) for pattern in area.modules for path in sorted(Path("src").glob(pattern))]
    area = area._replace(modules=modules)
    os.environ["RAFTPLUG_CORE"] = "python"
    if arguments.coverage:
        cover(area, tests)
    else:
        mutate(area, arguments.jobs)


if __name__ == "__main__":
    main()
