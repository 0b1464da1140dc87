"""Tests the status page at / in Chromium."""

from __future__ import annotations

import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from etcd_oracle import free_ports
from lossy_proxy import LossyProxy
from raftplug_kv import KV, DistributedDict
from raftplug_kv.client import delete
from served import Served, ask, served, wait_until_ready

from raftplug import Client, Gauge, Node, StateMachine
from raftplug.kit.listener import reload_all
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer
from support import browsers
from support.browsers import PATIENCE_MS, expect, opened, see, window
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]
browser = browsers.browser

# Headless Chromium never hides a page.
SET_HIDDEN = """(value) => {
  Object.defineProperty(document, "hidden", { value, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
  return document.title;
}"""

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


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with served(tmp_path_factory.mktemp("page"), 3) as found:
        yield found


def store_many(url, hundreds):
    """Store the keys k/000, k/001 and so on."""
    for hundred in range(hundreds):
        assert ask(f"{url}/key", {f"k/{hundred}{number:02}": "1" for number in range(100)})[0] == 200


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
        page.close()


def test_page_of_an_unknown_group_says_so_in_its_headline(cluster, browser):
    with opened(browser, f"{cluster.urls['n1']}/?group=nosuch") as page:
        see(page, "#headline", "No such group")
        assert page.title() == "No such group · raftplug"
        see(page, "#quorum", "knows no group 'nosuch'")
        assert page.locator("#nodes").is_hidden()


def test_page_blames_a_revoked_token_and_not_its_node(tmp_path, browser):
    file = tmp_path / "tokens"
    file.write_text("secret-of-the-shop read")
    with (
        served(tmp_path / "data", more=f"?tokens={file}") as cluster,
        opened(browser, cluster.urls["n1"], clock="running") as page,
    ):
        page.fill("#token", "secret-of-the-shop")
        page.keyboard.press("Enter")
        see(page, "#headline", "n1 leads")
        file.write_text("the-next-secret-of-the-shop read")
        assert reload_all() == []
        see(page, "#refused", "Invalid token")
        page.clock.run_for(10_000)
        assert page.inner_text("#headline") == "This page needs a token"
        assert "revoked" in page.inner_text("#quorum") and page.inner_text("#live") == "not live"
        page.fill("#token", "the-next-secret-of-the-shop")
        page.keyboard.press("Enter")
        see(page, "#headline", "n1 leads")
        see(page, "#live", "live, revision")


def test_the_page_shows_node_0_as_the_leader(tmp_path, browser):
    with served(tmp_path, ids=[0]) as cluster:
        page = opened(browser, cluster.urls[0])
        see(page, "#headline", "0 leads")
        assert "∞" not in page.inner_text("#plots")  # The first sample gives no rate yet.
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
        see(page, "#live", "not live")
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
            see(page, "#quorum", "Redis reports errors")
            see(page, "#problems", "raise its maxmemory")
            assert "null" not in page.inner_text("body")
            admin.config_set("maxmemory", 0)
            see(page, "#headline", "leads")
            page.close()
        finally:
            for id in list(cluster.nodes):
                cluster.stop(id)


@pytest.mark.parametrize("is_loading", [False, True], ids=["idle", "while it loads the keys"])
def test_page_loads_the_remaining_keys_when_all_shown_keys_are_deleted(tmp_path, browser, is_loading):
    with served(tmp_path) as cluster, opened(browser, cluster.urls["n1"]) as page:
        store_many(cluster.urls["n1"], 3)
        page.fill("#prefix", "k/")
        see(page, "#count", "300")
        see(page, "#live", "live, revision")
        held = []
        if is_loading:
            page.route("**/keys?*", lambda route: held.append((route, route.fetch())), times=1)
            ask(f"{cluster.urls['n1']}/key", {"k/000": "2"})
            wait_until(lambda: held, "a listing from before the deletion", lambda: page.wait_for_timeout(20))
        with Client(cluster._hub) as client:
            KV(client).txn([], success=[delete(b"k/000", b"k/250")])
        for route, response in held:
            route.fulfill(response=response)
        see(page, "#keys tbody tr:first-child", "k/250")
        expect(page.locator("#keys td:nth-child(2)")).to_have_text(["1"] * 50, timeout=PATIENCE_MS)
        expect(page.locator("#count")).to_have_text("50")


