"""Fixtures that all tests share."""

from __future__ import annotations

import signal
import socket
from types import SimpleNamespace

import pytest

from support.cores import load_core

if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    # A shell has what it runs in the background ignore it, and the processes that tests start would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(params=["python", "cython"])
def core(request: pytest.FixtureRequest) -> SimpleNamespace:
    """Each core in turn; never "whatever got imported"."""
    return load_core(request.param)


@pytest.fixture
def both_cores() -> tuple[SimpleNamespace, SimpleNamespace]:
    """The Python core and the compiled one, for tests that compare them."""
    return load_core("python"), load_core("cython")


@pytest.fixture
def offline(monkeypatch):
    """Fail instead of resolving a name or connecting: for tests of URLs that must be refused."""
    for owner, name in (socket, "getaddrinfo"), (socket.socket, "connect"):
        monkeypatch.setattr(owner, name, lambda *_, **__: pytest.fail("the network was used"))
