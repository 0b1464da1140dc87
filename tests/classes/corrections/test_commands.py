"""Tests for `raftplug objects set` and `timers` on running nodes, and for their examples in the manual."""

import json
import re
import shlex
from contextlib import ExitStack
from decimal import Decimal

import pytest
from click.testing import CliRunner
from pydantic import SecretStr

import raftplug
from raftplug import logged
from raftplug.classes import calls
from raftplug.cli import main, options
from raftplug.cli.commands.log import _shown_transition
from raftplug.cli.commands.objects import confirmation, timers
from raftplug.client.objects import corrections
from raftplug.errors import OutcomeUnknown
from raftplug.testing import ThreeNodes
from support import processes
from support.existing_groups import founded_earlier
from support.keys import CLUSTER_KEY
from support.manual import section
from support.ports import REFUSED_URL
from support.processes import installed, invoke, refused, succeeded
from support.production import restricted_redis, write_connection
from support.waiting import wait_until

server = processes.server


class Account(raftplug.Replicated):
    def __init__(self):
        self.cents = 0
        self.price = 0
        self.token = SecretStr("swordfish")

    @raftplug.replicated
    def add(self, cents):
        self.cents += cents

    @raftplug.replicated
    def plan(self, seconds):
        logged.call_later(seconds, self._charge, self.token, times=2)

    def _charge(self, token, times):
        if not self.price:
            raise LookupError("no price")
        self.cents -= times * self.price

    def balance(self):
        return self.cents


class Bare:
    @raftplug.replicated
    def add(self):
        self.cents = 1


class Lent:
    """Lends a client to a command, and keeps the command from closing it."""

    def __init__(self, client):
        self.client = client

    def __enter__(self):
        return self.client

    def __exit__(self, *_):
        pass


class Group:
    def __init__(self, client, is_keyed):
        self.client = client
        self.key = ["a"] if is_keyed else []
        self.account = raftplug.objects(Account, client)["a"] if is_keyed else raftplug.proxy(Account, client)

    def run(self, command, *arguments):
        return invoke("objects", command, "--redis", REFUSED_URL, *self.key, *arguments)

    def set(self, text, *arguments):
        return self.run("set", text, "--reason", "why", *arguments)

    def timers(self, *arguments):
        return json.loads(succeeded(self.run("timers", "--json", *arguments)).stdout)


def has_protocol_5(client):
    return client.read({calls.TIMER_FAILURES: ["", 1]})[1] is not None


@pytest.fixture(params=["single", "keyed"])
def group(request, monkeypatch):
    is_keyed = request.param == "keyed"
    with ThreeNodes(raftplug.keyed(Account) if is_keyed else Account) as three:
        monkeypatch.setattr(options.Target, "connect", lambda target: Lent(three.client))
        group = Group(three.client, is_keyed)
        group.account.add(1)
        wait_until(lambda: has_protocol_5(three.client), "protocol 5")
        yield group


@pytest.mark.slow_cases
def test_objects_set_changes_the_object_only_if_confirmed_and_its_revision_is_current(group, monkeypatch):
    refused(group.run("set", '{"cents": 5}', "--yes"), 2, "--reason")
    refused(group.set('{"cents": 5}'), 2, "--yes")
    refused(group.set('{"cents": "5"}', "--yes"), 2, "cents must be an integer")
    tried = json.loads(group.set('{"cents": 5}', "--dry-run", "--json").stdout)
    assert tried["differences"] == [{"path": "cents", "before": 1, "after": 5}] and not tried["changed"]
    assert json.loads(group.run("show").stdout)["revision"] == tried["revision"]
    group.account.add(1)
    refused(group.set('{"cents": 5}', "--yes", "--revision", tried["revision"]), 1, "has changed")

    monkeypatch.setattr(confirmation, "can_ask", lambda: True)
    monkeypatch.setattr("raftplug.cli.commands.objects.set.can_ask", lambda: True)
    words = ["objects", "set", "--redis", REFUSED_URL, *group.key, '{"cents": 5, "token": "new"}', "--reason", "why"]
    assert CliRunner().invoke(main, words, input="n\n").exit_code == 1
    assert group.account.balance() == 2
    agreed = CliRunner().invoke(main, words, input="y\n")
    assert agreed.stdout.startswith('- cents: 2\n+ cents: 5\n- token: "**********"\n+ token: "**********"\n')
    assert agreed.stderr.startswith("- cents: 2\n+ cents: 5\n")  # Standard output is not a terminal here.
    assert group.account.balance() == 5
    retyped = group.set('{"cents": {"~float": 5}}', "--dry-run")
    assert "! cents changes its type from int to float\n" in retyped.stdout

    monkeypatch.setattr("click.confirm", lambda *_, **__: group.account.add(1) is None)
    overtaken = group.set('{"cents": 9}')
    assert overtaken.returncode == 1 and "has changed" in overtaken.stderr
    assert group.account.balance() == 6


@pytest.mark.slow_cases
def test_objects_set_rerun_after_outcome_unknown_succeeds_without_a_conflict(group, monkeypatch):
    correct = corrections.correct

    def lose_answer(*arguments):
        correct(*arguments)
        raise OutcomeUnknown("timed out")

    monkeypatch.setattr(corrections, "correct", lose_answer)
    revision = refused(group.set('{"cents": 5}', "--yes"), 1, "--revision").split()[-1].rstrip(")")
    assert "already has" in succeeded(group.set('{"cents": 5}', "--yes", "--revision", revision)).stdout