def test_expanded_value_stays_open_when_another_key_is_deleted_or_it_changes(tmp_path, browser):
    with served(tmp_path) as cluster:
        url = cluster.urls["n1"]
        store_many(url, 2)
        ask(f"{url}/key", {"k/001": "x" * 500})
        with opened(browser, url) as page:
            see(page, "#live", "live, revision")
            page.locator("summary").press("Enter")
            ask(f"{url}/key/k/000", method="DELETE")
            see(page, "#keys tbody tr:last-child", "k/100")
            assert page.locator("pre").is_visible() and page.evaluate("document.activeElement.tagName") == "SUMMARY"
            ask(f"{url}/key", {"k/001": "y" * 500})
            see(page, "pre", "yyy")
            assert page.locator("pre").is_visible()


@pytest.mark.parametrize("count", [3, 6])
def test_several_windows_of_one_node_all_show_a_new_key(tmp_path, browser, count):
    with served(tmp_path) as cluster, browser.new_context() as profile:
        url, pages = cluster.urls["n1"], []
        store_many(url, 2)
        for _ in range(count):
            pages.append(window(profile, url))
            see(pages[-1], "#count", "200")
        ask(f"{url}/key", {"added": "1"})
        for page in pages:
            see(page, "#keys tbody tr:first-child", "added")
            see(page, "#count", "201")


def test_page_reconnects_after_a_proxy_has_swallowed_its_requests(tmp_path, browser):
    with (
        served(tmp_path) as cluster,
        LossyProxy(cluster.urls["n1"]) as proxy,
        opened(browser, proxy.url, clock="running") as page,
    ):
        see(page, "#headline", "n1 leads")
        see(page, "#live", "live, revision")
        proxy.is_lossy = True
        page.clock.run_for(12_000)
        see(page, "#headline", "This page is out of date")
        wait_until(lambda: any(each.startswith(b"GET /status") for each in proxy.swallowed), "a lost request")
        ask(f"{cluster.urls['n1']}/key", {"meanwhile": "1"})
        proxy.is_lossy = False
        page.clock.run_for(4000)
        see(page, "#headline", "n1 leads")
        see(page, "#keys", "meanwhile")
        see(page, "#live", "live, revision")


def test_keys_are_not_marked_as_live_while_their_requests_get_no_response(tmp_path, browser):
    with served(tmp_path) as cluster, opened(browser, cluster.urls["n1"], clock="running") as page:
        see(page, "#live", "live, revision")
        page.evaluate("""() => {
          const original = fetch;
          window.mend = () => void (fetch = original);
          fetch = (path, options) => {
            if (!path.startsWith("/keys")) return original(path, options);
            window.isLost = true;
            return new Promise((_, reject) => options.signal.addEventListener("abort", reject));
          };
        }""")
        ask(f"{cluster.urls['n1']}/key", {"added": "1"})
        wait_until(lambda: page.evaluate("window.isLost"), "a lost request")
        page.clock.run_for(4000)
        see(page, "#headline", "n1 leads")
        assert page.inner_text("#live") == "not live"
        page.evaluate("mend()")
        page.clock.run_for(4000)
        see(page, "#keys", "added")
        see(page, "#live", "live, revision")


def test_hidden_page_raises_no_alarm_and_catches_up_when_it_is_shown(tmp_path, browser):
    with served(tmp_path) as cluster, opened(browser, cluster.urls["n1"], clock="running") as page:
        hide_if_current = f"document.title === 'n1 leads · raftplug' && ({SET_HIDDEN})(true)"
        wait_until(lambda: page.evaluate(hide_if_current), "a current page")
        page.clock.run_for(7000)
        assert page.title() == "n1 leads · raftplug"
        ask(f"{cluster.urls['n1']}/key", {"meanwhile": "1"})
        assert page.evaluate(SET_HIDDEN, False) == "n1 leads · raftplug"
        see(page, "#keys", "meanwhile")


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
    see(page, "#quorum", "Redis cannot be reached")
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
