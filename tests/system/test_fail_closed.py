"""A key, a service or a variable that would expose data is refused by nodes, clients and `raftplug config check`."""

import asyncio
import json
import os
import re
import urllib.request

import pytest
from raftplug_kv import KV

from raftplug import Client, Node, Settings
from raftplug.errors import InvalidArgument, PermissionDenied
from raftplug.plugins import Plugins
from support.deployment import Deployment
from support.dev import dev
from support.keys import CLUSTER_KEY, client_key
from support.ports import REFUSED_URL, free_ports
from support.processes import invoke, raftplug, refused, succeeded
from support.servers import Sum
from support.servers import valkey_server as valkey_server

pytest.importorskip("cryptography")

CONFIG = f"""[raftplug]
id = "n1"
peers = ["n1"]
bootstrap = true
data_dir = "data"
redis = "{REFUSED_URL}"
"""
GROUPS = '[raftplug.groups]\nkv = "kv"\nqueue = "queue"\nsqlite = "sqlite"\n'


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"cluster.key": CLUSTER_KEY, "tokens": f"{'t' * 16} read", "node.toml": CONFIG + GROUPS}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)


def errors(**variables):
    """Return the errors that `raftplug config check` reports, as one text."""
    variables = {f"RAFTPLUG_{name}": value for name, value in variables.items()}
    done = invoke("config", "check", "node.toml", "--json", **variables)
    found = json.loads(done.stdout)["errors"]
    assert done.returncode == (2 if found else 0)
    return "\n".join(found)


@pytest.mark.parametrize("scheme", ["http", "etcd", "rqlite", "beanstalkd"])
def test_a_loopback_service_needs_authentication_or_insecure_if_the_cluster_has_a_key(scheme):
    url = f"{scheme}://127.0.0.1:1"
    assert not errors(SERVE=url)
    assert "the cluster has a key" in errors(SERVE=url, KEY_FILE="cluster.key")
    assert "or set insecure=yes" in errors(SERVE=f"{url}?insecure=no", CLUSTER_KEY=CLUSTER_KEY)
    assert not errors(SERVE=f"{url}?insecure=yes", KEY_FILE="cluster.key")
    if scheme != "beanstalkd":
        assert not errors(SERVE=f"{url}?tokens=tokens", KEY_FILE="cluster.key")
    groups = {name: name for name in ("kv", "queue", "sqlite")}
    with pytest.raises(InvalidArgument, match="the cluster has a key"):
        Node("n1", url="memory://keyed", data_dir="n1", groups=groups, key=CLUSTER_KEY, serve=[url])


@pytest.fixture
def own_service(monkeypatch):
    """The function that serves own://, from a plugin that has neither a `Listener` nor a `check`."""

    async def serve(node, group, url):
        await asyncio.Event().wait()

    monkeypatch.setattr(Plugins, "service", lambda self, scheme: serve)
    return serve


def test_a_plugins_service_without_a_listener_does_not_bypass_the_key(own_service):
    url = "own://127.0.0.1:1"
    assert not errors(SERVE=url)
    assert "the cluster has a key" in errors(SERVE=url, KEY_FILE="cluster.key")
    assert "the cluster has a key" in errors(SERVE=f"{url}?tokens=&insecure=no", KEY_FILE="cluster.key")
    assert "option insecure" in errors(SERVE=f"{url}?insecure=maybe", KEY_FILE="cluster.key")
    assert not errors(SERVE=f"{url}?insecure=yes", KEY_FILE="cluster.key")
    assert not errors(SERVE=f"{url}?clients=ca.pem", KEY_FILE="cluster.key")
    with pytest.raises(InvalidArgument, match="the cluster has a key"):
        Node("n1", url="memory://own", data_dir="n1", state_machine=Sum(), key=CLUSTER_KEY, serve=[url])


def test_a_service_that_controls_access_itself_needs_no_option_behind_a_key(own_service):
    own_service.controls_access = True
    assert not errors(SERVE="own://127.0.0.1:1", KEY_FILE="cluster.key")


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"KEY_FILE": "tokens"}, "not a valid key"),
        ({"CLUSTER_KEY": "/etc/raftplug/cluster.key"}, "not a valid key"),
        ({"SERVE": "http://127.0.0.1:1?tokens=cluster.key"}, "write the token, a space, and its right"),
        ({"SERVE": "http://127.0.0.1:1/kv"}, "a path in a service URL"),
        ({"ARCHIVE_RETENTION_MS": "21"}, "means milliseconds, not days"),
        ({"ARCHIVE_RETENTION_MS": "6M"}, "means minutes, not months"),
        ({"DATA_DIR": '"data"'}, "contains quotes"),
        ({"ARCHIVE_DIR": '"archive"'}, "contains quotes"),
        ({"REDIS": f"{REFUSED_URL}/db1"}, "the database must be a number"),
    ],
)
def test_config_check_reports_what_a_node_refuses(variables, words):
    assert words in errors(**variables)


