"""Tests that the Python and Cython cores give the same bytes, results and errors, and tests of core selection."""

from __future__ import annotations

import inspect
import os
import random
import re
import subprocess
import sys
import zlib
from enum import IntEnum
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import raftplug
from raftplug import codec
from raftplug import core as cores
from raftplug.base import constants
from raftplug.base.constants import LIMIT, EntryKind, ItemKind, MessageKind, ProgressState, ReplyCode, Role
from raftplug.core import manifest, raft
from raftplug.core.log import Log
from raftplug.errors import InvalidArgument
from support.cores import other_core_is_slow

SHARED = settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
CLASSES = ("Log", "Progress", "Message", "Configuration", "Raft", "Ready")


def outcome(call: Any, *arguments: Any) -> tuple[str, Any]:
    """Return a call's result or exception in a form that can be compared across cores."""
    try:
        return "result", call(*arguments)
    except Exception as error:
        return type(error).__name__, str(error)


# -------------------------------------------------------------------- lockstep

# Small numbers hit the boundaries of a short log; each large one is out of range for some integer type.
large = [255, 256, (1 << 32) - 1, 1 << 32, LIMIT - 2, LIMIT - 1, LIMIT, 1 << 64, 1 << 80]
ints = st.one_of(st.integers(-1, 12), st.sampled_from([*large, -LIMIT, -LIMIT - 1, -(1 << 80)]))
blocks = st.one_of(
    st.binary(max_size=60),
    st.tuples(st.integers(0, 12), st.integers(0, 12), st.integers(0, 200), st.integers(0, 255)),
)
operations = st.one_of(
    st.tuples(st.just("append"), ints, ints, st.binary(max_size=12)),
    st.tuples(st.just("append"), st.integers(0, 3), st.just(1), st.binary(max_size=12)),
    st.tuples(st.sampled_from(["check_block"]), blocks, ints, ints),
    st.tuples(st.just("extend"), blocks, ints),
    st.tuples(st.just("restore"), blocks),
    st.tuples(st.sampled_from(["term_at", "checksum_at", "kind_at", "payload_at", "truncate", "compact"]), ints),
    st.tuples(st.sampled_from(["slice", "bytes_between", "entries", "fit"]), ints, ints),
    st.tuples(st.just("reset"), ints, ints, ints),
)


def cut(log: Any, choice: Any) -> Any:
    """Return a block for an operation: random bytes unchanged, or a slice of `log` that may have a corrupt byte."""
    if isinstance(choice, bytes):
        return choice
    lo, hi, position, mask = choice
    lo = min(max(lo, log.base_index + 1), log.last_index + 1)
    block = bytearray(log.slice(lo, max(min(hi, log.last_index) + 1, lo)))
    if position < len(block):
        block[position] ^= mask
    return bytes(block)


