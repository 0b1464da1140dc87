"""The chat in examples/ shows each message once and in order, whichever of its servers fail."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest
from websockets.exceptions import ConnectionClosedError
from websockets.sync.client import connect

from raftplug.transport.embedded_server import EmbeddedServer
from support import browsers
from support.browsers import PATIENCE_MS, expect, opened, see
from support.ports import free_ports
from support.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]
browser = browsers.browser

EXAMPLE = Path(__file__).parents[2] / "examples/chat"
PORTS = "[8001, 8002, 8003]"


def is_served(port):
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/lobby", timeout=30) as page:
        return b"<title>Chat</title>" in page.read()
    return False


@contextlib.contextmanager
def running(directory):
    """Run Redis and the three servers, from a copy of the example whose page knows their ports."""
    ports, html = free_ports(3), (EXAMPLE / "room.html").read_text()
    assert PORTS in html
    (directory / "room.html").write_text(html.replace(PORTS, str(ports)))
    shutil.copy(EXAMPLE / "chat.py", directory)
    with EmbeddedServer() as redis, contextlib.ExitStack() as stack:
        servers, environment = [], {**os.environ, "RAFTPLUG_REDIS": redis.url}
        for number, port in enumerate(ports, 1):
            command = [sys.executable, "chat.py", f"n{number}", str(port)]
            servers.append(stack.enter_context(subprocess.Popen(command, cwd=directory, env=environment)))
            stack.callback(servers[-1].kill)
        for port in ports:
            wait_until(lambda port=port: is_served(port), "a server answers")
        yield SimpleNamespace(redis=redis, ports=ports, servers=servers)


@pytest.fixture(scope="module")
def chat(tmp_path_factory):
    """Servers that the tests share.  Each test has its own room."""
    with running(tmp_path_factory.mktemp("chat")) as found:
        yield found


@contextlib.contextmanager
def outage(chat):
    chat.redis.kill()
    try:
        yield
    finally:
        chat.redis.start()


# -- over a WebSocket -------------------------------------------------------------------------------------------------


def enter(port, room, after=0):
    return connect(f"ws://127.0.0.1:{port}/rooms/{room}?after={after}", max_queue=None)


def send(socket, text, id=None):
    socket.send(json.dumps({"id": id or uuid4().hex, "text": text}))


def receive(socket):
    """Return the next message that is not a heartbeat."""
    return wait_until(lambda: json.loads(socket.recv(PATIENCE_S)), "a message")


def texts(socket, count):
    return [receive(socket)["text"] for _ in range(count)]


def test_chat_loses_no_message_when_a_server_is_killed(tmp_path):
    with running(tmp_path) as chat, enter(chat.ports[0], "lobby") as ann:
        with enter(chat.ports[1], "lobby") as bob:
            send(ann, "hello")
            first = receive(bob)
            assert first["text"] == "hello"
            chat.servers[1].kill()
        for text in ("are you there?", "Bob?"):
            send(ann, text)
        with enter(chat.ports[2], "lobby", first["revision"]) as bob:
            assert texts(bob, 2) == ["are you there?", "Bob?"]


def test_chat_delivers_each_message_once_after_a_long_redis_outage(chat):
    with enter(chat.ports[0], "long") as ann, contextlib.ExitStack() as stack:
        send(ann, "before")
        assert texts(ann, 1) == ["before"]
        with outage(chat):
            send(ann, "during")
            bob = stack.enter_context(enter(chat.ports[1], "long"))
            time.sleep(12)  # The outage outlasts the 10 s after which a call times out.
        send(ann, "after")
        assert texts(bob, 3) == ["before", "during", "after"]
        assert texts(ann, 2) == ["during", "after"]


def test_chat_stores_a_message_once_whichever_servers_receive_it(chat):
    id, expected = uuid4().hex, ["hello"]
    for port in chat.ports:
        with enter(port, "repeated") as ann:
            send(ann, "hello", id)
            send(ann, f"at {port}")
            expected.append(f"at {port}")
            assert texts(ann, len(expected)) == expected


def test_chat_stores_the_messages_of_a_browser_that_left_during_an_outage(chat):
    with outage(chat), enter(chat.ports[0], "left") as ann:
        for text in "12345":
            send(ann, text)
    with enter(chat.ports[1], "left") as bob:
        assert texts(bob, 5) == [*"12345"]


@pytest.mark.parametrize("frame", ["hello", "[]", '{"id": "no", "text": "a"}', '{"id": "00", "text": 1}', b"a"])
def test_chat_closes_a_socket_that_sends_a_malformed_message_and_says_why(chat, frame):
    with enter(chat.ports[0], "malformed") as ann:
        ann.send(frame)
        with pytest.raises(ConnectionClosedError, match="a message must be"):
            receive(ann)


# -- in a browser -----------------------------------------------------------------------------------------------------


@pytest.fixture
def visit(chat, browser):
    """Opens a room at the first server.  The page's clock is paused, so a slow host cannot make it change servers."""
    with contextlib.ExitStack() as stack:

        def visit(room):
            page = stack.enter_context(opened(browser, f"http://127.0.0.1:{chat.ports[0]}/{room}", clock="paused"))
            see(page, "#server", f"connected to {chat.ports[0]}")
            return page

        yield visit


