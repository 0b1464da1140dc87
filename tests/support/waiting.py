"""Waits for real threads and processes."""

import time

PATIENCE_S = 60.0


def wait_until(condition, what, between=None, *, timeout=PATIENCE_S):
    """Return the first true result of `condition`, or fail with `what`.  `between` replaces the pause between polls."""
    start = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - start
        assert waited < timeout, f"not within {timeout:g} s: {what}"
        if between is None:
            time.sleep(min(0.005 + waited / 10, 0.02))
        else:
            between()
    return result
