"""The commands in the manual, the help texts and the messages mean the same to bash and to an interactive zsh.

Many of them change a host, so they are only parsed here.  test_manual.py runs the tutorial in zsh.
"""

import ast
import re
import subprocess

import pytest

from support.pages import ROOT
from support.shells import BASH, ZSH, pasted, require

QUOTED = re.compile(r"""(?s)<<-?'(\w+)'.*?\n\1$|\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.MULTILINE)
# zsh rejects a glob that matches no file.  These globs do match files wherever the manual uses them.
PATTERNS = re.compile(r"(plugins|deploy/secrets)/\*|n\?[./]pid")
UNQUOTED_HAZARD = re.compile(r"(?<!\S)#|(?<!\$)[*?]|\[\S|(?<!\S)=\S|<\w+>")
EXPANSION_HAZARD = re.compile(r"(?<!\$)![^\s=(]|\$\w+(\[|:[A-Za-z])")
PROGRAM = r"(?:raftplug [a-z]+|pip install|curl|redis-cli|pytest) "


def is_portable(script):
    unquoted = PATTERNS.sub("x", QUOTED.sub("x", script))
    expanded = QUOTED.sub(lambda found: found[0] if found[0].startswith('"') else "x", script)
    return not UNQUOTED_HAZARD.search(unquoted) and not EXPANSION_HAZARD.search(expanded)


def texts(*patterns):
    return [path.read_text() for pattern in patterns for path in sorted(ROOT.glob(pattern))]


def pages():
    return texts("README.md", "docs/**/*.md", "*/README.md", "plugins/*/README.md", "examples/*/README.md")


def blocks():
    """Shell blocks, the commands of transcripts, and the examples of the help texts, which the reference quotes."""
    for page in pages():
        yield from re.findall(r"(?ms)^ *```(?:sh|bash|shell)\n(.*?)^ *```", page)
        yield from re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)", page)
    examples = re.findall(r"(?m)^ *(raftplug (?:'[^']*'|\\\n|.)*)", *texts("docs/reference/commands.md"))
    assert len(examples) > 50
    yield from (each for each in examples if "[OPTIONS]" not in each)


def remedies():
    """The commands in the strings of the source: between backticks, or after a colon at the end of a line."""
    for source in texts("src/**/*.py", "plugins/*/src/**/*.py"):
        for node in ast.walk(ast.parse(source)) if re.search(PROGRAM, source) else ():
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield from re.findall(rf"(?m)(?:`|: |^)({PROGRAM}[^`\n]*)", node.value)


@pytest.mark.parametrize(
    "words",
    ["a # b", ".[demo]", "x://h?a=1", "*.so", "=b", '"a!b"', "$PWD:t", "'.[demo]'", "'a # b!c'", "a#b", '"$PWD/a?"'],
)
def test_is_portable_predicts_whether_real_bash_and_zsh_agree(words, tmp_path):
    outputs = {pasted(f"echo {words}", shell, cwd=tmp_path).stdout for shell in (BASH, ZSH)}
    assert is_portable(f"echo {words}") == (len(outputs) == 1)


@pytest.mark.slow
def test_commands_in_docs_and_messages_mean_the_same_in_bash_and_zsh():
    assert [each for each in (*blocks(), *remedies()) if not is_portable(each)] == []


@pytest.mark.slow_cases
@pytest.mark.parametrize("shell", [BASH, ZSH])
def test_every_shell_block_in_the_docs_has_valid_syntax(shell):
    require(shell)
    done = subprocess.run([shell, "-n"], input="\n".join(blocks()), capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
