"""Runs commands in the shells that readers paste them into."""

import shutil
import subprocess

import pytest

BASH = "bash"
ZSH = "zsh"


def require(shell):
    if not shutil.which(shell):
        pytest.skip(f"{shell} is not installed")


def pasted(script, shell, **options):
    """Run a script until its first error.  zsh reads it as if typed, with default options: `#` starts no comment."""
    require(shell)
    if shell == BASH:
        return subprocess.run([BASH, "-ec", script], capture_output=True, text=True, **options)
    # In a new session, it cannot take over the terminal of the tests.
    return subprocess.run(
        [ZSH, "-fie"], input=script + "\n", capture_output=True, text=True, start_new_session=True, **options
    )
