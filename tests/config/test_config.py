"""The configuration file, the environment, and repeated options."""

import contextlib
import json
import os
import socket
from pathlib import Path

import click
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftplug import Settings, cli, urls
from raftplug.base.settings import OPTIONS
from raftplug.cli import given_options
from raftplug.cli.commands import node
from raftplug.config.config import Config, without_deployment
from raftplug.errors import InvalidArgument
from support.processes import invoke, refused, succeeded

BASE = 'redis = "memory://"\ndata_dir = "data/${id}"\nmachine = "kv"\n'


@pytest.fixture
def write(tmp_path):
    def write(text, encoding="utf-8"):
        (tmp_path / "r.toml").write_text(f"[raftplug]\n{text}", encoding)
        return str(tmp_path / "r.toml")

    return write


@pytest.fixture
def started(monkeypatch):
    """Runs `raftplug node` up to the creation of the node, and returns its arguments."""
    found = {}
    monkeypatch.setattr(node.signal, "signal", lambda *_: None)
    monkeypatch.setattr(node, "_log_to_stderr", lambda *_: None)
    monkeypatch.setattr(node, "_run_node", lambda id, _, groups, **more: found.update(more, id=id, groups=groups))
    return lambda *words, **environment: succeeded(invoke("node", *words, **environment)) and dict(found)


@pytest.fixture
def asked(monkeypatch):
    """Runs a plugin command, and returns the URL, group, key and heartbeat setting that it received."""

    @click.command()
    @cli.target
    def probe(target):
        click.echo(json.dumps([target.url, target.group, target.key, Settings.load().heartbeat_ms]))

    monkeypatch.setattr(cli, "_given", lambda: {"probe": probe})
    return lambda *words, **environment: json.loads(succeeded(invoke("probe", *words, **environment)).stdout)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_config_file_environment_and_command_line_produce_the_same_node_arguments(write, started, tmp_path, encoding):
    file = write(
        'id = 1\npeers = [1, "b"]\nredis = ["a://x,y", "b://z"]\ndata_dir = "d"\nbootstrap = true\nauto_join = true\n'
        'serve = "c://h?tokens=t"\n[raftplug.groups]\ng = "kv"\nh = {machine = "m", options = {o = "a b"}}',
        encoding,
    )
    same = {"id": "1", "peers": "1,b", "data_dir": f"{tmp_path}/d", "serve": f"c://h?tokens={tmp_path}/t"}
    words = [f"--{name.replace('_', '-')}={value}" for name, value in same.items()]
    words += ["--redis=a://x,y", "--url=b://z", "--group=g=kv", "--group=h=m", "--machine-option=h:o=a b"]
    same |= {"redis": "a://x,y,b://z", "groups": "g=kv, h=m", "machine_options": "'h:o=a b'"}
    same |= {"bootstrap": "yes", "auto_join": "1"}
    expected = started(*words, "--bootstrap", "--auto-join")
    assert (expected["url"], expected["peers"]) == (["a://x,y", "b://z"], (1, "b"))
    assert started("--config", file) == expected
    assert started(**{f"RAFTPLUG_{name.upper()}": value for name, value in same.items()}) == expected


def test_command_line_overrides_environment_which_overrides_the_config_file(write, started, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "host.example.com")
    monkeypatch.setenv("RAFTPLUG_CONFIG", write(BASE + 'id="${hostname}"\nbootstrap=true\ngroups.g.options={a=1,b=2}'))
    assert started(RAFTPLUG_ID="")["data_dir"].name == "host"
    assert started(RAFTPLUG_ID="e")["data_dir"].name == "e"
    assert started("--id", "c", RAFTPLUG_ID="e")["data_dir"].name == "c"
    assert started("--machine-option", "b=3")["machine_options"] == {"g": {"a": 1, "b": "3"}}
    runs = started(), started("--join"), started("--no-bootstrap"), started(RAFTPLUG_BOOTSTRAP="no")
    assert [each["bootstrap"] for each in runs] == [True, False, False, False]


