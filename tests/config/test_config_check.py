"""`raftplug config check`, and the paths in a configuration file."""

import json
import os
import resource
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftplug import Node, hookimpl, plugins, system
from raftplug.config.config import Config
from raftplug.errors import InvalidArgument
from support.processes import invoke

VALID = {"id": "n1", "peers": ["n1"], "bootstrap": True, "data_dir": "data", "machine": "kv", "url": "memory://c"}


def never(*_, **__):
    pytest.fail("a check must not start anything")


class Plugin:
    @hookimpl
    def raftplug_clusters(self):
        def declaring(url):
            never()

        declaring.path_options = ("://", "spool")
        return {"declaring": declaring, "silent": never}

    @hookimpl
    def raftplug_state_machines(self):
        def machine(options):
            never()

        machine.path_options = ("model",)
        return {"own": machine}


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Returns a function that writes etc/r.toml.  The working directory is deliberately not etc."""
    monkeypatch.setattr(plugins, "_default", plugins.Plugins().load())
    plugins.default().register(Plugin())
    monkeypatch.chdir(tmp_path)
    (tmp_path / "etc").mkdir()

    def write(**values):
        lines = [f"{name} = {json.dumps(value)}" for name, value in values.items() if value is not None]
        (tmp_path / "etc" / "r.toml").write_text("\n".join(["[raftplug]", *lines]))
        return str(tmp_path / "etc" / "r.toml")

    return write


@pytest.fixture
def check(write, monkeypatch, tmp_path):
    def check(*words, **values):
        file = write(**VALID | values)
        before = sorted(tmp_path.rglob("*"))
        with monkeypatch.context() as patch:
            for name in ("bind", "connect", "connect_ex"):
                patch.setattr(socket.socket, name, never)
            patch.setattr(socket, "getaddrinfo", never)
            done = invoke("config", "check", file, "--json", *words)
        report = json.loads(done.stdout)
        assert done.returncode == (2 if report["errors"] else 0) and sorted(tmp_path.rglob("*")) == before
        return report

    return check


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("values", "word"),
    [
        ({"boostrap": True}, "'bootstrap'"),
        ({"heartbeat_ms": 400}, "half of"),
        ({"heartbeat_ms": 400, "election_timeout_ms": "1x"}, "election_timeout_ms from"),
        ({"max_transition_bytes": "9MB"}, "message size"),
        ({"id": "a b"}, "id"),
        ({"id": "n2"}, "missing in"),
        ({"id": None, "peers": None}, "missing in"),
        ({"peers": ["n1", "n1"]}, "duplicate"),
        ({"cluster": "a b"}, "cluster"),
        ({"cluster": "$STAGE"}, "write ${STAGE}"),
        ({"prefix": "app:$STAGE"}, "set RAFTPLUG_PREFIX"),
        ({"renamed": ["old"]}, "OLD=NEW"),
        ({"log_format": "xml"}, "xml"),
        ({"data_dir": None}, "data_dir is missing"),
        ({"data_dir": "r.toml/data"}, "Not a directory"),
        ({"bootstrap": False}, "no node's data"),
        ({"url": None}, "url (or redis) is missing"),
        ({"redis": "memory://c"}, "not both"),
        ({"url": "nats://host"}, "no plugin"),
        ({"url": "redis://:hunter2@localhost?dbb=1"}, "'db'"),
        ({"url": "redis+cluster://localhost/3"}, "remove the path"),
        ({"url": "redis://localhost", "prefix": "a b"}, "prefix"),
        ({"url": "rediss://localhost?ssl_ca_certs=none.pem"}, "etc/none.pem"),
        ({"url": "redis://redis.invalid"}, "cluster key"),
        ({"url": "redis://redis.invalid", "key_file": "none.key"}, "etc/none.key"),
        ({"url": "tcp://n1.invalid"}, "cluster key"),
        ({"url": "tcp://localhost?certificate=none.pem&ca=ca.pem"}, "etc/none.pem"),
        ({"machine": "kvv"}, "'kv'"),
        ({"machine": None}, "no state machine"),
        ({"groups": ["a", "a"]}, "twice"),
        ({"machine_options": "a=1"}, "takes no options"),
        ({"machine_options": "other:a=1"}, "unknown group"),
        ({"machine": "sqlite", "machine_options": "a=1"}, "unknown option 'a'"),
        ({"serve": "http://127.0.0.1:1?tokens=none"}, "etc/none"),
        ({"serve": "http://127.0.0.1:1?insecure=no&insecure=yes"}, "only once"),
        ({"serve": "http://0.0.0.0:1"}, "other machines"),
        ({"serve": "http://127.0.0.1:1?group=other"}, "does not host"),
        ({"serve": "beanstalkd://127.0.0.1:1"}, "needs a group"),
    ],
)
def test_config_check_reports_exactly_one_error_for_each_mistake(check, values, word):
    for package, name in (("tcp", "tcp:"), ("sqlite", "sqlite"), ("http", "http:"), ("queue", "beanstalkd:")):
        if name in str(values):
            pytest.importorskip(f"raftplug_{package}")
    [error] = check(**values)["errors"]
    assert word in error and "hunter2" not in error


def test_config_check_reports_a_revocation_that_names_a_file(check, tmp_path):
    (tmp_path / "etc" / "c.key").write_text(f"{'ab' * 32}\nrevoke:web.key")
    [error] = check(key_file="c.key")["errors"]
    assert "looks like a file" in error


def test_config_check_reports_all_mistakes_in_one_run(check):
    settings = {"unknown": 1, "other": 2, "tick_ms": 0, "max_pending": 0, "lease_ms": "x", "keep_entries": "y"}
    errors = check(**settings, groups=["a=x", "b=y"], url=["a://", "b://"], serve=["c://", "d://"], key_file="none")
    assert len(errors["errors"]) == len(settings) + 7


def test_config_check_passes_while_the_node_is_running(check, tmp_path):
    data_dir = tmp_path / "etc" / "data"
    with Node("n1", peers=["n1"], url="memory://c", machine="kv", data_dir=data_dir, bootstrap=True) as node:
        node.status()  # The node creates its last file in its first loop iteration.
        assert check(bootstrap=None, data_dir="data")["ok"]


def test_config_check_warns_about_values_that_it_cannot_verify(check):
    values = {"id": None, "key_file": "${id}.key", "url": "silent://", "machine": "own", "machine_options": "a=1"}
    report = check(**values)
    assert report["ok"] and len(report["warnings"]) == 4 and "${id}.key" in str(report["warnings"])
    assert "n1.key" in check("--id", "n1", **values)["errors"][0]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("unix://./r.sock?db=1", "unix://ETC/./r.sock?db=1"),
        ("unix://:secret@r.sock", "unix://:secret@ETC/r.sock"),
        ("unix://sockets/r.sock", "unix://ETC/sockets/r.sock"),
        ("unix://?path=r.sock", "unix://?path=ETC/r.sock"),
        ("unix://localhost/run/r.sock", None),
        ("unix:///run/r.sock", None),
        ("redis://h?password=./own.pem&client_name=own.pem", None),
        ("declaring://a/b?spool=new&name=own.pem", "declaring://ETC/a/b?spool=ETC/new&name=own.pem"),
        ("silent://../a?b=./new&c=own.pem", "silent://ETC/../a?b=ETC/./new&c=ETC/own.pem"),
        ("silent://sockets/a?b=sockets&c=other.pem&group=own.pem", None),
    ],
)
def test_paths_in_a_url_are_relative_to_the_config_file(write, tmp_path, written, meant):
    (tmp_path / "etc" / "sockets").mkdir()
    (tmp_path / "etc" / "own.pem").touch()
    config = Config(write(url=written), {})
    assert config.get("redis") == [(meant or written).replace("ETC", f"{tmp_path}/etc")]
    assert not list(config.warnings())
    assert Config(None, {"RAFTPLUG_URL": written}).get("redis") == [written]


def test_machine_options_declared_as_paths_are_relative_to_the_config_file(write, tmp_path):
    config = Config(write(**{"groups.g.options.model": ["m", "/m"], "groups.g.options.name": "m"}), {})
    assert config.options_of("g", "own") == {"model": [f"{tmp_path}/etc/m", "/m"], "name": "m"}
    assert config.anchored_options("own", {"model": "m"}) == {"model": f"{tmp_path}/etc/m"}
    assert Config(write(), {"RAFTPLUG_MACHINE_OPTIONS": "a"}).anchored_options("own", {"model": "m"}) == {"model": "m"}


@pytest.mark.parametrize("url", ["tcp://h?ca=", "rediss://h?ssl_ca_certs="])
def test_path_is_relative_to_its_file_even_if_only_the_working_directory_has_it(write, tmp_path, url):
    pytest.importorskip("raftplug_tcp")
    Path("etc/urls").write_text(f"{url}ca.pem")
    config = Config(write(url=f"{url}ca.pem") if url.startswith("tcp") else write(redis_file="urls"), {})
    Path("ca.pem").touch()
    assert config.get("redis") == [f"{url}{tmp_path}/etc/ca.pem"]


def test_url_is_an_alias_of_redis_in_the_config_file_and_the_environment(write):
    assert Config(write(redis="a://"), {"RAFTPLUG_URL": "b:// c://"}).get("redis") == ["b://", "c://"]
    assert Config(write(url="a://"), {"RAFTPLUG_REDIS": "b://"}).get("redis") == ["b://"]
    with pytest.raises(InvalidArgument, match="not both"):
        Config(None, {"RAFTPLUG_REDIS": "a://", "RAFTPLUG_URL": "b://"})


def test_raise_soft_limit_raises_the_open_file_limit():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, before[0]), before[1]))
        system.raise_soft_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= min(10_240, before[1])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize(
    ("values", "word"),
    [({"data_dir": "data-$id"}, "${id}?"), ({"id": "N1", "auto_join": True, "cluster": "prod"}, "case matters")],
)
def test_config_check_warns_about_likely_typos(check, values, word):
    report = check(**values)
    assert not report["errors"] and [word in each for each in report["warnings"]] == [True]


@pytest.mark.slow
@pytest.mark.parametrize(("in_file", "words"), [("python", ()), (None, ("--core", "python"))])
def test_node_selects_its_core_before_resolving_a_config_path_loads_a_plugin(write, in_file, words):
    file = write(**VALID | {"core": in_file, "serve": "http://127.0.0.1:1?tokens=none"})
    program = "import atexit, sys; atexit.register(lambda: print(sys.modules['raftplug.core'].name))\n"
    program += "from raftplug.__main__ import main; main()"
    environment = {name: value for name, value in os.environ.items() if name != "RAFTPLUG_CORE"}
    command = [sys.executable, "-c", program, "node", "--config", file, *words]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "python\n", done.stderr


def test_config_check_keeps_the_line_breaks_of_a_multiline_error(write, tmp_path, monkeypatch):
    (tmp_path / "listing_bank.py").write_text(r"raise ValueError('two faults:\n  first\n  second')")
    monkeypatch.syspath_prepend(tmp_path)
    done = invoke("config", "check", write(**VALID | {"machine": "listing_bank:Bank"}))
    assert done.returncode == 2 and "\n    first\n    second" in done.stderr
