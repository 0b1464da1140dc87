"""Helpers, fixtures and pytest plugins that the tests of all packages share."""
