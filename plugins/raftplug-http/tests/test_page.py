"""Tests the status page at / in Chromium."""

from __future__ import annotations

import shutil
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from etcd_oracle import free_ports
from raftplug_kv import KV, DistributedDict
from raftplug_kv.client import delete
from served import Served, ask, served, wait_until_ready

from raftplug import Client, Gauge, Node, StateMachine
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer
from support.extras import import_large

PATIENCE_MS = 60_000
CHROMIUM = shutil.which("chromium")
pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed"),
]

CONTRAST = """() => {
  const luminance = (color) => {
    const [r, g, b] = color.match(/[\\d.]+/g).slice(0, 3).map((each) => each / 255)
      .map((each) => (each <= 0.04045 ? each / 12.92 : ((each + 0.055) / 1.055) ** 2.4));
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const paper = luminance(getComputedStyle(document.body).backgroundColor);
  const texts = [...document.querySelectorAll("body *")].filter((each) =>
    each.checkVisibility() && [...each.childNodes].some((node) => node.nodeType === 3 && node.data.trim()));
  return Math.min(...texts.map((each) => {
    const ink = luminance(getComputedStyle(each).color);
    return (Math.max(ink, paper) + 0.05) / (Math.min(ink, paper) + 0.05);
  }));
}"""


class Sum(StateMachine):
    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: int) -> None:
        self.value += transition


def expect(locator):
    return import_large("playwright.sync_api").expect(locator)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with import_large("playwright.sync_api").sync_playwright() as driver:
        found = driver.chromium.launch(executable_path=CHROMIUM)
        yield found
        found.close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with served(tmp_path_factory.mktemp("page"), 3) as found:
        yield found


def opened(browser: Any, url: str) -> Any:
    """Open the URL in a new page.  Any JavaScript error fails the test."""
    page = browser.new_context().new_page()
    page.set_default_timeout(PATIENCE_MS)
    page.on("pageerror", lambda error: pytest.fail(str(error)))
    page.goto(url)
    return page


def see(page: Any, selector: str, text: str) -> None:
    expect(page.locator(selector)).to_contain_text(text, timeout=PATIENCE_MS)


@pytest.mark.every_commit
def test_page_shows_the_leader_and_nodes_and_updates_keys_live(cluster: Served, browser: Any) -> None:
    one, other, _ = cluster.urls.values()
    page = opened(browser, one)
    see(page, "#headline", "leads")
    see(page, "#quorum", "3 of 3 nodes up · survives 1 more failure")
    see(page, "#groups tbody", "3 of 3")
    see(page, "#hosts tbody tr:nth-child(2)", other)
    see(page, "#empty", "There are no keys yet.")
    see(page, "#live", "live")
    ask(f"{other}/key", {"a/1": "first", "a/2": "x" * 500, "b": "<b>third</b>"})
    see(page, "#keys tbody tr:nth-child(3)", "<b>third</b>")
    page.fill("#prefix", "a/")
    see(page, "#count", "2")
    page.locator("summary").press("Enter")
    ask(f"{other}/key", {"a/1": "changed"})
    see(page, "#keys", "changed")
    expect(page.locator("pre")).to_be_visible(timeout=PATIENCE_MS)  # An expanded value stays expanded.
    assert page.evaluate("document.activeElement.tagName") == "SUMMARY"
    ask(f"{other}/key/a/2", method="DELETE")
    see(page, "#count", "1")
    page.fill("#prefix", "c")
    see(page, "#empty", "No key has this prefix.")
    page.close()


def test_page_fits_narrow_and_wide_screens_and_has_enough_contrast_in_both_themes(
    cluster: Served, browser: Any
) -> None:
    page = opened(browser, cluster.urls["n1"])
    see(page, "#headline", "leads")
    see(page, "#live", "live")
    for width in (360, 1440):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.evaluate("document.documentElement.scrollWidth") == width
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            assert page.evaluate(CONTRAST) >= 4.5, scheme
    page.close()


def test_page_rejects_a_wrong_token_and_loads_with_a_valid_token(tmp_path: Path, browser: Any) -> None:
    file = tmp_path / "tokens"
    file.write_text("secret-of-the-shop admin")
    with served(tmp_path / "data", more=f"?tokens={file}") as cluster:
        page = opened(browser, cluster.urls["n1"])
        page.fill("#token", "wrong €")
        page.keyboard.press("Enter")
        see(page, "#refused", "Invalid token")
        page.fill("#token", "secret-of-the-shop")
        page.keyboard.press("Enter")
        see(page, "#headline", "n1 leads")
        see(page, "#live", "live")
        page.close()


