"""Credentials that change in their files, refused logins, and the names in a Redis Cluster's certificates."""

import contextlib
import itertools
import os
import subprocess

import click
import pytest
import redis

from raftplug import Client, Node
from raftplug.cli import options
from raftplug.transport.redis import login
from raftplug.transport.redis.errors import REFUSED, Lost, reply_text
from raftplug.transport.redis.routes import route
from raftplug.transport.redis.url import parse
from support import servers, shapes

valkey_server = servers.valkey_server
# The line of the configuration file, and the content of the file "secret".
WAYS = {
    "password": ('redis = "redis://u:${file:secret}@PLACE"', "PASSWORD\n"),
    "option": ('url = ["redis://PLACE?protocol=2&username=u&password=${file:secret}"]', "PASSWORD"),
    "whole URL": ('url = "${file:secret}"', "redis://u:PASSWORD@PLACE"),
    "redis_file": ('redis_file = "secret"', "\ufeff# Comment\r\nredis://u:PASSWORD@PLACE\r\n"),
    "literal": ('redis = "redis://u:PASSWORD@PLACE"', ""),
}


def configured(directory, line=None):
    """Return the URL as a CLI command would receive it from the configuration file."""
    if line:
        (directory / "toml").write_text(f"[raftplug]\n{line}\n")
    command = click.command("any")(options.redis(lambda url: url))
    return command.main(["--config", str(directory / "toml")], standalone_mode=False)


def user_of(url):
    with contextlib.closing(route(url)) as found:
        connection = found.connect(found.address(b""))
    try:
        connection.send_command("ACL", "WHOAMI")
        return connection.read_response().decode()
    finally:
        connection.disconnect()


@pytest.fixture(params=WAYS)
def rotate(request, valkey_server, tmp_path):
    def rotate(password, *, on_server=True):
        line, secret = WAYS[request.param]
        for name, text in (("toml", f"[raftplug]\n{line}\n"), ("secret", secret)):
            text = text.replace("PLACE", f"127.0.0.1:{valkey_server.port}").replace("PASSWORD", password)
            (tmp_path / name).write_bytes(text.encode())
        if on_server:
            with redis.Redis.from_url(valkey_server.url) as admin:
                admin.execute_command("ACL", "SETUSER", "u", "on", "resetpass", f">{password}", "~*", "+@all")
                admin.execute_command("CLIENT", "KILL", "USER", "u")

    rotate("first")
    return rotate


@pytest.mark.slow_cases
def test_node_and_its_clients_pick_up_a_rotated_redis_password(rotate, tmp_path):
    where = {"url": configured(tmp_path), "data_dir": tmp_path / "n1"}
    with (
        Node("n1", peers=["n1"], bootstrap=True, groups={"default": servers.Sum()}, **where) as node,
        Client(**node.client_options()) as old,
    ):
        assert old.propose(1, timeout=30) == 1
        rotate("second")
        with Client(**node.client_options()) as new:
            assert (old.propose(1, timeout=30), new.propose(1, timeout=30)) == (2, 3)


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", ["secret", "toml"])
def test_login_keeps_working_credentials_if_their_file_is_premature_truncated_or_missing(rotate, tmp_path, name):
    url, file = configured(tmp_path), tmp_path / name
    rotate("second")
    assert user_of(url) == "u"
    rotate("third", on_server=False)
    whole = file.read_bytes()
    for content in (*(whole[:size] for size in range(len(whole) + 1)), b"\xff", bytes(9), b"x" * 70_000):
        file.write_bytes(content)
        assert user_of(url) == "u"
    file.unlink()
    assert user_of(url) == "u"
    os.mkfifo(file)
    assert user_of(url) == "u"


def test_each_server_gets_only_its_own_credentials(tmp_path, caplog):
    (tmp_path / "secret").write_text("redis://:a@localhost:1\nredis://:b@localhost:2\nredis://:c@localhost:3")
    urls = configured(tmp_path, 'redis_file = "secret"')
    (tmp_path / "secret").write_text("rediss://:C@localhost:3\nredis://:D@localhost:4\nredis://:A@localhost:1")
    (tmp_path / "toml").write_text("broken")
    assert [login.Login(parse(url), "arguments").open(0, dict)["password"] for url in urls] == ["A", "b", "c"]
    assert (caplog.text.count("is not TOML"), caplog.text.count("needs a restart")) == (1, 2)


