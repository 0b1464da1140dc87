# `Future` as type checkers see it.  A compiled class cannot inherit from `Generic`.

from collections.abc import Callable, Generator
from typing import Any, Generic, Self

from typing_extensions import TypeVar

from raftplug.arguments import Seconds
from raftplug.core import future

_T = TypeVar("_T", default=Any)

class Future(future.Future, Generic[_T]):
    def result(self, timeout: Seconds = None) -> _T: ...
    def add_done_callback(self, fn: Callable[[Self], object]) -> None: ...
    def when_done(self, fn: Callable[[Self], object]) -> None: ...
    def set_result(self, value: _T) -> None: ...
    def __await__(self) -> Generator[Any, None, _T]: ...
