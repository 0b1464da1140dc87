"""Invalid ("odd") calls of a core never crash the process, and both cores handle them alike.  See odd_calls.py."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import fuzz
import odd_calls
import raftplug

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LIMIT_S = 100
LOOKED_AT = ("Raises", "RaisingInt", "Meddler", "MeddlingInt", "MeddlingStr", "self")
"""Arguments that react to being inspected.  The cores differ in how often, and in which order, they inspect them."""
EXACT = ("Log", "Message", "Progress")
"""Classes whose arguments both cores check explicitly.  Elsewhere, only the compiled core's C types check them."""
SET_LATER = ("Message", "Progress")
"""Classes with settable attributes, which the Python core checks only when it uses them."""
TRUTHS = ("set flag", "set paused", "set sleeping", "set closed")


def in_a_process(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python with these arguments, in a subprocess that imports the same raftplug."""
    paths = [str(Path(raftplug.__file__).parents[1]), os.environ.get("PYTHONPATH", "")]
    return subprocess.run(
        [sys.executable, *arguments],
        # The debug allocator overwrites freed memory, so that a use after free crashes instead of going unnoticed.
        env={**os.environ, "PYTHONMALLOC": "debug", "PYTHONPATH": os.pathsep.join(filter(None, paths))},
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )


@cache
def outcomes(core: str, name: str, watch: Path) -> dict[str, tuple[str, str]]:
    """Run the odd calls of one class in a subprocess, and return their outcomes.  Fail the test if it crashes."""
    done = in_a_process(odd_calls.__file__, core, name, str(watch))
    if done.returncode:
        ended = signal.Signals(-done.returncode).name if done.returncode < 0 else f"exit code {done.returncode}"
        call = watch.read_bytes().rstrip(b"\0").decode() if watch.exists() else "no call yet"
        pytest.fail(f"{core} core, {name}: {ended} at: {call}\n{done.stderr[-2000:]}")
    return {what: (did, after) for what, (did, after) in json.loads(done.stdout).items()}


@pytest.fixture(scope="session")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("odd_calls") / "call"


@pytest.mark.every_commit
def test_invalid_arguments_never_crash_the_compiled_core(both_cores: tuple[Any, Any]) -> None:
    done = in_a_process(odd_calls.__file__, "cython", "--all")
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    assert [line.partition(":")[0] for line in done.stdout.splitlines()] == list(odd_calls.SUBJECTS)


@pytest.mark.parametrize("name", odd_calls.SUBJECTS)
def test_core_call_with_invalid_arguments_returns_or_raises_an_ordinary_exception(
    core: Any, name: str, watched: Path
) -> None:
    found = outcomes(core.name, name, watched)
    assert len(found) > 500
    for what, (did, after) in found.items():
        assert "SystemError" not in did + after, what
        if what.endswith("as meant") and not what.startswith("new"):
            assert "TypeError" not in did + after, what


@pytest.mark.parametrize("name", odd_calls.SUBJECTS)
def test_both_cores_handle_invalid_arguments_equivalently(
    both_cores: tuple[Any, Any], name: str, watched: Path
) -> None:
    """Both cores give the same result or error, and leave the object in the same state."""
    python, compiled = (outcomes(core.name, name, watched) for core in both_cores)
    assert python.keys() == compiled.keys()
    different = {
        what: (python[what], compiled[what])
        for what in python
        if not what.startswith("new") and not alike(name, what, python, compiled)
    }
    assert not different


def alike(name: str, what: str, python: dict[str, tuple[str, str]], compiled: dict[str, tuple[str, str]]) -> bool:
    """Return whether both cores behaved the same, apart from unavoidable differences."""
    if what.endswith(LOOKED_AT) or what.startswith("module: now_us"):
        return True
    (did, after), (compiled_did, compiled_after) = python[what], compiled[what]
    if kind(did) == kind(compiled_did) and kind(after) == kind(compiled_after):
        return True
    way, _, call = what.partition(": ")
    if way == "again":
        way = next(iter(odd_calls.SUBJECTS[name]))
    untouched = compiled.get(f"{way}: nothing", ("", compiled_after))[1]
    refused = compiled_did in ("TypeError!", "AttributeError!", "OverflowError!", "ValueError!", "InvariantViolated!")
    refused |= call.startswith("delete ") and compiled_did == "NotImplementedError!"  # Cython's, for a C attribute.
    if call.startswith(("set ", "delete ")):
        # A rejected assignment must change nothing.  The Python core's slots accept any value.
        if compiled_did == did == "None":
            return call.endswith(" to True") or call.startswith(TRUTHS)  # Only the truth value is stored.
        if not refused or compiled_after != untouched:
            return False
        return not after.endswith("!") or kind(after) == kind(compiled_did) or name not in SET_LATER
    if call in ("subclass", "copy", "deepcopy", "pickle", "pickle 0", "reduce", "dict", "surplus"):
        return compiled_did in ("TypeError!", "AttributeError!")
    if name in EXACT:
        return False
    if what.endswith(("is 1.0", "is Index")):
        return True  # Cython converts these to C integers.
    return refused and compiled_after == untouched


def kind(outcome: str) -> str:
    """Treat `AttributeError` as `TypeError`, since an object of the wrong type may cause either."""
    return "TypeError!" if outcome == "AttributeError!" else outcome


def test_both_cores_reject_equally_many_fuzzed_frames_messages_and_log_blocks(both_cores: tuple[Any, Any]) -> None:
    python, compiled = (fuzz.run(core, seed=1, count=1_000) for core in both_cores)
    assert python == compiled
    assert len(python) == 7 and min(python.values()) > 50


CHAINS = {
    "Future": "future = core.Future(); future.set_result(chain); chain = future",
    "Progress": "chain = core.Progress(chain, 1, 0)",
}


@pytest.mark.parametrize("name", CHAINS)
def test_freeing_a_deeply_nested_chain_of_core_objects_does_not_crash(core: Any, name: str) -> None:
    code = f"from raftplug.core import load; core = load({core.name!r}); chain = None\n"
    code += f"for _ in range(300_000): {CHAINS[name]}\ndel chain\nprint('freed')"
    assert in_a_process("-c", code).stdout == "freed\n"