@pytest.mark.process
def test_quotes_that_reach_archive_dir_through_a_reference_are_refused(tmp_path):
    (tmp_path / "node.toml").write_text(CONFIG + 'archive_dir = "${RAFTPLUG_VOLUME}/archive"\n' + GROUPS)
    assert not errors(VOLUME="volume")
    assert "is not set" in errors()
    assert re.search("archive_dir: .* contains quotes", errors(VOLUME='"volume"'))
    refused(raftplug("node", "--config", "node.toml", RAFTPLUG_VOLUME='"volume"'), 2, "contains quotes")


def test_config_check_says_that_it_cannot_tell_whose_cluster_a_new_unnamed_node_would_join():
    def warns(**variables):
        return "a cluster with other peers" in succeeded(invoke("config", "check", "node.toml", **variables)).stderr

    assert warns(RAFTPLUG_AUTO_JOIN="true")
    assert not warns()
    assert not warns(RAFTPLUG_AUTO_JOIN="true", RAFTPLUG_CLUSTER="prod")
    Node("n1", peers=["n1"], bootstrap=True, url="memory://used", data_dir="data", state_machine=Sum()).start().stop()
    assert not warns(RAFTPLUG_AUTO_JOIN="true")


def test_a_node_and_a_client_with_a_url_use_the_key_file_in_the_environment(valkey_server, tmp_path, monkeypatch):
    url = valkey_server.url
    (tmp_path / "web.key").write_text(client_key("web+default=read"))
    monkeypatch.setenv("RAFTPLUG_KEY_FILE", "cluster.key")
    with Node("n1", peers=["n1"], bootstrap=True, url=url, data_dir="n1", state_machine=Sum()):
        monkeypatch.setenv("RAFTPLUG_KEY_FILE", "web.key")
        with Client(url) as reader, Client(url, key=CLUSTER_KEY) as writer:
            assert writer.propose(2, timeout=60) == reader.read(None, timeout=60) == 2
            with pytest.raises(PermissionDenied):
                reader.propose(1, timeout=60)


def test_both_key_variables_are_refused_unless_an_argument_or_a_flag_overrides_them(valkey_server, monkeypatch):
    url = valkey_server.url
    both = {"RAFTPLUG_KEY_FILE": "missing.key", "RAFTPLUG_CLUSTER_KEY": "ab" * 16, "RAFTPLUG_REDIS": url}
    for name, value in both.items():
        monkeypatch.setenv(name, value)
    options = {"peers": ["n1"], "bootstrap": True, "url": url, "data_dir": "n1", "state_machine": Sum()}
    for make in (Client, lambda: Client(url), lambda: Node("n1", **options)):
        with pytest.raises(InvalidArgument, match="not both"):
            make()
    refused(invoke("propose", "1", **both), 2, "not both")
    refused(invoke("config", "check", "node.toml", **both), 2, "not both")
    with Node("n1", key=CLUSTER_KEY, **options), Client(key=CLUSTER_KEY) as client:
        assert client.propose(1, timeout=60) == 1
        assert succeeded(invoke("propose", "1", "--key-file", "cluster.key", **both)).stdout == "2\n"


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("KEYFILE", "KEY_FILE"),
        ("key_file", "KEY_FILE"),
        ("CLUSTER_KEY_FILE", "KEY_FILE"),
        ("KEY", "CLUSTER_KEY"),
        ("CLUSTERKEY", "CLUSTER_KEY"),
        ("PREFX", "PREFIX"),
    ],
)
def test_a_misspelled_variable_for_the_key_or_prefix_is_refused_everywhere(wrong, right, monkeypatch):
    variables, advice = {f"RAFTPLUG_{wrong}": "x", "RAFTPLUG_REDIS": REFUSED_URL}, f"did you mean RAFTPLUG_{right}"
    assert f"RAFTPLUG_{wrong}; {advice}" in errors(**{wrong: "x"})
    refused(invoke("status", **variables), 2, advice)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    for arguments in ([], [REFUSED_URL]):
        with pytest.raises(InvalidArgument, match=advice):
            Client(*arguments)
        Client(*arguments, key=CLUSTER_KEY, prefix="raftplug").close()


