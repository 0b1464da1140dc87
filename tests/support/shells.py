"""Runs commands in the shells that readers paste them into."""

import re
import shutil
import subprocess

import pytest

BASH = "bash"
ZSH = "zsh"


def require(shell):
    """Return the shell's path, or skip the test."""
    return shutil.which(shell) or pytest.skip(f"{shell} is not installed")


def pasted(script, shell, **options):
    """Run a script until its first error.  zsh reads it as if typed, with default options: `#` starts no comment."""
    require(shell)
    if shell == BASH:
        return subprocess.run([BASH, "-ec", script], capture_output=True, text=True, **options)
    # In a new session, it cannot take over the terminal of the tests.
    return subprocess.run(
        [ZSH, "-fie"], input=script + "\n", capture_output=True, text=True, start_new_session=True, **options
    )


def typed(language, text):
    """Return the text that a reader pastes: for a transcript, its commands without prompts and output."""
    return text if language == "sh" else "".join(re.findall(r"(?m)^\$ ((?:.*\\\n)*.*\n)", text))