@pytest.mark.slow
def test_objects_timers_lists_retries_and_discards_timers(group):
    for seconds in (0, 0, 0, 3600):
        group.account.plan(seconds)
    wait_until(lambda: len(group.timers("--failed")["timers"]) == 3, "three failures")
    first, second, _, pending = group.timers()["timers"]
    assert (first["error"], first["args"], first["kwargs"]) == ("LookupError: no price", ["**********"], {"times": 2})
    assert pending["status"] == "pending" and pending["time"] > first["time"]
    assert group.timers("--limit", "1", "--show-secrets") == {"timers": [first | {"args": ["swordfish"]}], "more": True}
    of_all_objects = succeeded(invoke("objects", "timers", "--redis", REFUSED_URL)).stdout
    assert len(re.findall(r'(failed|pending) .*Z +_charge\("\*+", times=2\)', of_all_objects)) == 4

    refused(group.run("timers", "--discard", first["id"]), 2, "--yes")
    assert group.timers("--discard", first["id"], "--yes") == {"discarded": 1}
    refused(group.run("timers", "--retry", first["id"]), 1, "no failed timer")
    succeeded(group.set('{"price": 10}', "--yes"))
    assert group.timers("--retry", second["id"]) == {"retried": 1}
    assert group.timers("--retry", "all") == {"retried": 1}
    wait_until(lambda: group.account.balance() == -39, "both retries")
    assert [timer["status"] for timer in group.timers()["timers"]] == ["pending"]


def test_objects_timers_table_stays_narrow_with_a_long_key(capsys):
    row = {"key": "k" * 1000, "status": "pending", "id": None, "time": None, "method": "m", "args": None, "error": None}
    timers._print([row], has_more=False, has_keys=True, as_json=False)
    assert max(map(len, capsys.readouterr().out.splitlines())) < 150


@pytest.mark.slow
def test_objects_set_and_timers_reject_a_class_that_is_not_a_replicated_subclass(monkeypatch):
    with founded_earlier(), ThreeNodes(Bare) as three:
        monkeypatch.setattr(options.Target, "connect", lambda target: Lent(three.client))
        refused(invoke("objects", "set", "--redis", REFUSED_URL, '{"cents": 5}', "--dry-run"), 2, "raftplug.Replicated")
        refused(invoke("objects", "timers", "--redis", REFUSED_URL), 2, "raftplug.Replicated")


def test_log_command_masks_secret_values_in_a_correction_entry():
    values = {"token": raftplug.Types().encode(SecretStr("swordfish"))}
    kind, shown = _shown_transition({calls.CORRECT: {"reason": "why", "revision": "1-0", "set": values}})
    assert (kind, shown["reason"], shown["set"]) == ("correction", "why", {"token": "**********"})
    assert _shown_transition({calls.CORRECT: 5}) == ("transition", {calls.CORRECT: 5})


@pytest.mark.slow
@pytest.mark.process
def test_commands_in_the_manual_for_fixing_a_balance_print_the_documented_output(tmp_path, monkeypatch):
    page = section("inspecting.md", "A balance looks wrong") + section("inspecting.md", "Timers")
    (source,) = re.findall(r"(?ms)^```python\n(.*?)^```$", page)
    plugin = f"{source}\n@raftplug.hookimpl\ndef raftplug_state_machines(): return {{'w': raftplug.keyed(Wallet)}}"
    names = {}
    exec(source, names)  # noqa: S102
    with restricted_redis(tmp_path) as server, ExitStack() as stack:
        config = write_connection(tmp_path, server.url)
        cluster = processes.Cluster(server, tmp_path, machine="w")
        stack.callback(cluster.end)
        cluster.start("n1", "n2", "n3", bootstrap=True, PYTHONPATH=installed(tmp_path, "w", plugin), **config)
        monkeypatch.setenv("RAFTPLUG_CLUSTER_KEY", CLUSTER_KEY)  # For the clients, which have a URL.
        with cluster.client() as client:
            wallets = raftplug.objects(names["Wallet"], client, 60)
            bookings = [("alice", 30, "top-up"), ("bob", 10, "top-up"), *[("alice", -5, "order 7")] * 2]
            for key, amount, what in bookings:
                wallets[key].book(Decimal(amount), what)
            wait_until(lambda: has_protocol_5(client), "protocol 5")
        commands = re.findall(r"(?ms)^\$ raftplug (.*?)\n(.*?)(?=^\$|^```)", page.replace("\\\n", ""))
        commands.sort(key=lambda command: command[0].startswith("log"))  # `log` needs a stopped node, so it runs last.
        actual = {"wallets": "g"}  # Maps the manual's example values to those of this run.
        for line, expected in commands:
            words = [actual.get(word, word) for word in shlex.split(line)]
            if words[0] == "log":
                words[1] = str(tmp_path / (leader := cluster.leader()))
                cluster.kill(leader)
            printed = succeeded(invoke(*words, **config)).stdout
            varying = re.search(r"\b1-\w{10}|(?<=entry )\d+", expected)
            pattern = re.escape(expected).replace("…", ".*")
            if varying:
                pattern = pattern.replace(re.escape(varying[0]), r"([\w-]+)")
            found = re.fullmatch(pattern, printed, re.S)
            assert found, f"{line}\n{printed}"
            if varying:
                actual[varying[0]] = found[1]
