"""`.ci/long` runs rarely, so a broken import, or a step that it wrongly leaves out, would go unnoticed."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LONG = ROOT / ".ci" / "long"
SCRIPTS = re.findall(r"(?m)(?:^|<<<['\"]?)((?:tests|plugins)/\S+\.py)", LONG.read_text()) if LONG.exists() else []


@pytest.mark.slow
@pytest.mark.parametrize("script", sorted(set(SCRIPTS)))
def test_each_script_of_the_long_ci_runs_can_be_imported(script):
    path = ROOT / script
    program = f"import sys; sys.path[0] = sys.argv[1]; import {path.stem}"
    done = subprocess.run([sys.executable, "-c", program, path.parent], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(not LONG.exists(), reason="an sdist has no CI scripts")
def test_each_test_file_that_the_long_ci_runs_name_exists():
    text = LONG.read_text() + LONG.with_name("pythons").read_text()
    files = re.findall(r"(?:tests|plugins)/[\w/-]+\.py", text)
    assert files and [file for file in files if not (ROOT / file).exists()] == []


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.skipif(not LONG.exists() or sys.platform != "linux" or not shutil.which("git"), reason="CI needs these")
@pytest.mark.parametrize(
    ("changed", "repeated"),
    [
        (".ci/long.results", []),
        ("CHANGELOG.md", ["slow:project"]),
        ("tests/system/life_cycle.py", ["scenario:life_cycle", "slow:project"]),
        ("tests/classes/test_a.py", ["slow:classes", "slow:project"]),
        ("plugins/raftplug-kv/src/kv.py", ["scenario:life_cycle", "slow:classes", "slow:project", "soak"]),
    ],
)
def test_step_that_has_passed_runs_again_only_after_a_change_that_can_affect_it(tmp_path, changed, repeated):
    def output(*command):
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout.split()

    shutil.copytree(LONG.parent, tmp_path / ".ci")
    shutil.copy(ROOT / "README.md", tmp_path)
    (file := tmp_path / changed).parent.mkdir(parents=True, exist_ok=True)
    file.write_text("")
    output("git", "init")
    output("git", "add", ".")
    output("git", "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "--no-gpg-sign", "-m", "A")
    (commit,) = output("git", "rev-parse", "HEAD")
    file.write_text("changed")
    passed = ["scenario:life_cycle", "slow:classes", "slow:project", "soak"]
    lines = [*(f"{step} passed {commit} 1" for step in passed), f"frozen failed {commit} 1", "arm64 passed 0000000 1"]
    (tmp_path / ".ci/long.results").write_text("\n".join(lines))
    left = output("bash", ".ci/long", "--list", "arm64", "frozen", "windows", *passed)
    assert sorted(left) == ["arm64", "frozen", *repeated, "windows"]
