"""Django, SQLAlchemy and Celery work under Sentry's SDK, which wraps their internals.  Its events go nowhere."""

import subprocess
import sys

import pytest

from support.extras import import_large

pytestmark = [pytest.mark.process, pytest.mark.slow]

# `has_traced` shows that its integration was active.
SENTRY = """
import sentry_sdk
from sentry_sdk.transport import Transport
from raftplug import Node

sent = []

class Discard(Transport):
    def capture_envelope(self, envelope):
        sent.append(envelope.serialize())

def has_traced(text):
    sentry_sdk.flush()
    return any(text.encode() in each for each in sent)

sentry_sdk.init("http://key@127.0.0.1:9/1", transport=Discard, traces_sample_rate=1.0)

def start(machine):
    return Node("n1", peers=["n1"], url="memory://shop", groups={machine: machine}, data_dir="data", bootstrap=True)

def traced():
    if hasattr(sentry_sdk, "start_transaction"):
        return sentry_sdk.start_transaction(name="job")
    return sentry_sdk.traces.start_span(name="job")
"""
DJANGO = """
import django
from contextlib import suppress
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, connection, transaction

database = {"ENGINE": "raftplug_sqlite.django", "NAME": "sqlite", "OPTIONS": {"url": "memory://shop"}}
applications = ["django.contrib.auth", "django.contrib.contenttypes"]
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=applications)
django.setup()
from django.contrib.auth.models import Group

with start("sqlite"), traced():
    call_command("migrate", verbosity=0)
    assert Group.objects.get_or_create(name="a")[1]
    Group.objects.bulk_create(Group(name=name) for name in "bcd")
    with transaction.atomic():
        assert Group.objects.filter(name="d").delete()[0] == 1
        with suppress(IntegrityError), transaction.atomic():
            Group.objects.create(name="undone")
            Group.objects.create(name="a")
    assert list(Group.objects.order_by("name").values_list("name", flat=True)) == list("abc")
    connection.close()
assert has_traced("auth_group")
"""
SQLALCHEMY = """
import sqlalchemy as sa

engine = sa.create_engine("sqlite+raftplug:///sqlite?url=memory://shop")
with start("sqlite"), traced():
    with engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE orders (item)")
        db.exec_driver_sql("INSERT INTO orders VALUES (?)", [("lamp",), ("desk",)])
        with db.begin_nested() as savepoint:
            db.exec_driver_sql("DELETE FROM orders")
            savepoint.rollback()
    with engine.connect() as db:
        assert db.scalars(sa.text("SELECT item FROM orders ORDER BY 1")).all() == ["desk", "lamp"]
    engine.dispose()
assert has_traced("FROM orders")
"""
CELERY = """
import raftplug_queue.celery
from celery import VERSION, Celery, chord, group
from celery.contrib.testing.worker import start_worker

app = Celery("shop", broker="raftplug+memory://shop", backend="raftplug://")

@app.task(name="add", bind=True)
def add(self, *numbers, retries=0):
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    return sum(numbers)

@app.task(name="echo")
def echo(value):
    return value

with start("queue"), start_worker(app, perform_ping_check=False):
    with traced():
        results = [
            add.delay(1, 2, retries=1),
            (add.s(1, 2) | add.s(3)).delay(),
            group(add.s(number) for number in range(3)).delay(),
            chord([add.si(1) | add.si(2), add.si(4)], echo.s()).delay(),
        ]
        expected = [3, 6, [0, 1, 2], [2, 4]]
        if VERSION >= (5, 7):  # Earlier versions give this chord the size of its inner group, with any backend.
            results.append(chord([add.si(1) | group(add.si(2), add.si(3)), add.si(4)], echo.s()).delay())
            expected.append([[2, 3], 4])
    assert [each.get(60, disable_sync_subtasks=False) for each in results] == expected
    assert isinstance(add.delay("text").get(60, propagate=False, disable_sync_subtasks=False), TypeError)
assert has_traced("queue.process") and has_traced("TypeError")
"""


@pytest.mark.parametrize("program", [DJANGO, SQLALCHEMY, CELERY], ids=["Django", "SQLAlchemy", "Celery"])
def test_ordinary_operations_work_while_sentry_traces_them(program, tmp_path):
    import_large("sentry_sdk")
    done = subprocess.run([sys.executable, "-c", SENTRY + program], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
