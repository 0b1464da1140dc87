"""The manual's blocks that restore, move or delete data stop at their first failure, and leave the shell open."""

import re
import subprocess
from pathlib import Path

import pytest

from support.shells import BASH, ZSH, require, typed

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("plugins/*/README.md")]
CHANGES_DATA = r"(?<![\w.-])(restore|recover|skip|prune|load|remove|delete|mv|rm|rsync)(?![\w.-])"
PROGRAMS = ("raftplug", "docker", "kubectl", "curl", "rsync", "mv", "rm", "sed", "gzip", "gunzip")

# Each program numbers its call, and the call with the number $FAILING fails.  The commands of a pipeline run
# concurrently, so every stand-in that reads a pipe first waits for its end.  A node runs until it is stopped.
STAND_IN = """#!/bin/sh
[ ! -p /dev/stdin ] || cat > /dev/null
[ "$1" != node ] || [ -z "$NODES_WAIT" ] || { trap 'kill $!; exit' TERM; sleep 60 > /dev/null & : > started; wait; }
[ -z "$NODES_WAIT" ] || [ ! -s calls ] || [ "$1" = restore ] || until [ -e started ]; do sleep 0.01; done
[ -p /dev/stdin ] && kind=piped || kind=step
echo "$kind ${0##*/} $*" >> calls
[ "$(wc -l < calls)" -ne "$FAILING" ]
"""


def procedures():
    for page in sorted(PAGES):
        blocks = re.findall(r"(?ms)^```(sh|console)\n(.*?)^```", page.read_text())
        for number, block in enumerate(typed(*each) for each in blocks):
            steps = re.findall(rf"(?m)(?:^|[|&]) *(?:\w+=\S+ )*({'|'.join(PROGRAMS)}) ", block)
            if re.search(CHANGES_DATA, block) and len(steps) > 1:
                yield pytest.param(block, id=f"{page.stem}-{number}")


def paste(block, shell, directory, failing):
    """Type the block into an interactive shell with default options.  Returns the calls, and the block's status."""
    (directory / "bin").mkdir(parents=True)
    for name in PROGRAMS:
        (directory / "bin" / name).write_text(STAND_IN)
        (directory / "bin" / name).chmod(0o755)
    for name in ("all.backup", "all.backup.gz"):
        (directory / name).touch()
    (directory / "typed").write_text(f"{block}echo $? > status\n")
    environment = {"PATH": f"{directory / 'bin'}:/usr/bin:/bin", "FAILING": str(failing), "HOME": str(directory)}
    environment["NODES_WAIT"] = "yes" if re.search(r"(?m)raftplug node .*&$", block) else ""
    options = ["--norc", "-i"] if shell == BASH else ["-fi"]
    with open(directory / "typed") as keyboard:
        command = [require(shell), *options]
        subprocess.run(command, stdin=keyboard, cwd=directory, env=environment, start_new_session=True, timeout=30)
    assert (directory / "status").exists(), "the block has closed the shell"
    return (directory / "calls").read_text().splitlines(), int((directory / "status").read_text())


@pytest.mark.process
@pytest.mark.parametrize("shell", [BASH, ZSH])
@pytest.mark.parametrize("block", list(procedures()))
def test_pasted_data_changing_shell_block_stops_at_its_first_failure(block, shell, tmp_path):
    calls, status = paste(block, shell, tmp_path / "0", failing=0)
    assert status == 0
    for number, call in enumerate(calls, 1):
        made, status = paste(block, shell, tmp_path / str(number), failing=number)
        later = [each for each in made[number:] if each.startswith("step")]
        assert later in ([], ["step rm -r drill"], ["step rm -r past"]), f"after {call}"  # Scratch directories.
        assert status != 0, f"after {call}"
