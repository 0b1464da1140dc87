"""A new Wagtail site is migrated on three nodes, and publishes pages under uWSGI through a rolling restart.

python plugins/raftplug-sqlite/tests/wagtail_site.py [PAGES]

Needs the programs `wagtail` and `uwsgi`.  Also prints the mean cost of publishing a page over PAGES pages (default 30),
compared with Django's SQLite backend on a copy of the database.
"""

import itertools
import json
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, HTTPRedirectHandler, ProxyHandler, build_opener

import psutil
from raftplug_sqlite import connect

from raftplug.testing import NodeProcesses

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.waiting import wait_until

WORKERS, EDITORS = 4, 3
SETTINGS = """
from .base import *

SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["127.0.0.1"], "mysite.publishing"
DATABASES = {{"default": {database!r}}}
MIDDLEWARE.insert(0, "mysite.publishing.counting")
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
LOGGING = {{"version": 1, "handlers": {{"log": {{"class": "logging.StreamHandler"}}}}, "root": {{"handlers": ["log"]}}}}
"""
PUBLISHING = """
import json, os
from collections import Counter
from django.db import connection
from django.http import HttpResponse
from django.urls import path
from home.models import HomePage
from mysite import urls

def counting(get_response):
    def middleware(request):
        def count(execute, sql, *rest):
            verbs[sql.split()[0].upper()] += 1
            return execute(sql, *rest)

        verbs = Counter()
        with connection.execute_wrapper(count):
            response = get_response(request)
        response["Statements"], response["Worker"] = json.dumps(verbs), os.getpid()
        return response
    return middleware

def publish(request):
    page = HomePage(title=request.POST["title"], slug=request.POST["slug"], live=False)
    HomePage.objects.get(pk=request.POST["parent"]).add_child(instance=page)
    page.save_revision().publish()
    return HttpResponse(page.pk, status=201)

urlpatterns = [path("publish/", publish), *urls.urlpatterns]
"""
# The master has used the database before it forks, so the workers inherit a client.
APPLICATION = """
from mysite.wsgi import application
from django.db import connection
from wagtail.models import Site
import mysite.publishing

assert Site.objects.exists()
connection.close()
"""
USER = "from django.contrib.auth.models import User; User.objects.create_superuser('editor', password='test')"


class _NoRedirects(HTTPRedirectHandler):
    def redirect_request(self, *_):
        return None


class Editor:
    """A logged-in browser.  Each has a separate site section, since concurrent additions under one page can collide."""

    def __init__(self, url, name):
        self.url, self.name, self.slugs, self.workers, self.statements = url, name, [], set(), Counter()
        self._cookies = CookieJar()
        self._opener = build_opener(ProxyHandler({}), _NoRedirects, HTTPCookieProcessor(self._cookies))
        self.request("/admin/login/", 200)
        self.request("/admin/login/", 302, username="editor", password="test")
        self._section = int(self.request("/publish/", 201, parent=3, title=name, slug=name))

    def request(self, path, status, **form):
        token = {"csrfmiddlewaretoken": next((each.value for each in self._cookies if each.name == "csrftoken"), "")}
        try:
            response = self._opener.open(self.url + path, urlencode(form | token).encode() if form else None, 120)
        except HTTPError as error:
            response = error
        with response:
            assert response.status == status, (path, response.status)
            self.workers.add(response.headers["Worker"])
            self.statements.update(json.loads(response.headers["Statements"]))
            return response.read().decode()

    def _new_page(self):
        self.slugs.append(slug := f"{self.name}x{len(self.slugs)}x")
        return {"title": f"Page {slug}", "slug": slug}

    def publish_in_code(self):
        self.request("/publish/", 201, parent=self._section, **self._new_page())

    def publish_in_admin(self):
        form = {"action-publish": "1", "comments-TOTAL_FORMS": 0, "comments-INITIAL_FORMS": 0}
        self.request(f"/admin/pages/add/home/homepage/{self._section}/", 302, **self._new_page(), **form)

    def require_pages(self):
        for slug in self.slugs:
            assert f"Page {slug}" in self.request(f"/{self.name}/{slug}/", 200)
            assert f"/{self.name}/{slug}/" in self.request(f"/search/?query={slug}", 200)


def make_site(site, url):
    site.mkdir()
    subprocess.run(["wagtail", "start", "mysite", site], check=True, stdout=subprocess.DEVNULL)
    for name, database in {
        "group": {
            "ENGINE": "raftplug_sqlite.django",
            "NAME": "default",
            "OPTIONS": {"url": url, "postpone_turn": True},  # As in the manual's table of costs.
        },
        "local": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(site / "db.sqlite3")},
    }.items():
        (site / f"mysite/settings/{name}.py").write_text(SETTINGS.format(database=database))
    (site / "mysite/publishing.py").write_text(PUBLISHING)
    (site / "application.py").write_text(APPLICATION)


def manage(site, *arguments):
    command = [sys.executable, "manage.py", *arguments, "-v0", "--settings=mysite.settings.group"]
    subprocess.run(command, cwd=site, check=True)


