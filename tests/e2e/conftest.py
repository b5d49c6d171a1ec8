"""Fixtures for nodes, the installed clients and the browser."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from cluster import TIMEOUT, Cluster, Node, program
from conformance.packages import Packages

# scripts/test-windows.sh runs the first under Wine, and `make compat-manual` the second.
collect_ignore = ["windows", "released"]

# Playwright itself turns off background networking, updates and sync.
CHROMIUM_FLAGS = ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with TemporaryDirectory(prefix="kvdb-e2e-") as directory, closing(Cluster(Path(directory))) as cluster:
        yield cluster


@pytest.fixture
def node(cluster: Cluster) -> Node:
    return cluster.standalone()


@pytest.fixture(scope="session")
def packages() -> Iterator[Packages]:
    with TemporaryDirectory(prefix="kvdb-clients-") as directory:
        yield Packages(Path(directory))


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=TIMEOUT * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program("chromium"), args=CHROMIUM_FLAGS)


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """Fails the test on an uncaught exception or a violation of the content security policy."""
    errors: list[str] = []
    with browser.new_context(viewport={"width": 1360, "height": 900}) as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error.stack or error.message))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        yield page
    # Chromium logs each failed request, also if the page handles it.
    failed_requests = ("Failed to load resource", "Access to fetch at")
    assert [error for error in errors if not error.startswith(failed_requests)] == []
