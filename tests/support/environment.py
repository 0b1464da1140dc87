"""The pytest plugin that keeps a developer's environment variables out of the tests and their subprocesses.

Such a variable may name a real server, as RAFTPLUG_REDIS, CELERY_BROKER_URL and http_proxy do, or change what a command
prints.  No list of those could be complete, so `KEPT` lists the variables that remain instead.
"""

import os
from fnmatch import fnmatchcase

import pytest

KEPT = (
    # The host, and where its programs and libraries are.
    *("PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "TZ", "TZDIR", "LD_*", "DYLD_*"),
    # The interpreter and its import path.
    *("VIRTUAL_ENV", "PYTHONHOME", "PYTHONPATH", "PYTHONUSERBASE", "PYTHONNOUSERSITE", "PYTHONPYCACHEPREFIX"),
    # The compiler, and the sanitizers.
    *("CC", "SDKROOT", "DEVELOPER_DIR", "ASAN_OPTIONS", "UBSAN_OPTIONS", "PYTHONMALLOC"),
    # The developer's options for the test suite.
    *("RAFTPLUG_CORE", "RAFTPLUG_REQUIRE_EXT", "RAFTPLUG_REWRITE_*", "RAFTPLUG_TEST_*", "SQL_SIGNALS_STEP", "MUTANT"),
    *("PYTHONHASHSEED", "PYTHONBREAKPOINT", "PYTEST_TIMEOUT", "PYTEST_VERSION", "PYTEST_XDIST_*", "PYTEST_DEBUG*"),
)
FIXED = {
    "no_proxy": "*",  # On macOS, urllib would take the system's proxy.
    "PIP_CONFIG_FILE": os.devnull,
    "PYTHONUNBUFFERED": "1",  # Tests read what a process has printed before it ends, or is killed.
    "LC_CTYPE": "C.UTF-8",
    "TERM": "xterm",
}
BUFFERED = {"PYTHONUNBUFFERED": ""}
"""Restores Python's default for shipped commands and examples, so that a missing flush fails a test."""


def pytest_addoption(parser):
    parser.addoption("--keep-env", action="append", default=[], metavar="NAME", help="pass this variable to the tests")


@pytest.hookimpl(trylast=True)  # pytest has chosen its own colors by then, and has started no worker yet.
def pytest_configure(config):
    kept = [*KEPT, *config.getoption("keep_env")]
    for name in list(os.environ):
        if not any(fnmatchcase(name, pattern) for pattern in kept):
            del os.environ[name]
    os.environ.update(FIXED)
