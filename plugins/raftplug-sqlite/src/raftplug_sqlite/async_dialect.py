"""The dialect for `create_async_engine`: the same driver, which awaits where it would block."""

from typing import Any, Self

from sqlalchemy import URL, pool, util
from sqlalchemy.dialects.sqlite.base import SQLiteExecutionContext

from raftplug.facade import Steps, coroutine
from raftplug_sqlite import dbapi
from raftplug_sqlite.dialect import Dialect

_await = getattr(util, "await_", None) or util.await_only
_as_coroutine = coroutine(dbapi._execute)


class _Cursor(dbapi.Cursor):
    """Fetches all pages at once, since SQLAlchemy reads the rows where it cannot await."""

    def execute(self, sql: str, parameters: Any = ()) -> Self:
        super().execute(sql, parameters)
        while "cursor" in self._page:
            self._fetch()
        return self

    async def _async_soft_close(self) -> None:
        """SQLAlchemy calls it; nothing is left to free."""


class _Connection(dbapi.Connection):
    @staticmethod
    def _wait(steps: Steps[Any]) -> Any:
        return _await(_as_coroutine(steps))

    def cursor(self) -> dbapi.Cursor:
        self._check()
        return _Cursor(self)


class _Context(SQLiteExecutionContext):
    def create_server_side_cursor(self) -> Any:
        connection: Any = self._dbapi_connection.dbapi_connection
        return dbapi.Cursor(connection)


class AsyncDialect(Dialect):
    is_async = has_terminate = supports_server_side_cursors = supports_statement_cache = True
    execution_ctx_cls = _Context

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        return pool.AsyncAdaptedQueuePool

    def connect(self, *arguments: Any, **options: Any) -> Any:
        return _Connection(*arguments, **options)

    def do_terminate(self, dbapi_connection: Any) -> None:
        dbapi_connection._session.drop()  # Perhaps outside a coroutine.
        dbapi_connection.close()
