"""The transport contract checks pass raftplug's transports, and each kind of fault fails the matching check."""

from __future__ import annotations

import time
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftplug import Cluster, hookimpl
from raftplug.base.ids import Id
from raftplug.cli.commands.plugins import new_plugin
from raftplug.plugins import Plugins
from raftplug.testing.kits import FAILED, PASSED, Check, run
from raftplug.testing.kits import transport as kit
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.memory import MemoryCluster, MemoryHub
from support import servers
from support.pages import PLUGIN_GUIDE
from support.processes import invoke, succeeded

redis_server = servers.redis_server


@pytest.mark.slow_cases
@pytest.mark.parametrize("check", kit.checks("memory://kit"), ids=str)
def test_memory_transport_passes_the_transport_checks(check: Check) -> None:
    check()


@pytest.mark.slow
def test_example_transport_in_the_plugin_guide_passes_the_transport_checks(tmp_path: Path) -> None:
    page = PLUGIN_GUIDE
    module = ModuleType("files")
    exec(page.split("### raftplug_clusters()")[1].split("```python")[1].split("```")[0], module.__dict__)  # noqa: S102
    plugins = Plugins()
    plugins.register(module)
    outcomes = list(run(kit.checks(f"files://{tmp_path}", plugins)))
    assert {outcome.result for outcome in outcomes} == {PASSED}, outcomes


@pytest.mark.slow_cases
def test_redis_streams_transport_fails_no_transport_check(redis_server: EmbeddedServer) -> None:
    assert [outcome for outcome in run(kit.checks(redis_server.url)) if outcome.result == FAILED] == []


class DuckTyped:
    """Has only the two required methods, duplicates and reorders messages, and uses attribute names that may clash."""

    def __init__(self, *arguments: Any) -> None:
        self.channel = MemoryCluster(*arguments)
        self.directory = self.messages = self.waited = self._woken = "its own"

    def check(self) -> None:
        raise AssertionError("not a method of Cluster")

    def send_message(self, to_id: Id, message: bytes) -> None:
        self.channel.send_message(to_id, message)

    def receive_messages(self) -> list[bytes]:
        return 2 * self.channel.receive_messages()[::-1]


class Subclass(DuckTyped, Cluster):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        del self.directory


def checks_of(kind: Any) -> list[Check]:
    class Plugin:
        @hookimpl
        def raftplug_clusters(self) -> Any:
            return {"other": lambda url, *, own_id, cluster, **options: kind(hub, own_id, cluster)}

    hub, plugins = MemoryHub(), Plugins()
    plugins.register(Plugin())
    return kit.checks("other://x", plugins)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [DuckTyped, Subclass])
def test_checks_pass_a_transport_with_extra_attributes_that_duplicates_and_reorders_messages(kind: Any) -> None:
    for outcome in run(checks_of(kind)):
        assert outcome.result == PASSED or "it has no directory" in outcome.why, outcome


class Loses(MemoryCluster):
    def receive_messages(self) -> list[bytes]:
        return super().receive_messages()[:10]


class FailsUnderANode(MemoryCluster):
    def register_leader(self, leader_id: Id | None) -> None:
        raise ConnectionError


class Strips(MemoryCluster):
    def send_message(self, to_id: Id, message: bytes) -> None:
        super().send_message(to_id, message.strip())


class CutsOff(MemoryCluster):
    def send_message(self, to_id: Id, message: bytes) -> None:
        super().send_message(to_id, message[: self.largest_message])


class Raises(MemoryCluster):
    def send_message(self, to_id: Id, message: bytes) -> None:
        if to_id == "n3":
            raise ConnectionError
        super().send_message(to_id, message)


class Broadcasts(MemoryCluster):
    def send_message(self, to_id: Id, message: bytes) -> None:
        super().send_message(to_id, message)
        if to_id == "n2":
            super().send_message("n3", message)


class SleepsOn(MemoryCluster):
    def wake(self) -> None: ...


class KeepsItsRecord(MemoryCluster):
    def close(self) -> None:
        self._record_key = None
        super().close()


class ClosesSlowly(MemoryCluster):
    def close(self) -> None:
        time.sleep(6)
        super().close()


@pytest.mark.parametrize(
    ("kind", "check"),
    [
        (Loses, "all messages arrive"),
        (FailsUnderANode, "nodes commit and a restarted one catches up"),
        (Strips, "any bytes arrive unchanged"),
        (CutsOff, "a message that is too large holds up no other"),
        (Raises, "an absent process is no error"),
        (Broadcasts, "messages reach only their receiver"),
        (SleepsOn, "a wake ends a wait"),
        (KeepsItsRecord, "the directory shows the newest record of each process"),
        (ClosesSlowly, "closing takes half a second at most"),
    ],
)
@pytest.mark.slow
def test_faulty_transport_fails_the_matching_check(kind: Any, check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kit, "_TIMEOUT_S", 2.0)
    (found,) = run([each for each in checks_of(kind) if each.name == check])
    assert found.result == FAILED, found


class ReturnsNone(MemoryCluster):
    def receive_messages(self) -> Any:
        return super().receive_messages() or None


def test_receive_messages_returning_none_fails_before_any_node_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kit, "Node", None)
    reasons = {outcome.why.partition(":")[0] for outcome in run(checks_of(ReturnsNone))}
    assert reasons == {"ReturnsNone.receive_messages returns None"}


def test_plugins_check_warns_if_it_checked_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    plugin = {"name": "bus", "errors": [], "machines": [], "transports": ["bus"], "services": []}
    monkeypatch.setattr("raftplug.cli.commands.plugins._listing", lambda plugins: [plugin])
    skipped = succeeded(invoke("plugins", "check", "bus"))
    assert "no checks ran for bus" in skipped.stderr and "give --url bus://" in skipped.stdout


def test_readme_of_a_generated_transport_does_not_use_the_redis_option(tmp_path: Path) -> None:
    new_plugin.write(tmp_path / "raftplug-bus", "transport")
    assert "--redis" not in (tmp_path / "raftplug-bus" / "README.md").read_text()


class FetchesLate(MemoryCluster):
    looks = 0

    def directory(self) -> list[dict[str, Any]]:
        self.looks += 1
        return super().directory() if self.looks > 3 else []


class AdmitsIt(FetchesLate):
    def directory_is_complete(self) -> bool:
        return self.looks > 3


@pytest.mark.parametrize(("kind", "result"), [(FetchesLate, FAILED), (AdmitsIt, PASSED)])
def test_transport_whose_directory_fills_late_must_implement_directory_is_complete(kind: Any, result: str) -> None:
    (found,) = run([each for each in checks_of(kind) if each.name == "a complete directory lacks no record"])
    assert found.result == result
    assert ("directory_is_complete" in found.why) == (result == FAILED)
