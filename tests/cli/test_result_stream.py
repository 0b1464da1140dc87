"""Only a command's result reaches standard output, whatever a plugin prints."""

import ast
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.dev import dev
from support.environment import BUFFERED

pytestmark = pytest.mark.process

PLUGIN = """
import atexit, ctypes, io, logging, os, sys, threading
import click, raftplug
from raftplug.plugins import default

early = sys.stdout
logging.basicConfig(stream=early, level=logging.INFO)

def say(word):
    print(word)
    click.echo(word)
    early.buffer.write(word.encode() + b"\\n")
    print(word, file=sys.__stdout__)
    os.system(f"echo {word}")
    ctypes.CDLL(None).puts(word.encode())
    thread = threading.Thread(target=print, args=[word])
    thread.start()
    thread.join()

class Wrapper:
    def __getattr__(self, name):
        return getattr(early, name)

    def write(self, text):
        return early.write(text)

sys.stdout = eval(os.environ.get("WRAP", "early"))
say("import")
atexit.register(say, "exit")

@raftplug.hookimpl
def raftplug_clusters():
    print("transports")

@click.command()
def own():
    default().schemes()
    say("result")

@raftplug.hookimpl
def raftplug_commands():
    say("hook")
    return [own]
"""
WAYS = 7  # The number of ways in which the plugin's `say` prints a word.


@pytest.fixture
def run(tmp_path):
    info = tmp_path / "noisy-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: noisy\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[raftplug]\nnoisy = noisy\n")
    (tmp_path / "noisy.py").write_text(PLUGIN)

    def run(*words, code=0, **env):
        command = [sys.executable, "-m", "raftplug", *words]
        done = subprocess.run(command, cwd=tmp_path, env=os.environ | BUFFERED | env, capture_output=True)
        assert done.returncode == code, done.stderr
        return done

    return run


@pytest.mark.slow
@pytest.mark.parametrize("wrap", ["early", "Wrapper()", "io.TextIOWrapper(early.detach())", "open(1, 'w')"])
def test_output_printed_by_a_plugin_is_redirected_to_stderr(run, wrap):
    done = run("plugins", "--json", WRAP=wrap)
    assert "noisy" in [each["name"] for each in json.loads(done.stdout)["plugins"]]
    assert [done.stderr.count(word) for word in (b"import", b"hook", b"exit")] == [WAYS] * 3


@pytest.mark.slow_cases
@pytest.mark.parametrize("wrap", ["early", "Wrapper()", "io.TextIOWrapper(early.detach())", "open(1, 'w')"])
def test_plugin_command_can_write_its_result_to_stdout_by_any_method(run, wrap):
    assert run("own", WRAP=wrap).stdout.split() == [b"result"] * WAYS


@pytest.mark.slow_cases
@pytest.mark.parametrize("words", ["members list -h", "--help", "kv get --help", "own --help", "--version"])
def test_help_and_version_are_printed_to_stdout_without_the_output_of_plugins(run, words):
    printed = run(*words.split()).stdout
    assert printed.startswith(b"raftplug " if words == "--version" else b"Usage: raftplug ")
    assert not {b"import", b"hook", b"exit"} & set(printed.splitlines())


@pytest.mark.slow
def test_shell_completions_are_printed_to_stdout_without_the_output_of_plugins(run):
    assert run(_RAFTPLUG_COMPLETE="bash_complete", COMP_WORDS="raftplug ow", COMP_CWORD="1").stdout == b"plain,own\n"


def test_no_command_prints_its_result_to_sys_stdout():
    # Such a result would go to stderr in a pipe, which tests that invoke a command in their own process cannot see.
    root = Path(__file__).parents[2]
    found = []
    for path in [*root.glob("src/raftplug/cli/**/*.py"), *root.glob("plugins/*/src/**/*.py")]:
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if re.search(r"echo\(|\bprint\(|sys\.stdout", text) else ():
            code = ast.unparse(node) if isinstance(node, ast.Call) else ""
            is_print = code.startswith(
                ("print(", "click.echo(", "click.secho(", "sys.stdout.write", "sys.stdout.buffer")
            )
            if is_print and not re.search(r"err=True|sys\.stderr|file=", code):
                found.append(f"{path.relative_to(root)}:{node.lineno}")
    assert found == [], "use raftplug.cli.echo"


@pytest.mark.slow
@pytest.mark.server
def test_plugin_output_does_not_corrupt_a_streamed_backup_or_a_kv_value(run, tmp_path):
    with dev("--nodes", 1) as cluster:
        run("kv", "put", "a", "b", "--redis", cluster.redis)
        assert run("kv", "get", "a", "--redis", cluster.redis).stdout == b"b\n"
        (tmp_path / "all.backup").write_bytes(run("backup", "-", "--redis", cluster.redis).stdout)
    run("verify", "all.backup")


@pytest.mark.slow
def test_node_command_does_not_redirect_the_stdout_of_plugins(run):
    words = ["--id", "n1", "--peers", "n1", "--url", "memory://c", "--data-dir", "n1", "--machine", "absent"]
    assert run("node", *words, code=2).stdout.count(b"import") == WAYS


@pytest.mark.slow
@pytest.mark.server
def test_plugin_output_does_not_mix_with_dumps_or_the_stdout_of_lock_run(run):
    tests = {"PYTHONPATH": str(Path(__file__).parents[1])}
    with dev("--nodes", 1, "--machine", "support.carts:Cart", env=tests) as cluster:
        for words in ("kv dump -", "sql dump - --group sqlite", "objects export - --group cart"):
            done = run(*words.split(), "--redis", cluster.redis)
            for noise in b"import\n", b"hook\n", b"exit\n":
                assert done.stdout and noise not in done.stdout
                assert done.stderr.count(noise) == (0 if "objects" in words else WAYS)  # That one loads no plugin.
        done = run("lock", "run", "--redis", cluster.redis, "--group", "primitives", "a", "--", "echo", "b")
        assert done.stdout == b"b\n"
