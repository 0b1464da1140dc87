"""State machines with their own directory, options and `close`."""

import tempfile

import pytest
from click.testing import CliRunner

from raftplug import Client, Node, Settings, cli, hookimpl, replicated
from raftplug.cli.options import machine_options
from raftplug.errors import DirectoryInUse, InvalidArgument
from raftplug.plugins import Plugins
from raftplug.testing.kits import CheckFailed, machine, run
from raftplug.transport.memory import open_memory
from support import stored_sum
from support.existing_groups import founded_earlier
from support.stored_sum import Configured, LateIndex, StoredSum
from support.waiting import wait_until


def node(path, **more):
    more = {"url": f"memory://{path.name}", "bootstrap": not (path / "n1").exists(), **more}
    settings = Settings(election_timeout_ms=100, heartbeat_ms=10)
    return Node("n1", peers=["n1"], data_dir=path / "n1", settings=settings, **more)


def plugins_with(**hooks):
    plugins = Plugins()
    marked = {f"raftplug_{name}": hookimpl(lambda *, given=given: given) for name, given in hooks.items()}
    plugins.register(type("Plugin", (), {name: staticmethod(hook) for name, hook in marked.items()})(), name="own")
    return plugins


def test_each_state_machine_gets_its_own_directory_that_survives_a_restart(tmp_path):
    plugins = Plugins()
    plugins.register(stored_sum)
    groups = {"a": "sum", "A": StoredSum, "..": StoredSum}
    for starts in (1, 2):
        with node(tmp_path, groups=groups, plugins=plugins, machine_options={"a": {"size": 3}}) as one:
            assert one.propose(5).result(30) == 5 * starts
            assert one.read(lambda m: (m.given, m.executed)) == (["n1", "a", {"size": 3}], 1)
            directories = [one.read(lambda m: m.directory, group=group) for group in groups]
        one.stop()
        assert len({each.name.lower() for each in directories}) == 3
        for each in directories:
            assert each.resolve().parent == tmp_path / "n1" / "machines"
            assert (each / "closed").read_text() == "once" * starts


def test_a_failed_start_leaves_no_new_directory_and_keeps_old_ones(tmp_path):
    groups = {"a": StoredSum, "b": StoredSum}
    for starts in (1, 2):
        with pytest.raises(InvalidArgument, match="group 'b': ValueError"):
            node(tmp_path, groups=groups, machine_options={"b": {"size": "x"}}).start()
        assert (tmp_path / "n1").exists() == (starts == 2)
        with node(tmp_path, groups=groups) as one:
            assert one.propose(5).result(30) == 5 * starts
            assert one.read(lambda m: m.executed) == 1
    assert (tmp_path / "n1/machines/group-a/closed").read_text() == "once" * 3


def test_no_factory_is_called_for_a_directory_in_use(tmp_path):
    called = []
    with node(tmp_path, state_machine=StoredSum), pytest.raises(DirectoryInUse):
        node(tmp_path, state_machine=lambda directory: called.append(directory)).start()
    assert not called


@pytest.mark.slow
def test_node_does_not_call_a_state_machines_close_method_that_is_not_meant_for_cleanup(tmp_path):
    closed = []

    class Auction:
        def __init__(self, group="art", **options):
            self.given = [group, options]

        def apply_transition(self, transition):
            return self.given

        def close(self):
            closed.append(self)

    class Door:
        @replicated
        def close(self):
            closed.append(self)

    plugins = plugins_with(state_machines={"auction": Auction})
    groups = {"a": "auction", "b": Auction(), "c": lambda group: Door()}
    with founded_earlier(), node(tmp_path, groups=groups, plugins=plugins) as one:
        assert one.propose(1).result(30) == ["art", {}]
    assert not closed


def test_close_that_raises_is_logged_and_the_other_machines_are_still_closed(tmp_path, caplog):
    class Failing(StoredSum):
        def close(self):
            super().close()
            raise SystemExit

    for _ in range(2):
        node(tmp_path, groups={"a": Failing, "b": Failing}).start().stop()
    assert caplog.text.count("closing the state machine failed") == 4
    assert f"(at {__file__}:" in caplog.text


def test_stop_warns_about_a_slow_close_and_waits_for_it(tmp_path, caplog, monkeypatch):
    class Slow(StoredSum):
        def close(self):
            wait_until(lambda: caplog.text.count("the state machine of group b to close") >= 2, "two warnings")
            super().close()

    monkeypatch.setattr("raftplug.node.teardown.REPORT_US", 10_000)
    node(tmp_path, groups={"a": StoredSum, "b": Slow}).start().stop()
    assert (tmp_path / "n1/machines/group-b/closed").read_text() == "once"


@pytest.mark.parametrize(
    ("given", "text"),
    [(["a"], "NAME=VALUE"), (["a=1", "default:a=2"], "twice"), (["x:a=1"], "unknown group"), (["a=1"], "no options")],
)
def test_invalid_or_unused_machine_options_are_rejected(tmp_path, given, text):
    with pytest.raises(InvalidArgument, match=text):
        node(tmp_path, state_machine=lambda directory: None, machine_options=machine_options(given))


def test_a_client_uses_the_plugins_that_it_is_given(tmp_path):
    plugins = plugins_with(clusters={"own": lambda url, **more: open_memory("memory://own-plugins", **more)})
    more = {"url": "own://localhost", "key": "c" * 32, "plugins": plugins}
    with node(tmp_path, state_machine=StoredSum, **more) as one, Client(**one.client_options()) as client:
        assert client.propose(2) == 2


@pytest.mark.slow
def test_machine_checks_pass_for_a_correct_machine_and_remove_their_scratch_directories(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    outcomes = list(run(machine.checks(StoredSum, queries=[None], options={"size": 1})))
    assert [each for each in outcomes if each.result != "passed"] == []
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_machine_checks_fail_if_the_applied_index_is_not_stored_atomically_with_the_state():
    (check,) = [each for each in machine.checks(LateIndex) if "restart" in each.name]
    with pytest.raises(CheckFailed, match="after a crash"):
        check()


def test_plugins_check_command_does_not_write_to_a_state_machines_configured_directory(tmp_path, monkeypatch):
    async def serve(node, group, url):
        raise AssertionError

    plugins = plugins_with(state_machines={"configured": Configured}, services={"sum": serve})
    monkeypatch.setattr("raftplug.plugins._default", plugins)
    monkeypatch.setenv("SUM_DIRECTORY", str(tmp_path))
    assert CliRunner().invoke(cli.main, ["plugins", "check", "own"]).output.count("outside a scratch") == 2
    assert not list(tmp_path.iterdir())
