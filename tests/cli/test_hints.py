"""After a common mistake, the commands name the next step."""

import copy
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import raftplug
from raftplug.cli import main
from raftplug.cli.commands import dev
from raftplug.cli.hints import hint
from raftplug.errors import Unavailable
from support.waiting import wait_until


class Bank(raftplug.Replicated):
    def __init__(self):
        self.total = 0

    @raftplug.replicated
    def deposit(self, amount):
        self.total += amount

    def balance(self):
        return self.total


class Misspelt(Bank):
    version = 2

    def migrate(self, version):
        self.total = self.totl

    def statement(self):
        return [self.total]


def run(*arguments):
    done = CliRunner().invoke(main, arguments)
    return done.exit_code, done.output


@pytest.mark.slow
def test_commands_give_hints_for_a_wrong_group_a_wrong_method_and_a_failed_migration(tmp_path):
    url = "memory://hints"

    def node(groups, **options):
        return raftplug.Node("n1", peers=["n1"], url=url, data_dir=tmp_path, groups=groups, **options)

    def says(line, code, text):
        found, printed = run(*line.split(), "--redis", url)
        assert found == code and text in printed, printed

    with node({"default": "kv", "bank": Bank(), "locks": "primitives", "db": "sqlite"}, bootstrap=True):
        says('propose --group bank ["deposit",5]', 0, "null")
        with raftplug.Client(url) as client:
            wait_until(lambda: [each["state"] for each in client.groups()] == ["active"] * 4, "all groups")
        says("lock ls --group default", 2, "(give --group locks)")
        says("sql select(1) --group default", 2, "(give --group db)")
        says("queue stats", 2, "(give --group; ")
        says(
            'propose --group default ["deposit",5]',
            1,
            "group default runs kv; for another group, give --group bank or db or locks",
        )
        says('read --group bank ["deposit",5]', 1, "use `raftplug propose`")
        says('read --group bank ["size"]', 1, "the nodes' class has no method 'size'")
        for command in ("read 1", "kv get a", "status", "members list", "snapshot", "objects show"):
            says(f"{command} --group bnak --timeout 0.1", 1, "groups seen: bank, db, default, locks")
        says('propose --group bank ["balance"]', 1, "use `raftplug read`")
    groups = {"default": "kv", "bank": type("Bank", (Misspelt,), {})(), "db": "sqlite"}
    with node(groups), raftplug.Client(url) as client:
        cluster = dev._Cluster(SimpleNamespace(url=url), SimpleNamespace(started={}), {"default": "kv"}, {})
        warnings = []

        def counts():
            warnings.extend(cluster.new_problems(client))
            return [sum(text in each for each in warnings) for text in ("totl", "group locks: not started")]

        wait_until(lambda: all(counts()), "both warnings")
        assert counts() == [1, 1]
        says('read --group bank ["statement"]', 1, "`migrate` may have failed: see `raftplug status --group bank`")
        says("status", 0, "not started: locks. The data is kept")


@pytest.mark.slow_cases
@pytest.mark.parametrize(("group", "advice"), [("default", "majority"), ("bank", "not started")])
def test_hint_for_a_timeout_suggests_raftplug_status(group, advice, tmp_path):
    url = f"memory://hints-{group}"
    with (
        raftplug.Node("n1", peers=["n1", "n2"], url=url, data_dir=tmp_path, groups={"default": "kv"}, bootstrap=True),
        raftplug.Client(url, group) as client,
        pytest.raises(Unavailable) as raised,
    ):
        client.members(timeout=0.3)
    assert type(raised.value) is Unavailable
    found = hint(copy.deepcopy(raised.value), group, pytest.fail)
    assert advice in found and "raftplug status" in found


@pytest.mark.parametrize("error", [Unavailable("no leader answered"), Unavailable("no node of group")])
def test_hint_is_not_derived_from_the_error_message_alone(error):
    assert hint(error, "bank", pytest.fail) is None


@pytest.mark.slow
def test_status_error_does_not_suggest_running_status():
    code, printed = run("status", "--redis", "memory://hints-empty", "--group", "bank", "--timeout", "0.2")
    assert code == 1 and "no node" in printed and "without --group" not in printed


def test_plugins_table_keeps_long_lists_within_their_column():
    header, *rows = run("plugins")[1].splitlines()
    start = header.index("SERVICES")
    assert not any(row[start - 2 : start].strip() for row in rows)
