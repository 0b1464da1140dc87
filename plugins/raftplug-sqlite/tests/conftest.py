"""Shared fixtures: three in-process nodes that run the "sqlite" machine, and DB-API connections to them."""

from contextlib import ExitStack, closing

import pytest
from raftplug_sqlite import connect

from raftplug.testing import ThreeNodes


@pytest.fixture(scope="module")
def three():
    with ThreeNodes("sqlite") as nodes:
        yield nodes


@pytest.fixture
def open_one(three):
    """Yield a function that opens a connection.  On every replica, the table `t(a unique)` starts with the row 1."""
    with ExitStack() as stack:

        def open_one(**options):
            return stack.enter_context(closing(connect(three.client, **options)))

        open_one().executescript(
            "drop table if exists c; drop table if exists t; create table t(a unique); insert into t values(1)"
        )
        for node in three.nodes.values():
            node.read(lambda _: None, timeout=30)
        yield open_one
