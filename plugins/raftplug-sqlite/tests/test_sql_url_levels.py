"""Tests for the `isolation_level` option in a SQLAlchemy URL."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

URL = "sqlite+raftplug://?isolation_level="
LEVELS = ["SERIALIZABLE", "SNAPSHOT", "READ COMMITTED", "AUTOCOMMIT"]


def level_of(db):
    return "AUTOCOMMIT" if db.connection.dbapi_connection.autocommit else db.get_isolation_level()


def check_pool(engine, level):
    """Assert that the pool's only connection has this level, and reverts to it after each use with another level."""
    for other in LEVELS:
        with engine.connect() as db:
            assert level_of(db) == level
            assert level_of(db.execution_options(isolation_level=other)) == other
    with engine.connect() as db:
        assert level_of(db) == level


@pytest.mark.parametrize("text", ["SERIALIZABLE", "snapshot", "READ_COMMITTED", "read+committed", "AUTOCOMMIT"])
def test_pooled_connections_have_the_isolation_level_of_the_url(three, text):
    level = text.upper().replace("_", " ").replace("+", " ")

    async def check_async_pool():
        engine = create_async_engine(URL + text, connect_args={"url": three.client})
        await sa.util.greenlet_spawn(check_pool, engine.sync_engine, level)
        await engine.dispose()

    check_pool(sa.create_engine(URL + text, connect_args={"url": three.client}), level)
    asyncio.run(check_async_pool())


@pytest.mark.parametrize("in_url", LEVELS)
def test_engine_and_connect_arguments_override_the_isolation_level_of_the_url(three, in_url):
    def engine(connect_args, **options):
        return sa.create_engine(URL + in_url, connect_args={"url": three.client, **connect_args}, **options)

    for level in LEVELS:
        check_pool(engine({}, isolation_level=level), level)
        check_pool(engine({"isolation_level": level}), level)
    check_pool(engine({"serializable": True}), "SERIALIZABLE")
    check_pool(engine({"serializable": False}), "READ COMMITTED")
    check_pool(engine({"autocommit": True}), "AUTOCOMMIT")


def test_a_reader_with_read_committed_sees_a_commit_between_its_queries(three, open_one):
    with sa.create_engine(URL + "READ_COMMITTED", connect_args={"url": three.client}).connect() as db:
        assert db.scalar(sa.text("select a from t")) == 1
        open_one(autocommit=True).execute("update t set a = 2")
        assert db.scalar(sa.text("select a from t")) == 2


@pytest.mark.parametrize("create", [sa.create_engine, create_async_engine])
@pytest.mark.parametrize("text", ["REPEATABLE_READ", "None", "SNAPSHOT&isolation_level=AUTOCOMMIT"])
def test_invalid_isolation_level_in_the_url_is_rejected_before_connecting(create, text):
    with pytest.raises(ValueError, match=r"option isolation_level in the URL: .* is not one of SERIALIZABLE, SNAPSHOT"):
        create(URL + text)