def test_page_decodes_msgpack_values_and_shows_binary_values_as_base64(tmp_path: Path, browser: Any) -> None:
    with served(tmp_path) as cluster, Client(**cluster.nodes["n1"].client_options()) as client:
        url = cluster.urls["n1"]
        settings = DistributedDict(client, "a/")
        settings["1"] = 55  # In msgpack, the byte of the digit 7.
        page = opened(browser, url)
        see(page, "#live", "live")
        settings.update({"2": 56, "3": "55", "4": {"é": [None, 1.5]}, "5": 2**63 + 1, "6": "gone"})
        del settings["6"]
        KV(client).put(b"b", b"7")
        KV(client).put(b"c", b"\xff")
        shown = ["55", "56", '"55"', '{"é": [null, 1.5]}', str(2**63 + 1), "7", '{"base64": "/w=="}']
        values = expect(page.locator("#keys td:nth-child(2)"))
        values.to_have_text(shown, timeout=PATIENCE_MS)
        page.reload()
        values.to_have_text(shown, timeout=PATIENCE_MS)
        assert ask(f"{url}/keys")[1]["keys"][0]["value"] == "7"  # Programs still get the stored bytes.
        page.close()


def test_group_link_shows_the_health_of_another_group_but_not_its_data(tmp_path, browser, monkeypatch):
    sqlite = pytest.importorskip("raftplug_sqlite.dbapi")
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    groups = {"default": "kv", "other": "kv", "sql": "sqlite", "unopened": "kv"}
    options = {"url": f"memory://{tmp_path.name}", "data_dir": tmp_path, "bootstrap": True, "serve": [url]}
    with Node("n1", peers=["n1"], groups=groups, **options) as node:
        wait_until_ready(url)
        ask(f"{url}/key", {"mine": "1"})
        with Client(group="other", **node.client_options()) as client:
            KV(client).put(b"secret", b"secret")
        page = opened(browser, url)
        see(page, "#groups", f"SQLite {sqlite.sqlite_version}")
        page.get_by_role("link", name="sql").click()
        see(page, "#headline", "n1 leads sql")
        see(page, "#hosts", f"SQLite {sqlite.sqlite_version}")
        assert page.locator("#browser").is_hidden()
        for route in ("status", "keys"):
            status, found = ask(f"{url}/{route}?group=other")
            assert status == 200 and "secret" not in str(found)
        monkeypatch.setattr("raftplug_http.cluster._MAX_OPEN", 1)
        assert ask(f"{url}/status?group=unopened")[0] == 429
        page.get_by_role("link", name="default").click()
        see(page, "#keys", "mine")
        page.goto(f"{url}/?group=missing")
        see(page, "#connection", "knows no group 'missing'")
        page.close()


def test_the_page_shows_node_0_as_the_leader(tmp_path, browser):
    with served(tmp_path, ids=[0]) as cluster:
        page = opened(browser, cluster.urls[0])
        see(page, "#headline", "0 leads")
        page.close()


def test_page_shows_gauges_and_hides_the_key_browser_if_the_machine_is_not_kv(tmp_path: Path, browser: Any) -> None:
    class Measured(Sum):
        def state_gauges(self):
            return [Gauge("depth", 1234, {"tube": "<b>mail</b>"}), Gauge("no name", 1)]

    with served(tmp_path, machine=Measured) as cluster:
        page = opened(browser, cluster.urls["n1"])
        see(page, "#gauges tbody", "depthtube=<b>mail</b>1,234")
        see(page, "#gauges ul", "default: invalid name 'no name'")
        see(page, "#headline", "n1 leads")
        expect(page.locator("#browser")).to_be_hidden(timeout=PATIENCE_MS)
        assert b"raftplug_is_leader" in urllib.request.urlopen(f"{cluster.urls['n1']}/metrics", timeout=30).read()
        page.close()


def test_page_shows_the_problem_its_remedy_and_the_keys_while_quorum_is_lost(tmp_path: Path, browser: Any) -> None:
    with served(tmp_path, 3) as cluster:
        ask(f"{cluster.urls['n1']}/key", {"kept": "1"})
        page = opened(browser, cluster.urls["n1"])
        see(page, "#headline", "leads")
        for id in ("n2", "n3"):
            cluster.stop(id)
        see(page, "#headline", "Waiting for quorum")
        see(page, "#quorum", "no quorum (n2: not heard, n3: not heard)")
        see(page, "#problems", "n2: down: no response")
        see(page, "#problems", "restart it with its existing data directory")
        see(page, "#alarm", "group default is unavailable")
        see(page, "#groups .unavailable", "no quorum")
        see(page, "#hosts tbody tr:nth-child(2).silent", cluster.urls["n2"])
        page.reload()
        see(page, "#headline", "Waiting for quorum")
        see(page, "#keys", "kept")
        cluster.start("n2")
        see(page, "#headline", "leads")
        cluster.stop("n1")
        see(page, "#connection", "no connection")
        page.close()