@contextmanager
def serving(site, settings):
    """Yields uWSGI's URL and its master process."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = ["uwsgi", "--master", f"--processes={WORKERS}", "--module=application", "--need-app", "--die-on-term"]
        command += [f"--http-socket=fd://{listener.fileno()}", f"--virtualenv={sys.prefix}", "--disable-logging"]
        command += [f"--env=DJANGO_SETTINGS_MODULE=mysite.settings.{settings}", f"--logto={site}/{settings}.log"]
        with subprocess.Popen(command, cwd=site, pass_fds=[listener.fileno()], stdin=subprocess.DEVNULL) as master:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            listener.close()  # So that requests fail immediately if uWSGI exits.
            try:
                yield url, psutil.Process(master.pid)
            except BaseException:
                print((site / f"{settings}.log").read_text()[-10_000:], file=sys.stderr)
                raise
            finally:
                master.terminate()


def restart_under_load(cluster, url):
    def work(editor):
        for publish in itertools.cycle([editor.publish_in_admin, editor.publish_in_code]):
            if over.is_set():
                break
            publish()

    def await_pages():
        goal = sum(len(each.slugs) for each in editors) + 4 * EDITORS
        while sum(len(each.slugs) for each in editors) < goal and not any(each.done() for each in running):
            time.sleep(0.05)

    editors, over = [Editor(url, f"editor{number}") for number in range(EDITORS)], threading.Event()
    with ThreadPoolExecutor(EDITORS) as pool:
        running = [pool.submit(work, each) for each in editors]
        try:
            leader = cluster.leader()
            for id in sorted(cluster.nodes, key=lambda id: id != leader):
                await_pages()
                assert cluster.nodes[id].end(signal.SIGTERM) == 0
                await_pages()
                cluster.restart(id)
                count_pages(cluster, id)
            await_pages()
        finally:
            over.set()
        for each in running:
            each.result()
        list(pool.map(Editor.require_pages, editors))
    pages, workers = sum(len(each.slugs) for each in editors), set().union(*(each.workers for each in editors))
    assert 1 < len(workers) <= WORKERS
    assert [count_pages(cluster, id) for id in cluster.nodes] == [pages] * 3
    print(f"{pages} pages were published by {len(workers)} workers through a rolling restart; no request failed")


def count_pages(cluster, id):
    """Count the published pages on one node, after that node has caught up."""
    sql = "select count(*) from wagtailcore_page where live and title like 'Page editor%'"
    return cluster.client.read({"op": "query", "sql": sql, "parameters": [], "steps": 10**8}, 120, at=id)["rows"][0][0]


def measure(url, master, pages, cluster=None):
    """For each way to publish, the statements, commits and milliseconds of CPU per page."""

    def totals():
        parts = {"client": master.children()}
        if cluster:
            parts["nodes"] = [psutil.Process(each.process.pid) for each in cluster.nodes.values()]
            parts["Redis"] = [psutil.Process(cluster.server.pid)]
        used = {name: 1000 * sum(sum(each.cpu_times()[:2]) for each in part) for name, part in parts.items()}
        verbs, nodes = editor.statements, cluster.client.status()["nodes"] if cluster else []
        return Counter(
            **used,
            total=sum(used.values()),
            commits=sum(sum(each["metrics"]["commit"]["counts"]) for each in nodes),
            entries=max((each["commit"] for each in nodes), default=0),
            statements=verbs.total(),
            writes=verbs["INSERT"] + verbs["UPDATE"] + verbs["DELETE"],
            transactions=verbs["BEGIN"],
        )

    editor, costs = Editor(url, "measured"), {}
    for way, publish in {"code": editor.publish_in_code, "admin": editor.publish_in_admin}.items():
        editor.workers.clear()
        wait_until(lambda publish=publish: publish() or len(editor.workers) == WORKERS, "a request in each worker")
        before = totals()
        for _ in range(pages):
            publish()
        costs[way] = {name: value / pages for name, value in (totals() - before).items()}
    return costs


def compare(site, group, pages, core):
    with serving(site, "local") as (url, master):
        local = measure(url, master, pages)
    columns = "statements", "writes", "transactions", "commits", "entries", "client", "nodes", "Redis", "total"
    print(f"the mean of {pages} pages, with the {core} core")
    print("per page; CPU in ms".ljust(20), *(each.rjust(12) for each in columns))
    for way in group:
        for name, costs in ("local", local[way]), ("raftplug", group[way]):
            print(f"{way}, {name}".ljust(20), *(f"{costs.get(each, 0):12.1f}" for each in columns))
        print(f"{way}: {group[way]['total'] / local[way]['total']:.1f} times the CPU of a local SQLite")


def run(pages):
    with NodeProcesses("sqlite") as cluster:
        make_site(site := cluster.directory / "site", cluster.url)
        manage(site, "migrate")
        manage(site, "shell", "-c", USER)
        with closing(connect(cluster.client)) as db, closing(sqlite3.connect(site / "db.sqlite3")) as copy:
            db.backup(copy)
        with serving(site, "group") as (url, master):
            costs = measure(url, master, pages, cluster)
            compare(site, costs, pages, cluster.client.status()["nodes"][0]["core"])
            restart_under_load(cluster, url)


if __name__ == "__main__":
    run(int(sys.argv[1]) if sys.argv[1:] else 30)
