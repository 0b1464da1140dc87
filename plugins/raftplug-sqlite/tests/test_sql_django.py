"""Runs a Django project with the manual's `DATABASES` setting in subprocesses, against three in-process nodes."""

import re
import subprocess
import sys
from contextlib import closing

import pytest
from raftplug_sqlite import connect

from raftplug.testing import ThreeNodes
from support import servers
from support.pages import DOCS

pytestmark = [pytest.mark.process, pytest.mark.server]
valkey_server = servers.valkey_server

APPLICATION = """
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.db import IntegrityError, connection, transaction
from django.test import Client
from django.utils import timezone

call_command("migrate", verbosity=0)
browser = Client(headers={"host": "localhost"})
browser.force_login(User.objects.create_superuser("root", last_name="0"))
assert browser.post("/admin/auth/group/add/", {"name": "admin"}).status_code == 302
assert User.objects.filter(date_joined__date__lte=timezone.localdate(), username__iregex="^RO").order_by("?").first()

with transaction.atomic():
    Group.objects.create(name="kept")
    with suppress(IntegrityError), transaction.atomic():
        Group.objects.create(name="undone")
        input("kill the leader\\n")
        Group.objects.create(name="kept")
with suppress(IntegrityError), transaction.atomic():
    Group.objects.create(name="dangling").user_set.add(99)

large = Group.objects.bulk_create(Group(name=f"large{number}".ljust(100_000)) for number in range(200))
assert Group.objects.filter(pk__in=[each.pk for each in large]).delete()[0] == 200
assert browser.get("/admin/auth/group/", {"q": "x" * 1200}).status_code == 200
assert User.objects.filter(pk__in=range(40_000)).update(first_name="x" * 1300) == 1
assert User.objects.get(pk__in=range(40_000), first_name__icontains="X" * 1200)

def increment(_):
    with transaction.atomic():
        User.objects.update(last_name=int(User.objects.select_for_update().get().last_name) + 1)
    connection.close()

child = os.fork()
increment(0)
with ThreadPoolExecutor(3) as pool:
    list(pool.map(increment, range(6)))
os.waitpid(child, 0) if child else os._exit(0)
call_command("dbshell", "--", "insert into auth_group(name) values('shell')")
"""
TESTS = """
import unittest
from django import test
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured

class Flushes(test.TransactionTestCase):
    def test(self):
        assert not User.objects.exists() and User.objects.create(username="test")

class Other(Flushes):
    pass

class Plain(unittest.TestCase):
    def test(self):
        self.assertRaises(ImproperlyConfigured, User.objects.all().delete)
"""


@pytest.mark.slow
@pytest.mark.every_commit
def test_django_project_survives_a_leader_crash_and_its_tests_do_not_touch_real_data(valkey_server, tmp_path):
    def python(*arguments):
        subprocess.run([sys.executable, *arguments], cwd=tmp_path, check=True)

    def configure(text):
        with (tmp_path / "mysite/settings.py").open("a") as file:
            print(text, file=file)

    python("-m", "django", "startproject", "mysite", ".")
    databases = re.search(r"(?ms)^DATABASES.*?^}", (DOCS / "django.md").read_text())[0]
    configure(databases.replace("redis://127.0.0.1:6379", valkey_server.url).replace('"sqlite"', '"default"'))
    (tmp_path / "application.py").write_text(APPLICATION)
    (tmp_path / "tests.py").write_text(TESTS)
    with ThreeNodes("sqlite", url=valkey_server.url) as three, closing(connect(three.client)) as db:
        command = [sys.executable, "manage.py", "shell", "-v0", "-c", "import application"]
        with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as application:
            assert application.stdout.readline() == b"kill the leader\n"
            three.kill(three.client.status()["leader"])
            application.communicate(b"\n")
        assert application.returncode == 0
        python("manage.py", "test", "tests.Flushes")
        python("manage.py", "test", "tests.Plain")
        configure('DATABASES["default"]["TEST"] = {"NAME": "default"}')
        python("manage.py", "test", "--parallel=2", "tests.Flushes", "tests.Other")
        assert db.execute("select username, last_name from auth_user").fetchall() == [("root", "14")]
        assert db.execute("select name from auth_group order by 1").fetchall() == [("admin",), ("kept",), ("shell",)]