def test_plugin_command_reads_the_config_file_even_if_node_only_variables_are_unset(write, asked, tmp_path):
    (tmp_path / "key").write_text("c" * 32)
    (tmp_path / "url").write_text("# comment\r\na://x\r\n")
    file = write(BASE + 'id = "${UNSET}"\nheartbeat_ms = 7\nkey_file = "key"\ngroups = ["g", "h"]')
    assert asked("--config", file) == ["memory://", "g", ["c" * 32], 7]
    assert "RAFTPLUG_CONFIG" not in os.environ
    more = {"RAFTPLUG_GROUP": "h", "RAFTPLUG_CLUSTER_KEY": "e" * 32, "RAFTPLUG_REDIS_FILE": str(tmp_path / "url")}
    assert asked(RAFTPLUG_CONFIG=file, **more) == ["a://x", "h", None, 7]


def test_config_file_may_be_a_pipe(asked):
    reader, writer = os.pipe()
    with open(reader):
        with open(writer, "w") as pipe:
            pipe.write(f"[raftplug]\n{BASE}heartbeat_ms = 7")
        assert asked("--config", f"/dev/fd/{reader}") == ["memory://", "default", None, 7]


@pytest.mark.filterwarnings("ignore:The parameter --config")
def test_plugin_command_can_define_its_own_config_option(monkeypatch):
    own = click.command()(click.option("--config")(cli.target(lambda target, config: click.echo(config))))
    monkeypatch.setattr(cli, "_given", lambda: {"own": own})
    assert invoke("own", "--redis", "memory://", "--config", "mine").stdout == "mine\n"


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("boostrap = true", "'bootstrap'"),
        ('groups.g.machin = "kv"', "'machine'"),
        ("[raftplug.groups]\nbootstrap = true", "above"),
        ("groups = {}", "empty"),
        ("peers = [1.5]", "peers"),
        ('bootstrap = "maybe"', "bootstrap"),
        ('prefix = "${UNSET}"', "UNSET"),
        ('prefix = "${file:none}"', "No such file"),
        ('prefix = "${open"', "not closed"),
        ('redis_file = "x"', "not both"),
        ('log_format = "xml"', "log_format"),
    ],
)
def test_error_for_an_invalid_config_names_the_file_and_the_mistake(write, started, text, word):
    refused(invoke("node", "--id", "n1", "--config", write(BASE + text)), 2, "r.toml", word)


def test_prefix_with_a_bare_variable_is_refused_in_the_file_but_literal_in_the_environment(write):
    file = write('prefix = "app:$STAGE"')
    with pytest.raises(InvalidArgument, match=r"write \$\{STAGE\}"):
        Config(file, {}).get("prefix")
    assert Config(file, {"RAFTPLUG_PREFIX": "app:$STAGE"}).get("prefix") == "app:$STAGE"
    assert Config(write('prefix = "a$b"'), {}).get("prefix") == "a$b"


def test_secret_interpolated_into_a_url_keeps_its_special_characters(write, tmp_path):
    secret = "p@ss/w,redis://?#&%41 ${id}é"
    (tmp_path / "secret").write_text(secret + "\r\n")
    file = write('redis = "redis://${U}:${file:./secret}@${H:-a:1}/0?x=${file:secret}&y=$${z}"')
    [url] = map(urls.parse, Config(file, {"U": "u/1"}).get("redis"))
    assert (url.username, url.password, url.port, url.options) == ("u/1", secret, 1, {"x": secret, "y": "${z}"})


@pytest.mark.slow
def test_config_get_returns_a_value_or_raises_invalid_argument_for_arbitrary_input(write):
    text = st.lists(st.sampled_from(["${", "}", "id", ":-", "a://", "?key=", "%00", *"$,'@~ =\0é"])).map("".join)

    @settings(max_examples=150, derandomize=True, deadline=None)
    @given(st.sampled_from(list(OPTIONS)), st.recursive(text | st.booleans() | st.integers(), st.lists, max_leaves=3))
    def check(name, value):
        with contextlib.suppress(InvalidArgument):
            assert isinstance(Config(write(f"{name} = {json.dumps(value)}"), {}).get(name), str | int | list | tuple)

    check()


