"""Imports the large packages that only slow tests need."""

import importlib

import pytest


def import_large(name):
    """Import a module of the extra `test-slow`.  If it is missing, fail the test, since a skip would go unnoticed."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        pytest.fail(f"{error}; the slow tests need: pip install '.[test-slow]'", pytrace=False)
