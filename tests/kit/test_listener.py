"""Tests for `Listener` (URLs, tokens, connection limit), and for the service that `raftplug plugins new` generates."""

import asyncio
import base64
import importlib
import random
import socket
import ssl
import subprocess
from contextlib import ExitStack, closing, suppress

import pytest

from raftplug import Node
from raftplug.cli.commands.plugins import new_plugin
from raftplug.errors import InvalidArgument
from raftplug.kit.listener import Listener, reload_all, token_of
from raftplug.plugins import Plugins
from support.waiting import wait_until

READER, WRITER = "r" * 16, "w" * 16


async def connect(stack, port, context=None):
    """Return a function that sends a line and returns the reply, or "" if disconnected."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    stack.callback(lambda: writer.transport.abort())  # Keeps the writer, which would close when collected.

    async def say(line):
        writer.write(f"{line}\n".encode())
        with suppress(ConnectionError):
            return (await asyncio.wait_for(reader.readline(), 60)).decode().strip()
        return ""

    return say


def new_certificate(file, name="localhost"):
    """Write a certificate with its key, and return a client context that trusts only it."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -addext"
    more = ["subjectAltName=IP:127.0.0.1", "-subj", f"/CN={name}", "-keyout", file, "-out", file]
    subprocess.run([*command.split(), *more], check=True, capture_output=True)
    return ssl.create_default_context(cafile=file)


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("jobs://0.0.0.0:7000", "give clients=FILE and certificate=FILE"),
        ("jobs://127.0.0.1:7000?tokens=t", "tokens has no effect"),
        ("jobs://127.0.0.1:7000?clients=c", "no effect without certificate"),
        ("jobs://127.0.0.1", "needs a port"),
        ("jobs://127.0.0.1:7000/api", "a path .* has no effect"),
    ],
)
def test_listener_without_token_support_rejects_insecure_or_invalid_urls(url, text):
    with pytest.raises(InvalidArgument, match=text):
        Listener(url, tokens=False)


def test_token_of_returns_the_basic_auth_password_only_if_basic_is_enabled():
    chance = random.Random(1)
    for size in range(100):
        password = chance.randbytes(size)
        header = b"Basic " + base64.b64encode(b"me:" + password)
        assert (token_of(header, basic=True), token_of(header)) == (password, b"")
        assert token_of(b"Basic !" + password, basic=True) == b""


def test_listeners_share_one_connection_limit_and_evict_only_idle_connections():
    async def talk(reader, writer, connection):
        while line := await reader.readuntil():
            connection.begin()
            if line != b"hold\n":
                connection.end()
            writer.write(b"ok\n")

    async def main():
        first, second = listeners = [Listener("echo://127.0.0.1:0") for _ in range(2)]
        tasks = [asyncio.create_task(each.serve(talk, connections=2)) for each in listeners]
        await asyncio.sleep(0)
        with ExitStack() as stack:
            clients = [await connect(stack, first.port) for _ in range(4)]
            busy, recent, oldest, older = clients
            assert [await busy("hold"), await oldest(""), await older(""), await recent("")] == ["ok"] * 4
            assert await (await connect(stack, second.port))("hold") == "ok"
            assert [await say("hold") for say in clients] == ["ok", "ok", "", "ok"]
            assert await (await connect(stack, second.port))("") == ""  # All are busy.
            tasks[0].cancel()
            await asyncio.wait(tasks[:1])
            assert await busy("") == ""
            assert await (await connect(stack, second.port))("") == "ok"

    asyncio.run(main())


def test_unfinished_tls_handshake_is_evicted_at_the_connection_limit(tmp_path):
    async def talk(reader, writer, connection):
        writer.write(await reader.readuntil())

    async def main():
        context = new_certificate(tmp_path / "pem")
        listener = Listener(f"echo://127.0.0.1:0?certificate={tmp_path}/pem")
        with ExitStack() as stack:
            stack.callback(asyncio.create_task(listener.serve(talk, connections=1)).cancel)
            await asyncio.sleep(0)
            silent = stack.enter_context(socket.create_connection(("127.0.0.1", listener.port), 10))
            assert await (await connect(stack, listener.port, context))("hello") == "hello"
            assert silent.recv(1) == b""

    asyncio.run(main())


