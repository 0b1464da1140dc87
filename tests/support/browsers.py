"""Drives pages in Chromium.  A test file imports the fixture: `browser = browsers.browser`."""

import shutil

import pytest

from support.extras import import_large

PATIENCE_MS = 60_000
CHROMIUM = shutil.which("chromium")


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    with import_large("playwright.sync_api").sync_playwright() as driver:
        found = driver.chromium.launch(executable_path=CHROMIUM)
        yield found
        found.close()


def opened(browser, url, *, clock=None):
    """Open the URL in a new browser profile.  `clock` is "running" or "paused" for a fake one: see `page.clock`."""
    context = browser.new_context()
    if clock:
        context.clock.install(time=0)
    if clock == "paused":
        context.clock.pause_at(3600)
    return window(context, url)


def window(context, url):
    """Open the URL in another window of a profile.  Any JavaScript error fails the test."""
    page = context.new_page()
    page.set_default_timeout(PATIENCE_MS)
    page.on("pageerror", lambda error: pytest.fail(str(error)))
    page.goto(url)
    return page


def expect(locator):
    return import_large("playwright.sync_api").expect(locator)


def see(page, selector, text):
    expect(page.locator(selector)).to_contain_text(text, timeout=PATIENCE_MS)