@pytest.mark.parametrize(
    ("variable", "flag", "value"),
    [("KEY", "--key-file", "cluster.key"), ("KEYFILE", "--key-file", "cluster.key"), ("PREFX", "--prefix", "staging")],
)
@pytest.mark.parametrize(
    ("run", "command"),
    [(invoke, ["status"]), pytest.param(raftplug, ["node", "--config", "node.toml"], marks=pytest.mark.slow)],
)
def test_a_scripts_own_variable_is_no_misspelling_if_the_flag_is_given(run, command, variable, flag, value):
    # Each command is stopped by a later refusal, so that it needs no server.
    variables = {f"RAFTPLUG_{variable}": value, "RAFTPLUG_REDIS": f"{REFUSED_URL}/db1"}
    refused(run(*command, **variables), 2, "unknown variable")
    refused(run(*command, flag, value, **variables), 2, "the database must be a number")


@pytest.mark.parametrize(
    "variables",
    [
        {"KEYFILE": " "},
        {"KEY": "x", "KEY_FILE": "cluster.key"},
        {"KEY": "x", "CLUSTER_KEY": CLUSTER_KEY},
    ],
)
def test_a_blank_variable_or_one_named_key_beside_a_real_key_is_no_misspelling(variables, monkeypatch):
    assert not errors(**variables)
    for name, value in variables.items():
        monkeypatch.setenv(f"RAFTPLUG_{name}", value)
    Client(REFUSED_URL).close()


def test_a_variable_that_the_file_refers_to_is_not_taken_for_a_misspelling(tmp_path):
    (tmp_path / "node.toml").write_text(CONFIG + 'key_file = "${RAFTPLUG_KEYFILE}"\n' + GROUPS)
    assert not errors(KEYFILE="cluster.key")


@pytest.mark.parametrize("line", ['prefix = "staging"\n', 'key_file = "cluster.key"\n'])
@pytest.mark.parametrize("layout", ["{line}{table}", "[Raftplug]\n{line}{table}", "{table}{line}"])
def test_an_option_outside_its_table_is_refused(tmp_path, monkeypatch, line, layout):
    (tmp_path / "node.toml").write_text(layout.format(line=line, table=CONFIG + GROUPS))
    assert re.search(f"{line.split()[0]} is .* move it", errors())
    monkeypatch.setenv("RAFTPLUG_CONFIG", "node.toml")
    with pytest.raises(InvalidArgument, match="move it"):
        Client()


def test_settings_load_ignores_a_programs_own_keys_that_have_the_names_of_options(tmp_path):
    (tmp_path / "app.toml").write_text('url = "https://shop"\nverbose = true\n[raftplug]\nheartbeat_ms = 70\n')
    assert Settings.load("app.toml").heartbeat_ms == 70


@pytest.mark.skipif(os.name != "posix", reason="needs file modes")
def test_doctor_warns_of_key_and_token_files_that_every_user_can_read(tmp_path):
    def warnings():
        serve = "http://127.0.0.1:1?tokens=tokens"
        done = invoke("doctor", "--json", "--key-file", "cluster.key", RAFTPLUG_SERVE=serve)
        return [each["found"] for each in json.loads(done.stdout)["checks"] if each["result"] == "warn"]

    (tmp_path / "cluster.key").chmod(0o640)
    assert warnings() == []
    for name in ("cluster.key", "tokens"):
        (tmp_path / name).chmod(0o644)
    assert warnings() == [f"other users can read {name} (mode 644)" for name in ("cluster.key", "tokens")]


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(
    ("variable", "value", "key"),
    [("CLUSTER_KEY", CLUSTER_KEY, CLUSTER_KEY), ("KEY_FILE", "cluster.key", CLUSTER_KEY), ("KEY_FILE", "none", None)],
)
def test_dev_runs_its_services_without_tokens_whatever_key_is_in_the_environment(variable, value, key):
    service = f"beanstalkd://127.0.0.1:{free_ports(1)[0]}"
    with (
        dev("--nodes", 1, "--serve", service, env={f"RAFTPLUG_{variable}": value}) as cluster,
        Client(cluster.redis, key=key) as client,
    ):
        KV(client, 60).put(b"color", b"green")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{cluster.http}/key/color") as page:
            assert b"green" in page.read()
        assert service in str(cluster.services)


class Dice(Sum):
    def apply_at(self, transition, at):
        return at.random().getrandbits(60)


def test_logged_random_numbers_do_not_follow_from_the_nodes_nonce(tmp_path, monkeypatch):
    # The nonce is in each of the node's messages.  With equal nonces, seeds that derive from them would be equal too.
    monkeypatch.setattr("raftplug.storage.identity_row._draw_nonce", lambda entropy: 7)

    def first_number(seed):  # `Deployment` replaces the operating system's random bytes with seeded ones.
        with Deployment(tmp_path / str(seed), {"a": Dice}, peers=["n1"], seed=seed) as site:
            return site.start("n1").client().propose(None)

    assert first_number(1) != first_number(2)
