"""Tests for `raftplug lock ls`, `info` and `break` on each kind of resource that they cover."""

import json
from functools import partial

import pytest
from click.testing import CliRunner
from raftplug_primitives import Election, Lock, Semaphore, commands


@pytest.fixture
def run(three):
    def run(*words):
        return CliRunner().invoke(commands.lock, [*words, "--url", three.url, "--group", "default", "--json"])

    return run


def output_of(done):
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    ("kind", "make"), [("lock", Lock), ("semaphore", partial(Semaphore, limit=2)), ("election", Election)]
)
def test_lock_commands_show_and_break_a_resource(client, run, kind, make):
    held = make(client, "stuck", holder="worker")
    assert held.acquire()
    assert [(row["name"], row["kind"]) for row in output_of(run("ls"))["result"]] == [("stuck", kind)]
    assert [(row["holder"], row["kind"]) for row in output_of(run("info", "stuck"))["result"]] == [("worker", kind)]
    token = held.token
    assert output_of(run("break", "stuck"))["broken"] == [token]
    assert not held.release() and output_of(run("break", "stuck"))["broken"] == []


def test_lock_break_needs_the_kind_if_a_lock_and_an_election_share_a_name(client, run):
    lock, election = Lock(client, "both"), Election(client, "both")
    assert lock.acquire() and election.campaign()
    refused = run("break", "both")
    assert refused.exit_code and "--kind lock or --kind election" in f"{refused.output}{refused.exception}"
    assert output_of(run("break", "both", "--kind", "election"))["broken"]
    assert lock.release() and not election.resign()
