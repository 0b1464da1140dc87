"""Tests for packaging: the contents of the sdist and wheel, the build options of setup.py, and the project metadata."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

pytestmark = [pytest.mark.process, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
FILES = ("pyproject.toml", "setup.py", "MANIFEST.in", "LICENSE", "README.md")

pytest.importorskip("setuptools")
if not (ROOT / "setup.py").exists():
    pytest.skip("the tests lie outside the source tree", allow_module_level=True)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of the source tree to build in, without compiled files."""
    copy = tmp_path / "tree"
    ignored = shutil.ignore_patterns("__pycache__", "*.so", "*.pyd", "*.c", "*.egg-info", "build")
    shutil.copytree(ROOT / "src", copy / "src", ignore=ignored)
    shutil.copytree(ROOT / "tests", copy / "tests", ignore=ignored)
    for name in FILES:
        if (ROOT / name).exists():
            shutil.copy(ROOT / name, copy / name)
    return copy


def setup(tree: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    kept = {key: value for key, value in os.environ.items() if not key.startswith("RAFTPLUG_")}
    return subprocess.run(
        [sys.executable, "setup.py", *arguments],
        cwd=tree,
        env={**kept, **environment},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture(scope="module")
def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def names(requirements: list[str]) -> set[str]:
    return {requirement.split(">")[0].split("[")[0] for requirement in requirements}


@pytest.mark.every_commit
def test_the_sdist_has_the_source_and_nothing_generated(tree: Path, tmp_path: Path) -> None:
    (tree / "src/raftplug/_core.c").write_text("generated")
    (tree / "src/raftplug/_core.cpython-311-x86_64-linux-gnu.so").write_text("compiled")
    (tree / "build").mkdir()
    (tree / "build/_core.c").write_text("generated")
    result = setup(tree, "-q", "sdist", "-d", str(tmp_path / "dist"), RAFTPLUG_NO_EXT="1")
    assert result.returncode == 0, result.stderr
    (archive,) = (tmp_path / "dist").iterdir()
    with tarfile.open(archive) as tar:
        files = {name.partition("/")[2] for name in tar.getnames()}
    sources = {str(path.relative_to(tree)) for path in (tree / "src/raftplug").rglob("*.py")}
    assert sources <= files
    assert {"setup.py", "pyproject.toml", "MANIFEST.in", "LICENSE", "tests/project/test_packaging.py"} <= files
    assert {f"src/raftplug/{name}" for name in ("_core.pyx", "_core.pyi", "py.typed")} <= files
    assert not [name for name in files if name.endswith((".c", ".so", ".pyc")) or name.startswith("build")]


def test_wheel_includes_the_core_stub_and_py_typed(tree: Path, tmp_path: Path) -> None:
    result = setup(tree, "-q", "bdist_wheel", "-d", str(tmp_path / "dist"), RAFTPLUG_NO_EXT="1")
    assert result.returncode == 0, result.stderr
    (archive,) = (tmp_path / "dist").iterdir()
    with zipfile.ZipFile(archive) as wheel:
        assert {f"raftplug/{name}" for name in ("_core.pyi", "py.typed")} <= set(wheel.namelist())


def test_broken_compiler_falls_back_to_pure_python_with_a_notice(tree: Path) -> None:
    result = setup(tree, "--name", CC="/bin/false")
    assert result.returncode == 0
    assert result.stdout.splitlines()[-1] == "raftplug"
    assert "*** raftplug: PURE PYTHON" in result.stderr


def test_doctor_names_missing_headers_and_a_command_that_avoids_the_cached_wheel(tree: Path, tmp_path: Path) -> None:
    if not shutil.which("cc"):
        pytest.skip("cc is not installed")
    script = tree / "setup.py"
    script.write_text(
        "import setuptools, sysconfig\nsysconfig.get_path = lambda *_, **__: 'nowhere'\n" + script.read_text()
    )
    site = tmp_path / "site"
    built = setup(tree, "-q", "build_py", "-d", str(site))
    assert built.returncode == 0, built.stderr
    info = site / "raftplug-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: raftplug\nVersion: 1\n")
    (info / "direct_url.json").write_text('{"url": "file:///a?b", "vcs_info": {"vcs": "git", "commit_id": "c0"}}')
    environment = {**os.environ, "PYTHONPATH": str(site), "RAFTPLUG_CORE": "auto"}
    said = subprocess.run([sys.executable, "-m", "raftplug", "doctor"], env=environment, capture_output=True, text=True)
    assert "python3-dev" in said.stdout and "compiler" not in said.stdout
    assert said.stdout.endswith(" -m pip install --force-reinstall --no-deps --no-cache-dir 'git+file:///a?b@c0'\n")


def test_a_broken_compiler_is_an_error_when_the_extension_is_required(tree: Path) -> None:
    result = setup(tree, "--name", CC="/bin/false", RAFTPLUG_REQUIRE_EXT="1")
    assert result.returncode == 1
    assert "RAFTPLUG_REQUIRE_EXT=1, but the compiled core cannot be built" in result.stderr


@pytest.mark.parametrize(("flags", "has"), [("", False), ("-O3", False), ("-O1 -g", True)])
def test_debug_information_is_built_only_if_cflags_requests_it(tree: Path, flags: str, has: bool) -> None:
    code = (
        "import runpy, setuptools, Cython.Build\n"
        "import pathlib; pathlib.Path('build/cython/src/raftplug').mkdir(parents=True)\n"
        "Cython.Build.cythonize = lambda modules, build_dir, force: "
        "pathlib.Path(build_dir, modules[0].sources[0]).with_suffix('.c').touch()\n"
        "setuptools.setup = lambda ext_modules, **_: print(ext_modules[0].extra_compile_args)\n"
        "runpy.run_path('setup.py')"
    )
    environment = {**os.environ, "CFLAGS": flags, "RAFTPLUG_NO_EXT": "0"}
    done = subprocess.run([sys.executable, "-c", code], cwd=tree, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert ("-g0" not in done.stdout.splitlines()[-1]) == has
    assert all(flag in done.stdout.splitlines()[-1] for flag in ("-fwrapv", "-DNDEBUG", (flags or "-O1").split()[0]))


def test_a_build_is_reused_until_its_source_or_its_flags_change(tree):
    code = (
        "import os, pathlib, runpy, setuptools, Cython.Build\n"
        "def translate(modules, build_dir, force):\n"
        "    path = pathlib.Path(build_dir, modules[0].sources[0]).with_suffix('.c')\n"
        "    path.parent.mkdir(parents=True, exist_ok=True), path.touch()\n"
        "    os.write(1, f'translated {path.stem}\\n'.encode())\n"
        "Cython.Build.cythonize, setuptools.setup = translate, lambda **_: None\n"
        "runpy.run_path('setup.py')"
    )

    def translated(flags=""):
        environment = {**os.environ, "CFLAGS": flags, "RAFTPLUG_NO_EXT": "0"}
        lines = subprocess.check_output([sys.executable, "-c", code], cwd=tree, env=environment, text=True).splitlines()
        return sorted((line.split()[1] for line in lines if line.startswith("translated")), reverse=True)

    assert translated() == ["_core", "_classes"]
    assert translated() == []
    (tree / "src/raftplug/classes/capture.py").write_text("")
    assert translated() == ["_classes"]
    assert translated("-O2") == ["_core", "_classes"]


@pytest.fixture
def script(tree, monkeypatch):
    """The functions of setup.py."""
    monkeypatch.chdir(tree)
    monkeypatch.setenv("RAFTPLUG_NO_EXT", "1")
    monkeypatch.setattr("setuptools.setup", lambda **_: None)
    return runpy.run_path("setup.py")


@pytest.mark.parametrize("group", ["", "slice", "slice/unit"])
@pytest.mark.parametrize(
    ("line", "file"), [("0::/slice/unit", "{}/memory.max"), ("4:memory:/slice/unit", "memory/{}/memory.limit_in_bytes")]
)
def test_the_build_finds_the_memory_limit_of_a_control_group(script, tmp_path, group, line, file):
    files = {"proc/self/cgroup": line, "sys/fs/cgroup/memory.max": "max", f"sys/fs/cgroup/{file.format(group)}": "4096"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert script["cgroup_limits"](tmp_path) == [4096]


def test_build_with_one_gigabyte_of_memory_uses_one_job_and_no_lto_or_heapsize_flags(script, monkeypatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (1 << 30, 1 << 30))
    assert script["jobs"]() == 1
    assert not re.search("-flto|heapsize", str(script["gcc_arguments"]()))


def test_build_uses_no_lto_partitions_if_make_is_missing(script, monkeypatch):
    # Rule out the other reasons to omit the flags.  `script` is only a copy of the functions' globals.
    script["partition_arguments"].__globals__.update(jobs=lambda: 2, failure_of=lambda *_: None)
    monkeypatch.delenv("CFLAGS", raising=False)
    monkeypatch.setattr("shutil.which", {"make": "/usr/bin/make"}.get)
    assert "-flto=2" in script["partition_arguments"]()
    monkeypatch.setattr("shutil.which", lambda _: None)
    assert script["partition_arguments"]() == []


def test_an_error_of_cython_fails_the_build(tree):
    for source in tree.glob("src/raftplug/_*.pyx"):
        source.write_text("def (")
    result = setup(tree, "--name")
    assert result.returncode == 1 and "Cython failed on raftplug._core" in result.stderr


def test_build_with_raftplug_no_ext_removes_a_stale_extension(tree: Path) -> None:
    old = tree / "src/raftplug/_core.cpython-311-x86_64-linux-gnu.so"
    old.write_text("compiled once")
    result = setup(tree, "--name", RAFTPLUG_NO_EXT="1")
    assert result.returncode == 0, result.stderr
    assert "PURE PYTHON" not in result.stderr
    assert not old.exists()


def test_dependencies_and_extras_contain_the_documented_packages(project: dict[str, Any]) -> None:
    assert names(project["dependencies"]) == {"redis", "hiredis", "pluggy", "click", "msgpack"}
    extras = {key: names(value) for key, value in project["optional-dependencies"].items()}
    assert extras["embedded"] >= {"fakeredis", "rich"}  # `raftplug demo` with its live table
    assert "rich" in extras["cli"]
    (extra,) = re.findall(r"pip install '\.\[(\w+)\]' .* raftplug demo", (ROOT / "README.md").read_text())
    assert extras[extra] == {"fakeredis", "rich"}
    assert "lua" not in str(project["optional-dependencies"][extra])  # lupa may need a compiler.
    assert "fakeredis[lua]" in str(project["optional-dependencies"]["embedded"])
    assert extras["test"] >= {"raftplug", "pytest", "pytest-timeout", "hypothesis"}
    assert extras["lint"] == {"ruff", "mypy", "pyright", "cython-lint"}
    assert not extras["lint"] & extras["test"]
    assert "raftplug[embedded]" in project["optional-dependencies"]["test"]


def test_click_9_is_excluded_because_it_removes_the_parser_that_the_commands_use(project):
    (click,) = [each for each in map(Requirement, project["dependencies"]) if each.name == "click"]
    assert "8.2.0" in click.specifier
    assert "9.0.0" not in click.specifier


def test_the_extras_for_tests_cover_the_extras_of_every_plugin(project):
    extras = project["optional-dependencies"]
    for file in ROOT.glob("plugins/*/pyproject.toml"):
        for wanted in tomllib.loads(file.read_text())["project"].get("optional-dependencies", {}).values():
            foreign = [each for each in wanted if not each.startswith("raftplug")]
            assert names(foreign) <= names(extras["test"] + extras["test-slow"]), file


def test_shared_helper_modules_have_unique_file_names():
    files = [*ROOT.glob("plugins/*/tests/*.py"), *ROOT.glob("tests/proof/*.py")]
    shared = sorted(file.name for file in files if not file.name.startswith(("test_", "conftest")))
    assert shared == sorted(set(shared))


def test_console_script_entry_point_is_callable(project: dict[str, Any]) -> None:
    module, _, function = project["scripts"]["raftplug"].partition(":")
    assert callable(getattr(import_module(module), function))


def test_installed_version_matches_pyproject(project: dict[str, Any]) -> None:
    import raftplug

    if raftplug.__version__ == "0":
        pytest.skip("raftplug is not installed, only found")
    assert raftplug.__version__ == project["version"]


def test_each_plugin_ships_the_license():
    for file in ROOT.glob("plugins/*/pyproject.toml"):
        assert tomllib.loads(file.read_text())["project"]["license-files"] == ["LICENSE"]
        assert file.with_name("LICENSE").read_text() == (ROOT / "LICENSE").read_text()
