"""A command without --group picks the only suitable group, but never switches away from a group where it would work."""

from contextlib import contextmanager

import pytest
import raftplug_kv
from click.testing import CliRunner

import raftplug
from raftplug.cli import main
from support.waiting import wait_until


class Bank(raftplug.Replicated):
    total = 0

    @raftplug.replicated
    def deposit(self, amount):
        self.total += amount

    def balance(self):
        return self.total


class Clock(raftplug.Replicated):
    def hour(self):
        return 12


class Audited(raftplug_kv.Machine):
    pass


@contextmanager
def serving(directory, bootstrap=True, **groups):
    """Run a node, and yield a function that runs a command."""
    url = f"memory://choice-{directory.name}"

    def run(line, **more):
        return CliRunner().invoke(main, [*line.split(), "--redis", url], **more)

    with raftplug.Node("n1", peers=["n1"], url=url, data_dir=directory / "n1", groups=groups, bootstrap=bootstrap):
        with raftplug.Client(url, next(iter(groups))) as client:
            wait_until(lambda: sum(each["state"] == "active" for each in client.groups()) == len(groups), "all groups")
        yield run


def chosen(done):
    assert done.exit_code == 0, done.output
    return done.stderr.partition("using group ")[2].partition(",")[0]


def test_command_without_group_option_picks_the_group_that_runs_its_state_machine(tmp_path):
    with serving(tmp_path, default="kv", bank=Bank(), locks="primitives", db="sqlite", jobs="queue") as run:
        assert not chosen(run("kv put a 1"))
        assert not chosen(run("members list"))
        assert chosen(run("lock ls")) == "locks"
        assert chosen(run("queue stats")) == "jobs"
        assert chosen(run("sql select(1)")) == "db"
        for line in ('propose ["deposit",5]', "objects show", "objects export"):
            assert chosen(run(line)) == "bank"
        assert chosen(run("propose -", input='["deposit",1]\n["deposit",2]\n')) == "bank"
        assert run('read ["balance"]').stdout == "8\n"


@pytest.mark.slow
def test_command_without_group_option_uses_the_only_group(tmp_path):
    with serving(tmp_path, names="kv") as run:
        for line in ("kv put a 1", "members list", 'read {"op":"get","key":"a"}'):
            assert chosen(run(line)) == "names"
        assert '"group": "names"' in run("snapshot --json").stdout
    assert '"group": "names"' in CliRunner().invoke(main, ["log", str(tmp_path / "n1"), "--json"]).stdout


@pytest.mark.slow
def test_read_picks_the_group_by_method_name_and_ambiguous_commands_list_the_groups(tmp_path):
    with serving(tmp_path, bank=Bank(), clock=Clock(), a="kv", b="kv") as run:
        assert chosen(run('read ["hour"]')) == "clock"
        for line in ("kv put a 1", "objects show", "members list"):
            assert "groups seen: a, b, bank, clock" in run(f"{line} --timeout 1").stderr


@pytest.mark.slow
def test_explicit_group_disables_automatic_choice_but_a_configured_group_list_does_not(tmp_path):
    file = tmp_path / "raftplug.toml"
    with serving(tmp_path, default=Bank(), locks="primitives") as run:
        assert run("lock ls --group default").exit_code == 2
        assert run("lock ls", env={"RAFTPLUG_GROUP": "default"}).exit_code == 2
        file.write_text('[raftplug]\ngroup = "default"\n')
        assert run(f"lock ls --config {file}").exit_code == 2
        file.write_text('[raftplug.groups]\ndefault = "bank:Bank"\nlocks = "primitives"\n')
        assert chosen(run(f"lock ls --config {file}")) == "locks"


@pytest.mark.slow
def test_kv_put_stays_with_the_default_group_if_that_runs_a_subclass_or_is_down(tmp_path):
    with serving(tmp_path, default=Audited(), other="kv") as run:
        assert not chosen(run("kv put a 1"))
    with serving(tmp_path, bootstrap=False, other="kv") as run:
        assert run("kv put a 2 --timeout 1").exit_code == 1
        assert not run("kv get a --group other").stdout
