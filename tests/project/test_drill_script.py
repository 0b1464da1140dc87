"""Tests the shell script of the manual's restore drill, with a stub for the `raftplug` command."""

import subprocess

from support.manual import section


def test_restore_drill_script_fails_if_its_backup_command_fails(tmp_path):
    recipe = section("backup.md", "Restore drill").split("```sh\n")[1].split("```")[0]
    script = 'raftplug() { echo "$1"; [ "$1" != backup ]; }\n' + recipe
    done = subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (1, "backup\n")