@given(steps=st.lists(operations, max_size=40))
@settings(parent=SHARED, max_examples=300)
def test_log_gives_the_same_results_and_errors_on_both_cores_for_random_operations(
    both_cores: tuple[Any, Any], steps: list[Any]
) -> None:
    logs = [core.Log() for core in both_cores]
    # Blocks come from a longer log with the same prefix, so that some of them are accepted.
    source = both_cores[0].Log()
    for i in range(12):
        source.append(i // 4, 1, b"%d" % i)
    for log in logs:
        log.extend(source.slice(1, 4), 1)
    for name, *arguments in steps:
        if name in ("check_block", "extend", "restore"):
            arguments[0] = cut(source, arguments[0])
        results = [outcome(getattr(log, name), *arguments) for log in logs]
        assert results[0] == results[1], (name, arguments)
        states = [(repr(log), len(log), log.slice(log.base_index + 1, log.last_index + 1)) for log in logs]
        assert states[0] == states[1], (name, arguments)


@given(arguments=st.tuples(ints, ints, ints, ints, ints, ints, ints, st.booleans(), st.binary(max_size=9)))
@SHARED
def test_message_encode_gives_the_same_bytes_or_error_on_both_cores(
    both_cores: tuple[Any, Any], arguments: Any
) -> None:
    results = [outcome(lambda c=core: c.Message(*arguments).encode()) for core in both_cores]
    assert results[0] == results[1]


@given(data=st.one_of(st.binary(max_size=70), st.binary(min_size=50, max_size=70).map(lambda b: b"\x05\x01" + b[2:])))
@SHARED
def test_message_decode_gives_the_same_result_or_error_on_both_cores(both_cores: tuple[Any, Any], data: bytes) -> None:
    results = [outcome(lambda c=core: repr(c.Message.decode(data))) for core in both_cores]
    assert results[0] == results[1]


@given(data=st.binary(max_size=60), times=st.integers(0, 300), at=st.one_of(ints, st.integers(0, 10_000)))
@SHARED
def test_block_sums_block_parity_and_bulk_crc32_agree_on_both_cores(
    both_cores: tuple[Any, Any], data: bytes, times: int, at: int
) -> None:
    for name in ("block_sums", "block_parity", "bulk_crc32"):
        results = [outcome(getattr(core, name), data * times, at) for core in both_cores]
        assert results[0] == results[1]


edges = st.sampled_from(
    [sign * (1 << bits) + by for bits in (0, 5, 7, 8, 15, 16, 31, 32, 63, 64) for sign in (1, -1) for by in (-1, 0)]
)
texts = st.one_of(
    st.text(max_size=3), st.sampled_from(["\ud800", *("x" * size for size in (31, 32, 255, 256, 4_100, 1 << 16))])
)
scalars = st.one_of(
    st.none(), st.booleans(), st.floats(), edges, texts, texts.map(lambda text: text.encode("utf-8", "replace"))
)
plain = st.recursive(
    st.one_of(scalars, st.just((1,))),
    lambda inside: st.one_of(st.lists(inside, max_size=20), st.dictionaries(scalars, inside, max_size=20)),
    max_leaves=40,
)


@pytest.mark.slow
@given(
    value=plain,
    places=st.lists(st.tuples(st.integers(0, 40), st.integers(0, 255)), max_size=2),
    depth=st.integers(98, 102),
)
@settings(parent=SHARED, max_examples=500)
def test_codec_gives_the_same_bytes_and_errors_on_both_cores_even_for_corrupt_input(
    both_cores: tuple[Any, Any], value: Any, places: list[tuple[int, int]], depth: int
) -> None:
    python, compiled = both_cores
    nested = value
    for _ in range(depth):
        nested = [nested]
    for each in (value, nested):
        result = outcome(python.encode, each)
        assert outcome(compiled.encode, each) == result
        if result[0] != "result":
            continue
        data = bytearray(result[1])
        for place, byte in places:
            data[place % len(data)] = byte
        for damaged in (result[1], bytes(data), bytes(data[:-1]), bytes(data) + b"\0"):
            assert repr(outcome(compiled.decode, damaged)) == repr(outcome(python.decode, damaged))


encoded = plain.map(lambda value: outcome(codec.encode, value)).map(
    lambda found: found[1] if found[0] == "result" else b""
)
entries = st.tuples(st.one_of(encoded, st.binary(max_size=3)), st.integers(0, 30), st.integers(0, 30))


@pytest.mark.slow
@given(run=st.lists(entries, min_size=1, max_size=8))
@settings(parent=SHARED, max_examples=300)
def test_decode_run_equals_decoding_each_transition_or_returns_none(
    both_cores: tuple[Any, Any], run: list[Any]
) -> None:
    _, compiled = both_cores
    log, term = compiled.Log(), 1
    for payload, new_term, other_kind in run:
        term += not new_term
        log.append(term, constants.TRANSITION if other_kind else constants.TICK, payload)
    each = [outcome(compiled.decode, payload) for payload, _, _ in run]
    found = compiled.decode_run(log, 1, len(run) + 1)
    if all(what == "result" for what, _ in each) and log.term_at(1) == term and all(kind for _, _, kind in run):
        assert repr(found[::2]) == repr([value for _, value in each])
    else:
        assert found is None


numbers = st.sampled_from([0, 1, 127, 255, 1 << 31, (1 << 32) - 1])
names = st.text("abc~é", max_size=5)


@SHARED
@given(
    st.lists(st.tuples(st.sampled_from("ab"), names, numbers, st.one_of(numbers, st.binary(max_size=40))), max_size=4),
    st.integers(1, 300),
    numbers,
    st.integers(0, 9000),
    st.lists(numbers, min_size=6, max_size=6),
)
def test_journal_changes_and_records_encode_identically_on_both_cores(
    both_cores: tuple[Any, Any], changes: Any, times: int, seed: int, start: int, stamp: Any
) -> None:
    python, compiled = both_cores
    body, places = python.encode_changes(changes, {"a": 1, "b": 5})
    assert compiled.encode_changes(changes, {"a": 1, "b": 5}) == (body, places)
    arguments = body * times, seed, start, tuple(stamp)
    assert python.encode_record(*arguments) == compiled.encode_record(*arguments)


@SHARED
@given(
    st.tuples(st.integers(0, 255), st.binary(min_size=16, max_size=16), st.binary(min_size=16, max_size=16)),
    st.lists(st.integers(0, LIMIT - 1), min_size=3, max_size=3),
    st.lists(st.tuples(st.integers(0, LIMIT - 1), st.integers(0, 255), st.binary(max_size=20)), max_size=3),
    st.lists(st.tuples(st.integers(36, 200), st.integers(0, 255)), max_size=3),
)
def test_join_frame_and_split_frame_agree_on_both_cores_even_for_corrupt_frames(
    both_cores: tuple[Any, Any], head: Any, counts: Any, items: Any, damage: Any
) -> None:
    python, compiled = both_cores
    frame = python.join_frame(*head, *counts, b"\x02n1\x02n2", items)
    assert compiled.join_frame(*head, *counts, b"\x02n1\x02n2", items) == frame
    damaged = bytearray(frame)
    for place, byte in damage:
        damaged[place % len(frame)] = byte
    for data in (frame, bytes(damaged)):
        arguments = data + bytes(16), len(data), bytes.decode, tuple
        found = outcome(python.split_frame, *arguments)
        assert outcome(compiled.split_frame, *arguments) == found
        assert data != frame or found == ("result", (*head[1:], *counts, "n1", "n2", items))


@SHARED
@given(st.binary(max_size=9), st.binary(max_size=200))
def test_pack_command_appends_the_header_and_a_resp_bulk_string_on_both_cores(
    both_cores: tuple[Any, Any], head: bytes, last: bytes
) -> None:
    for core in both_cores:
        out = bytearray(b"before")
        core.pack_command(out, head, last)
        assert out == b"before" + head + b"$%d\r\n%b\r\n" % (len(last), last)


@pytest.mark.parametrize("alignment", [0, 1, 7, 8, 15])
def test_block_sums_equals_zlib_crc32_at_every_length_and_alignment(core: Any, alignment: int) -> None:
    data = memoryview(random.Random(alignment).randbytes(4096 + alignment))[alignment:]
    for length in range(1, 4097):
        assert core.block_sums(data[:length], 0) == zlib.crc32(data[:length]).to_bytes(4, "little"), length


def test_bulk_crc32_equals_zlib_crc32_with_any_initial_value(core: Any) -> None:
    draw = random.Random(1)
    data = memoryview(draw.randbytes(1 << 20))
    for length in (*range(600), 4096, 65_537, len(data)):
        part = data[draw.randrange(16) :][:length]
        before = draw.getrandbits(32)
        assert core.bulk_crc32(part, before) == zlib.crc32(part, before), length
        assert core.bulk_crc32(bytes(part)) == zlib.crc32(part), length


@given(arguments=st.tuples(ints, ints, ints))
@SHARED
def test_progress_constructor_gives_the_same_result_or_error_on_both_cores(
    both_cores: tuple[Any, Any], arguments: Any
) -> None:
    results = [outcome(lambda c=core: repr(c.Progress(*arguments))) for core in both_cores]
    assert results[0] == results[1]


@pytest.mark.parametrize(
    "misuse",
    [
        lambda c: c.Log().append(1, 1, "text"),
        lambda c: c.Log().append(1, 1, None),
        lambda c: c.Log().append(1, 1, bytearray(b"x")),
        lambda c: c.Log().append("1", 1, b""),
        lambda c: c.Log().append(1, None, b""),
        lambda c: c.Log().check_block("text", 0, 0),
        lambda c: c.Log().check_block(b"x", "0", 0),
        lambda c: c.Log().extend(None, 1),
        lambda c: c.Log().restore([1]),
        lambda c: c.Log().truncate(1.5),
        lambda c: c.Log("0"),
        lambda c: c.Message("1", 1),
        lambda c: c.Message(5, 1, None),
        lambda c: c.Message(5, 1, data="text"),
        lambda c: c.Message(5, 1, data=None),
        lambda c: c.Message.decode("text"),
        lambda c: c.Message.decode(None),
        lambda c: c.Progress(2, "1", 1),
    ],
)
def test_wrong_argument_type_raises_the_same_type_error_on_both_cores(both_cores: tuple[Any, Any], misuse: Any) -> None:
    results = [outcome(misuse, core) for core in both_cores]
    assert results[0] == results[1]
    assert results[0][0] == "TypeError"


def test_log_accepts_bools_as_integers(core: SimpleNamespace) -> None:
    log = core.Log(True, True)
    assert log.append(True, True, b"") == 2
    assert (log.base_index, log.last_term, log.kind_at(2)) == (1, 1, 1)


# ------------------------------------------------------------ public interface


def public(thing: Any) -> set[str]:
    return {name for name in dir(thing) if not name.startswith("_")}


@pytest.mark.parametrize("name", CLASSES)
def test_class_has_the_same_public_attributes_on_both_cores(both_cores: tuple[Any, Any], name: str) -> None:
    python, compiled = (getattr(core, name) for core in both_cores)
    shown = set(public(python))
    # The Raft classes declare their attributes as annotations, not in __slots__.
    shown |= {key for key in getattr(python, "__annotations__", {}) if not key.startswith("_")}
    assert shown == public(compiled)


@pytest.mark.parametrize("name", CLASSES)
def test_methods_have_the_same_parameter_names_and_defaults_on_both_cores(
    both_cores: tuple[Any, Any], name: str
) -> None:
    python, compiled = (getattr(core, name) for core in both_cores)
    methods = [key for key in public(python) if callable(getattr(python, key))]
    for key in methods:
        ours = [(p.name, p.default) for p in inspect.signature(getattr(python, key)).parameters.values()]
        theirs = [(p.name, p.default) for p in inspect.signature(getattr(compiled, key)).parameters.values()]
        assert ours == theirs, key


@pytest.mark.parametrize(
    ("name", "arguments"), [("Log", (3, 2, 1)), ("Progress", (4, 3, 2)), ("Message", (5, 2, 3, 4))]
)
def test_constructors_accept_the_same_keyword_arguments_on_both_cores(
    both_cores: tuple[Any, Any], name: str, arguments: Any
) -> None:
    python, compiled = (getattr(core, name) for core in both_cores)
    names = list(inspect.signature(python).parameters)
    by_name = dict(zip(names, arguments, strict=False))
    assert repr(python(**by_name)) == repr(compiled(**by_name)) == repr(compiled(*arguments))
    for core in both_cores:
        for wrong in (dict.fromkeys([*names, "surplus"], 1), {}):
            if wrong or name != "Log":
                with pytest.raises(TypeError):
                    getattr(core, name)(**wrong)


@pytest.mark.parametrize("name", ["Log", "Progress", "Message"])
def test_log_progress_and_message_reject_unknown_attributes(core: SimpleNamespace, name: str) -> None:
    thing = {"Log": core.Log, "Progress": lambda: core.Progress(2, 1, 1), "Message": lambda: core.Message(5, 1)}[name]()
    with pytest.raises(AttributeError):
        thing.surplus = 1


@pytest.mark.parametrize("name", ["Log", "Progress", "Message"])
def test_docstrings_have_the_same_first_line_on_both_cores(both_cores: tuple[Any, Any], name: str) -> None:
    python, compiled = (getattr(core, name) for core in both_cores)
    for key in ["", *public(python)]:
        texts = [inspect.getdoc(getattr(c, key) if key else c) for c in (python, compiled)]
        if key and not callable(getattr(python, key)):
            continue
        assert texts[0]
        assert texts[1]
        assert texts[0].splitlines()[0] == texts[1].splitlines()[0], key


# -------------------------------------------------------------- core selection


def run(code: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `code` in a new interpreter that finds the same raftplug."""
    paths = [str(Path(raftplug.__file__).parents[1]), os.environ.get("PYTHONPATH", "")]
    kept = {key: value for key, value in os.environ.items() if not key.startswith("RAFTPLUG_")}
    return subprocess.run(
        [sys.executable, "-W", "always", "-c", code],
        env={**kept, "PYTHONPATH": os.pathsep.join(filter(None, paths)), **environment},
        capture_output=True,
        text=True,
        check=False,
    )


NO_CYTHON = """
import sys
class Refuse:
    def find_spec(self, name, path=None, target=None):
        if name.split('.')[0] in ('Cython', 'cython'):
            raise ImportError('Cython must not be needed')
sys.meta_path.insert(0, Refuse())
"""
NO_EXTENSION = """
import sys
sys.modules['raftplug._core'] = None
"""
SAY = "import sys; from raftplug import core; print(core.name, 'raftplug.core.log' in sys.modules, sep=',')\n"


@pytest.mark.slow_cases
def test_each_core_loads_without_cython_installed(core: SimpleNamespace) -> None:
    result = run(NO_CYTHON + SAY, RAFTPLUG_CORE=core.name)
    assert result.stdout.startswith(core.name), result.stderr


@pytest.mark.slow
def test_importing_every_module_with_the_compiled_core_never_loads_the_python_core(both_cores: tuple[Any, Any]) -> None:
    everything = """
import importlib, pkgutil, raftplug
interpreted = ['raftplug.core.' + name for name in
    ('raft', 'configuration', 'future', 'pipeline', 'log', 'notices', 'durations')]
for module in pkgutil.walk_packages(raftplug.__path__, 'raftplug.'):
    if module.name not in [*interpreted, 'raftplug.__main__']:
        try:
            importlib.import_module(module.name)
        except ImportError as error:
            if (error.name or 'raftplug').split('.')[0] == 'raftplug':
                raise
"""
    result = run(everything + SAY)
    assert result.stdout == "cython,False\n", result.stderr


def test_missing_extension_falls_back_to_python_with_one_warning() -> None:
    result = run(NO_EXTENSION + SAY + "print(core.why)")
    assert result.stdout.startswith("python,True\nthe compiled core is not installed")
    assert result.stderr.count("RuntimeWarning") == 1


def test_requesting_the_compiled_core_raises_if_the_extension_is_missing() -> None:
    result = run(NO_EXTENSION + SAY, RAFTPLUG_CORE="cython")
    assert result.returncode == 1
    assert "InvalidArgument: core 'cython' cannot be used: the compiled core is not installed" in result.stderr


def test_unknown_core_name_raises_invalid_argument() -> None:
    result = run(SAY, RAFTPLUG_CORE="rust")
    assert "InvalidArgument: invalid RAFTPLUG_CORE=rust: use auto, cython or python" in result.stderr
    with pytest.raises(InvalidArgument, match="'rust'"):
        cores.load("rust")


def test_raftplug_core_variable_selects_python_without_a_warning() -> None:
    result = run(SAY + "print(core.why)", RAFTPLUG_CORE="python")
    assert result.stdout == "python,True\nRAFTPLUG_CORE=python asks for it\n"
    assert "Warning" not in result.stderr


def test_core_module_exports_the_classes_of_the_selected_core() -> None:
    chosen = cores.load(cores.name)
    for name in CLASSES:
        assert getattr(cores, name) is getattr(chosen, name)


def test_extension_is_not_used_if_its_source_hash_is_stale(
    both_cores: tuple[Any, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    here = Path(raftplug.__file__).parent
    if not (here / "_core.pyx").exists():
        pytest.skip("no source tree: an installed package cannot be stale")
    from raftplug import _core

    assert manifest.source_hash(here) == _core.SOURCE_HASH
    monkeypatch.setattr(cores, "source_hash", lambda *_: "another")
    monkeypatch.delenv("RAFTPLUG_CORE", raising=False)
    with pytest.warns(RuntimeWarning, match="older than its source"):
        assert cores._choose()[0] == "python"
    cores.load.cache_clear()
    with pytest.raises(InvalidArgument, match="install raftplug again"):
        cores.load("cython")


def test_the_source_hash_covers_every_included_file(tmp_path: Path) -> None:
    package = Path(__file__).parents[2] / "src" / "raftplug"
    sources = manifest.sources(package)
    hashes = {manifest.source_hash(tmp_path)}
    for name in sources:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes((package / name).read_bytes())
        hashes.add(manifest.source_hash(tmp_path))
    assert "core/raft.py" in sources and len(hashes) == 1 + len(sources)


@other_core_is_slow
@pytest.mark.slow
def test_invariant_checks_still_raise_with_optimized_bytecode(core: SimpleNamespace) -> None:
    code = """
from raftplug import core, errors
log = core.Log()
for misuse in (lambda: log.append(-1, 0, b''), lambda: log.truncate(0), lambda: core.Message(0, 0)):
    try:
        misuse()
    except errors.InvariantViolated as error:
        print(error)
"""
    plain = run(code, RAFTPLUG_CORE=core.name)
    optimised = run(code, RAFTPLUG_CORE=core.name, PYTHONOPTIMIZE="2")
    assert plain.stdout.count("\n") == 3, plain.stderr
    assert plain.stdout == optimised.stdout


@pytest.mark.parametrize("kinds", [EntryKind, MessageKind, ItemKind, ReplyCode, Role, ProgressState])
def test_a_constant_has_the_value_of_its_enum_member(kinds: type[IntEnum]) -> None:
    assert {each.name: getattr(constants, each.name) for each in kinds} == {each.name: int(each) for each in kinds}


def test_raft_calls_the_unchecked_variant_of_each_log_method_that_has_one() -> None:
    """Methods with an underscore take C integers.  The others validate their arguments, which `Raft` does not need."""
    called = set(re.findall(r"\blog\.(\w+)\(", Path(raft.__file__).read_text()))
    assert not [name for name in called if callable(getattr(Log, f"_{name}", None))]