def say(page, *texts):
    for text in texts:
        page.fill("input", text)
        page.keyboard.press("Enter")


def see_all(page, selector, texts):
    expect(page.locator(selector)).to_have_text(texts, timeout=PATIENCE_MS)


def test_messages_that_were_sent_during_an_outage_survive_a_reload(chat, visit):
    page = visit("reload")
    with outage(chat):
        say(page, *"12345")
        page.reload()
        see_all(page, "#unsent [title=sending]", [*"12345"])
    see_all(page, "#log p", [*"12345"])
    page.reload()
    see_all(page, "#log p", [*"12345"])
    see_all(page, "#unsent p", [])


def test_page_itself_sends_messages_again_at_the_next_server_and_each_appears_once(chat, visit):
    page = visit("again")
    with outage(chat):
        say(page, "same", "same")
        page.clock.fast_forward(30_000)
        page.clock.run_for(1000)
        see(page, "#server", f"connected to {chat.ports[1]}")
        see_all(page, "#unsent [title=sending]", ["same", "same"])
    say(page, "end")
    see_all(page, "#log p", ["same", "same", "end"])
    see_all(page, "#unsent p", [])


def test_page_moves_to_another_server_within_seconds_if_its_own_is_frozen(chat, visit):
    page, server = visit("frozen"), chat.servers[0]
    server.send_signal(signal.SIGSTOP)
    try:
        os.waitpid(server.pid, os.WUNTRACED)
        say(page, "anyone?")
        page.clock.run_for(4000)
        see(page, "#server", f"connected to {chat.ports[1]}")
        see_all(page, "#log p", ["anyone?"])
    finally:
        server.send_signal(signal.SIGCONT)


def test_page_stays_at_a_server_whose_room_is_quiet(chat, visit):
    page = visit("quiet")
    page.evaluate("void (window.first = socket)")
    for _ in range(2):
        page.clock.run_for(2000)
        page.evaluate("new Promise(resolve => first.addEventListener('message', () => resolve()))")
    assert page.evaluate("socket === first && first.readyState === WebSocket.OPEN")


def test_page_marks_a_message_that_is_too_large_and_sends_the_next(visit):
    page = visit("large")
    page.add_style_tag(content="#unsent { display: none }")  # Laying out these texts takes seconds.
    for size in (3 << 20, 6 << 20):  # For the store, and for the browser's storage.
        page.evaluate(f"post('x'.repeat({size}))")
    say(page, "small")
    see_all(page, "#log p", ["small"])
    expect(page.locator("#unsent [title^='not sent: ']")).to_have_count(2, timeout=PATIENCE_MS)
    page.reload()
    see_all(page, "#log p", ["small"])
    see_all(page, "#unsent p", [])


def test_page_fits_a_phone_names_its_room_and_follows_new_messages_unless_scrolled_back(chat, browser):
    room = "caf%C3%A9%20%3Cb%3E"
    with browser.new_context(viewport={"width": 360, "height": 640}, is_mobile=True) as phone:
        page = browsers.window(phone, f"http://127.0.0.1:{chat.ports[0]}/{room}")
        assert page.inner_text("h1") == page.title() == "café <b>"
        with enter(chat.ports[1], room) as bob:
            for number in range(40):
                send(bob, f"{number}. {'x' * 100}")
            expect(page.get_by_text("39. ")).to_be_in_viewport(timeout=PATIENCE_MS)
            expect(page.locator("input")).to_be_in_viewport(timeout=PATIENCE_MS)
            assert page.evaluate("[innerWidth, document.querySelector('#log').scrollWidth <= 360]") == [360, True]
            page.locator("#log p").first.scroll_into_view_if_needed()
            send(bob, "news")
            see(page, "#log", "news")
            expect(page.locator("#log p").first).to_be_in_viewport(timeout=PATIENCE_MS)
        say(page, "mine")
        expect(page.locator("#log").get_by_text("mine")).to_be_in_viewport(timeout=PATIENCE_MS)
        page.goto(f"http://127.0.0.1:{chat.ports[0]}/100%")
        assert page.inner_text("h1") == "100%"