def test_page_reports_that_redis_has_reached_maxmemory(tmp_path: Path, browser: Any) -> None:
    with EmbeddedServer(real=True) as server, redis.Redis.from_url(server.url) as admin:
        cluster = Served(tmp_path, 3, "", "http", Sum)
        cluster._hub = server.url
        try:
            for id in cluster.urls:
                cluster.start(id)
            page = opened(browser, cluster.urls["n1"])
            see(page, "#headline", "leads")
            admin.config_set("maxmemory", 1)
            see(page, "#quorum", "redis_error")
            see(page, "#problems", "raise its maxmemory")
            assert "null" not in page.inner_text("body")
            admin.config_set("maxmemory", 0)
            see(page, "#headline", "leads")
            page.close()
        finally:
            for id in list(cluster.nodes):
                cluster.stop(id)


@pytest.mark.parametrize("is_counting", [False, True], ids=["idle", "while it counts the keys"])
def test_page_loads_the_remaining_keys_when_all_shown_keys_are_deleted(tmp_path, browser, is_counting):
    with served(tmp_path) as cluster:
        for hundred in range(3):
            keys = {f"k/{hundred}{number:02}": "1" for number in range(100)}
            assert ask(f"{cluster.urls['n1']}/key", keys)[0] < 300
        page = opened(browser, cluster.urls["n1"])
        page.fill("#prefix", "k/")
        see(page, "#count", "300")
        see(page, "#live", "live, revision")
        held = []
        if is_counting:
            page.route("**/keys?*limit=0*", lambda route: held.append(route), times=1)
            with page.expect_request("**/keys?*limit=0*"):
                ask(f"{cluster.urls['n1']}/key", {"k/000": "2"})
        with Client(cluster._hub) as client:
            KV(client).txn([], success=[delete(b"k/000", b"k/250")])
            see(page, "#live", f"live, revision {KV(client).revision()}")
        assert len(held) == is_counting
        for route in held:
            route.continue_()
        see(page, "#keys tbody tr:first-child", "k/250")
        expect(page.locator("#keys tbody tr")).to_have_count(50)
        expect(page.locator("#count")).to_have_text("50")
        page.close()


@pytest.fixture
def processes(tmp_path):
    """Three node processes that serve HTTP, with their URLs in the attribute `urls`."""
    urls = {f"n{number}": f"http://127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    with NodeProcesses("kv", directory=tmp_path, options=lambda id: ["--serve", urls[id]]) as cluster:
        cluster.urls = urls
        yield cluster


def test_page_says_that_it_is_out_of_date_and_links_to_other_nodes_if_its_node_hangs_or_dies(processes, browser):
    page = opened(browser, processes.urls["n1"])
    for fail in (processes.pause, processes.kill):
        see(page, "#quorum", "3 of 3 nodes up")
        see(page, "#live", "live, revision")
        fail("n1")
        see(page, "#headline", "This page is out of date")
        assert page.title() == "Out of date · raftplug"
        assert page.inner_text("#live") == "not live" and "nodes up" not in page.inner_text("body")
        links = [each.get_attribute("href") for each in page.locator("#elsewhere a").all()]
        assert links == [processes.urls["n2"], processes.urls["n3"]]
        if fail == processes.pause:
            processes.resume("n1")
    page.close()


def test_page_says_that_the_cluster_cannot_be_reached_while_redis_is_down(processes, browser):
    page = opened(browser, processes.urls["n2" if processes.leader() == "n1" else "n1"])
    see(page, "#quorum", "3 of 3 nodes up")
    page.evaluate("""() => {
      const headline = document.querySelector("#headline");
      window.headlines = [];
      new MutationObserver(() => headlines.push(headline.textContent)).observe(headline, { childList: true });
    }""")
    processes.server.kill()
    see(page, "#headline", "The cluster cannot be reached")
    assert "leads" not in [each.strip() for each in page.evaluate("headlines")]
    processes.server.restart()
    see(page, "#quorum", "3 of 3 nodes up")
    page.close()


def test_open_status_stream_and_page_follow_the_cluster_after_their_node_was_suspended(processes, browser):
    """The suspension outlasts the 5 s after which a node stops polling another group that nobody asks for."""
    options = ["--group", "default=kv", "--group", "other=kv", "--bootstrap", "--peers", "n1,n2,n3"]
    for id, url in processes.urls.items():
        processes.kill(id)
        processes.launch(
            id,
            "node",
            "--id",
            id,
            "--url",
            processes.url,
            "--serve",
            url,
            "--data-dir",
            str(processes.directory / id),
            *options,
        )
    processes.wait_for(*processes.urls)
    page = opened(browser, f"{processes.urls['n1']}/?group=other")
    see(page, "#quorum", "3 of 3 nodes up")
    request = urllib.request.Request(
        f"{processes.urls['n1']}/status?group=other", None, {"Accept": "text/event-stream"}
    )
    with urllib.request.urlopen(request, timeout=60) as stream:
        with processes.paused("n1"):
            time.sleep(7)
        processes.server.kill()
        assert any(b'"is_unreachable":true' in line for line in stream)
    see(page, "#headline", "The cluster cannot be reached")
    page.close()