@pytest.mark.parametrize("way", ["password", "option", "whole URL", "redis_file"])
@pytest.mark.parametrize("is_missing", [False, True])
def test_empty_or_missing_credentials_file_is_logged_and_the_old_password_is_kept(tmp_path, caplog, way, is_missing):
    line, secret = (text.replace("PLACE", "localhost:1") for text in WAYS[way])
    file = tmp_path / "secret"
    file.write_bytes(secret.encode())
    own = login.Login(parse(configured(tmp_path, line)), "arguments")
    file.write_text("")
    if is_missing:
        file.unlink()
    assert own.open(0, dict)["password"] == "PASSWORD"
    assert f"in {file} are empty or missing" in caplog.text and "restart" not in caplog.text
    assert ("No such file" in caplog.text) == is_missing


def test_the_password_of_the_sentinels_is_rotated_too(tmp_path):
    with shapes.Sentinel(tmp_path, "password") as shape:
        (tmp_path / "s3cret").write_text("s3cret")
        (tmp_path / "w4tch").write_text("w4tch")
        text = shape.url.replace("s3cret", "${file:s3cret}").replace("w4tch", "${file:w4tch}")
        url = configured(tmp_path, f'url = "{text}"')
        for name, each in (("s3cret", shape.primary), *(("w4tch", each) for each in shape.sentinels)):
            each.ask("ACL", "SETUSER", "default", "resetpass", f">{name}/?&=%2F+@")
            (tmp_path / name).write_text(f"{name}/?&=%2F+@")
        assert user_of(url) == "default"


@pytest.mark.slow
@pytest.mark.parametrize("error", [*map(reply_text, ("WRONGPASS", "NOAUTH", "ERR token expired", "LOADING")), REFUSED])
def test_only_refused_logins_back_off_and_new_credentials_are_tried_immediately(tmp_path, monkeypatch, error):
    (tmp_path / "secret").write_text("old")
    own = login.Login(parse(configured(tmp_path, 'url = "redis://:${file:secret}@localhost:1"')), "arguments")
    attempts, now = [], 0
    monkeypatch.setattr(login, "monotonic", lambda: now / 5)

    def refuse(_):
        attempts.append(now)
        raise Lost(error)

    while now < 500:
        now += 1
        with pytest.raises(Lost) as caught:
            own.open(0, refuse)
        assert str(caught.value) == error
    pauses = {(later - earlier) / 5 for earlier, later in itertools.pairwise(attempts[5:])}
    if error in (REFUSED, reply_text("LOADING")):
        assert len(attempts) == 500
    else:
        assert 2.5 <= min(pauses) < max(pauses) <= 5
    assert own.open("another server", dict)
    (tmp_path / "secret").write_text("new")
    assert own.open(0, dict)["password"] == "new"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("certified", "in_url", "redirect", "is_trusted", "connects"),
    [
        ("DNS:localhost", "localhost", "127.0.0.1", True, True),
        ("IP:127.0.0.1", "localhost", "127.0.0.1", True, True),
        ("DNS:localhost", "localhost", "127.0.0.1", False, False),
        ("DNS:other.invalid", "localhost", "127.0.0.1", True, False),
        ("IP:127.0.0.1", "127.0.0.1", "localhost", True, False),
        ("DNS:localhost", "localhost,127.0.0.1", "127.0.0.1", True, False),
    ],
)
def test_certificate_of_the_urls_host_is_accepted_only_for_a_redirect_to_an_ip_address(
    tmp_path, certified, in_url, redirect, is_trusted, connects
):
    with shapes.Single(tmp_path, "tls") as shape:
        words = f"openssl req -x509 -key key -subj /CN=server -addext subjectAltName={certified} -out named"
        subprocess.run(words.split(), cwd=tmp_path, check=True, capture_output=True)
        shape.primary.ask("CONFIG", "SET", "tls-cert-file", str(tmp_path / "named"))
        query = f"ssl_ca_certs={tmp_path}/named&" * is_trusted + shape.url.partition("?")[2]
        cluster = route(f"rediss+cluster://{in_url}?{query}")
        for _ in range(2):
            with contextlib.nullcontext() if connects else pytest.raises(Lost, match="not trusted"):
                cluster.connect(f"{redirect}:{shape.primary.port}").disconnect()