def test_refuse_misspelt_reports_only_environment_variables_that_resemble_an_option():
    names = ("DATADIR", "PORT", "SERVICE_HOST", "REDIS_PORT", "HEARTBEAT_MS", "LOCK_TOKEN")
    errors = []
    Config(None, {f"RAFTPLUG_{name}": "1" for name in names}).refuse_misspelt(refuse=errors.append)
    assert list(map(str, errors)) == ["unknown variable RAFTPLUG_DATADIR; did you mean RAFTPLUG_DATA_DIR?"]


def test_without_deployment_removes_deployment_variables_from_the_environment():
    assert without_deployment({"RAFTPLUG_CONFIG": "f", "RAFTPLUG_SERVE": "s", "HOME": "h"}) == {"HOME": "h"}


@pytest.mark.slow
def test_a_repeated_option_is_refused_if_it_chooses_the_target_and_otherwise_causes_a_warning(
    asked, monkeypatch, capsys
):
    assert asked("--redis=a://", "--redis=a://", "--group=g", "--group=g")[:2] == ["a://", "g"]
    monkeypatch.undo()
    refused(invoke("status", "--redis=memory://a", "--group=g", "--group", "h"), 2, "--group", "only once")
    root = click.Context(cli.main)

    def single(command, *path):
        for each in command.params:
            if isinstance(each, click.Option) and not (each.multiple or each.is_flag):
                yield [*path, each.opts[0], "1", each.opts[-1], "2"]
        for name in command.list_commands(root) if isinstance(command, click.Group) else ():
            yield from single(command.get_command(root, name), *path, name)

    lines = [*single(cli.main), ["node", "--bootstrap", "--no-bootstrap"]]
    assert len(lines) > 100
    for name, *words in lines:
        given = given_options.find(cli.main.get_command(root, name), name, words, root)
        if {"--group", "--prefix", "--cluster", "--config", "--data-dir", "--id"}.intersection(words):
            with pytest.raises(click.UsageError, match="more than once"):
                given_options.check_repeated(given)
        else:
            given_options.check_repeated(given)
            assert "more than once" in capsys.readouterr().err
    given_options.check_repeated(given_options.find(node.command, "node", ["--id", "1", "--", "--id", "2"], root))
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "repeated"),
    [
        ("-vv own --tag a --tag b --name=x -nx --fast --fast --at 1 2 --at 1 2 f", []),
        ("own --name --name --name --name f", []),
        ("own --name x f own --name y f", []),
        ("own --at 1 2 --at 1 3 f", ["--at"]),
        ("own --color -nx -ny f", ["-n/--name"]),
        ("own --fast --slow f", ["--fast/--slow"]),
        ("own f own -nx --name y f", ["-n/--name"]),
    ],
)
def test_only_different_values_of_a_plugins_single_valued_option_cause_a_warning(monkeypatch, line, repeated):
    converted = []
    options = [
        click.Option(["-n", "--name"]),
        click.Option(["--tag"], multiple=True),
        click.Option(["--at"], nargs=2),
        click.Option(["--fast/--slow"]),
        click.Option(["--color"], is_flag=False, flag_value="always"),
        click.Argument(["file"], type=lambda word: converted.append(word) or word),
    ]
    group = click.Group("chain", [click.Command("own", params=options)], chain=True)
    group.params.append(click.Option(["-v"], count=True))
    monkeypatch.setattr(cli, "_given", lambda: {"chain": group})
    result = invoke("chain", *line.split())
    assert result.returncode == 0, result.stderr
    assert [warning.split()[1] for warning in result.stderr.splitlines()] == repeated
    assert converted == ["f"] * line.count("own")


def test_reference_lists_every_config_key():
    text = (Path(__file__).parents[2] / "docs/details/settings/operations.inc").read_text()
    assert [name for name in OPTIONS if f"`{name}`" not in text] == []
