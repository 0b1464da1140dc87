"""Tests that the quick starts of queue.md and celery.md, and the `raftplug queue` commands, work as printed."""

import json
import re

import pytest

from support.dev import dev
from support.manual import section
from support.ports import free_ports
from support.processes import invoke, refused, succeeded

pytestmark = pytest.mark.process
EXAMPLES = section("queue.md") + section("celery.md")


@pytest.fixture(scope="module")
def cluster():
    text = EXAMPLES.replace("11300", str(*free_ports(1)))
    with dev("--nodes", "1", *re.search("(?m)^raftplug dev (.*)", text)[1].split()) as running:
        assert [url.partition(":")[0] for url in running.services] == ["beanstalkd"]
        running.blocks = re.findall(r"(?ms)^```\w+\n(.*?)^```$", running.localized(text))
        yield running


@pytest.mark.slow
@pytest.mark.every_commit
def test_the_quick_starts_run_as_printed(cluster, tmp_path):
    _, python, beanstalkd, _, tasks, celery = cluster.blocks
    for name, text in {"first": python, "tasks": tasks, "last": beanstalkd}.items():
        (tmp_path / f"{name}.py").write_text(text)
    output = cluster.shell(f"trap 'kill $!' ERR\npython first.py\npython last.py\n{celery}", tmp_path)
    assert all(text in output for text in ("sending welcome\nhello\n", "raftplug+redis://", "sum 5\n", "\ncelery "))


@pytest.mark.slow
def test_queue_commands_put_peek_kick_stats_and_drain_work_against_a_cluster(cluster):
    def run(line, group="queue"):
        return invoke("queue", *line.split(), "--redis", cluster.redis, "--group", group)

    def result(line):
        return json.loads(succeeded(run(f"{line} --json")).stdout)

    id = result("put é --tube t --delay 1h --dedup-key k")["id"]
    assert result("put other --tube t --dedup-key k") == {"id": id}
    assert result("peek delayed --tube t")["body"] == run(f"peek {id} --raw").stdout == "é"
    assert result("kick --tube t --delayed") == {"kicked": 1}
    assert result("stats --tube t")["tubes"][0]["ready"] == 1
    assert result("drain") == {"draining": True}
    refused(run("put x"), 1, "draining")
    assert result("drain --off") == {"draining": False}
    refused(run("peek buried"), 1, "no buried job")
    refused(run("put x --delay soon"), 2, "soon")
    refused(run("stats", "default"), 2, "state machine 'kv'")