def test_reload_disconnects_clients_only_if_a_ca_was_removed(tmp_path):
    async def talk(reader, writer, connection):
        while line := await reader.readline():
            writer.write(line)

    def trust(*names):
        (tmp_path / "clients").write_text("".join((tmp_path / name).read_text() for name in names))

    def context_of(name):
        context = ssl.create_default_context(cafile=tmp_path / "server")
        context.load_cert_chain(tmp_path / name)
        return context

    async def main():
        for name in ("server", "leaving", "staying"):
            new_certificate(tmp_path / name, name)
        trust("leaving")
        listener = Listener(f"echo://127.0.0.1:0?certificate={tmp_path}/server&clients={tmp_path}/clients")
        with ExitStack() as stack:
            stack.callback(asyncio.create_task(listener.serve(talk)).cancel)
            await asyncio.sleep(0)
            leaving = await connect(stack, listener.port, context_of("leaving"))
            trust("staying", "leaving")
            listener.reload()
            assert await leaving("hello") == "hello"
            trust("staying")
            listener.reload()
            await asyncio.sleep(0)
            assert await leaving("hello") == ""
            assert await (await connect(stack, listener.port, context_of("staying")))("hello") == "hello"

    asyncio.run(main())


@pytest.mark.slow
def test_generated_service_plugin_has_tls_tokens_and_batching_in_under_60_lines(tmp_path, monkeypatch):
    new_plugin.write(package := tmp_path / "raftplug-tally", "service")
    assert len((package / "raftplug_tally_service.py").read_text().splitlines()) < 60
    monkeypatch.syspath_prepend(package)
    plugins = Plugins()
    plugins.register(importlib.import_module("raftplug_tally"))
    tokens, pem = tmp_path / "tokens", tmp_path / "pem"
    tokens.write_text(f"{READER} read\n{WRITER} write\n")
    context = new_certificate(pem)
    with closing(socket.create_server(("127.0.0.1", 0))) as free:
        port = free.getsockname()[1]

    def accepts():
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True

    async def main():
        with ExitStack() as stack:
            say, *writers = [await connect(stack, port, context) for _ in range(21)]
            denied = "error: permission denied"
            lines = ["get", "auth guess", f"auth {READER}", "1", "get"]
            assert [await say(line) for line in lines] == [denied, "error: invalid token", "ok", denied, "0"]
            await asyncio.gather(*(each(f"auth {WRITER}") for each in writers))
            before, sums = node.status()["last"], []
            for _ in range(5):
                refused, *found = await asyncio.gather(writers[0](1 << 40), *(each(1) for each in writers[1:]))
                assert refused == "error: TransitionFailed"
                sums += map(int, found)
            assert sorted(sums) == list(range(1, 96)) and node.status()["last"] - before < 95
            assert await writers[0]("1" * 70_000) == ""

            tokens.write_text(f"{WRITER} write")
            pem.write_text("damaged")
            assert len(reload_all()) == 1 and await say("get") == "95"
            renewed = new_certificate(pem)
            assert reload_all() == [] and await say("get") == denied
            assert await (await connect(stack, port, renewed))(f"auth {WRITER}") == "ok"

    serve = [f"tally://127.0.0.1:{port}?certificate={pem}&tokens={tokens}"]
    where = {"url": f"memory://{tmp_path.name}", "data_dir": tmp_path / "n1"}
    with Node("n1", peers=["n1"], machine="tally", plugins=plugins, serve=serve, bootstrap=True, **where) as node:
        wait_until(accepts, "the service listens")
        asyncio.run(main())


def test_listener_only_warns_about_harmless_empty_or_repeated_options(caplog):
    listener = Listener("jobs://127.0.0.1:7000?advertise=a&advertise=b&insecure=")
    assert (listener.options["advertise"], listener.options["insecure"]) == ("b", False)
    assert all(text in caplog.text for text in ("advertise is given twice", "insecure is empty"))


@pytest.mark.parametrize("query", ["group=a&group=b", "insecure=no&insecure=yes"])
def test_listener_refuses_a_repeated_group_or_insecure_option(query):
    with pytest.raises(InvalidArgument, match="is given twice: give it only once"):
        Listener(f"jobs://127.0.0.1:7000?{query}")
