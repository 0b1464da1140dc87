"""The driver for SQLAlchemy's `create_async_engine`: the DB-API driver, adapted to await instead of blocking."""

from collections.abc import Callable
from typing import Any, Self

from sqlalchemy import util
from sqlalchemy.dialects.sqlite.base import SQLiteExecutionContext

from raftplug.facade import Steps, coroutine
from raftplug_sqlite import dbapi

_await = getattr(util, "await_", None) or util.await_only
_as_coroutine = coroutine(dbapi._execute)


class _Cursor(dbapi.Cursor):
    """A cursor that fetches all pages in `execute`, because SQLAlchemy reads the rows in code that cannot await."""

    def execute(self, sql: str, parameters: Any = ()) -> Self:
        super().execute(sql, parameters)
        while "cursor" in self._page:
            self._fetch()
        return self

    async def _async_soft_close(self) -> None:
        """Do nothing.  SQLAlchemy calls this method, but there is nothing left to free."""


class Connection(dbapi.Connection):
    @staticmethod
    def _wait(steps: Steps[Any]) -> Any:
        return _await(_as_coroutine(steps))

    def cursor(self, factory: Callable[[Any], dbapi.Cursor] | None = None) -> dbapi.Cursor:
        return super().cursor(factory or _Cursor)


class Context(SQLiteExecutionContext):
    def create_server_side_cursor(self) -> Any:
        connection: Any = self._dbapi_connection.dbapi_connection
        return dbapi.Cursor(connection)
