"""The JavaScript client in Chromium, loaded by a plain page without a bundler."""

import os
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import kvdb
import pytest
from playwright.sync_api import Page, expect

import manual
from cluster import ADMIN_TOKEN, BINARY, TIMEOUT, Cluster, Node, free_port, wait_until
from conformance.faults import Relay
from conformance.packages import Packages

CONNECT = """async ([url, options]) => {
  window.kvdb = await import("./node_modules/kvdb-client/dist/index.js");
  window.db = kvdb.connect(url, options);
}"""
# Playwright's tabs are all visible, and its origins are all secure.
BROWSERS = {
    "visible": "",
    "hidden": 'Object.defineProperty(document, "hidden", { value: true })',
    "without_locks": "delete Navigator.prototype.locks",
}


@pytest.fixture
def site(packages: Packages, tmp_path: Path) -> Iterator[str]:
    """The origin that serves the test's directory."""
    (tmp_path / "node_modules").symlink_to(packages.javascript / "node_modules")
    (tmp_path / "index.html").write_text("<title>Empty</title>")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def allowing(cluster: Cluster, site: str, token: str | None = None) -> Node:
    node = cluster.add(token)
    node.flags += ["--http-allowed-origins", site, "--p2p-mdns", "false"]
    node.start(command="peer")
    return node


def connect(page: Page, site: str, url: str, **options: object) -> Page:
    page.set_default_timeout(TIMEOUT * 1000)
    page.goto(site)
    page.evaluate(CONNECT, [url, options])
    return page


def evaluate(page: Page, code: str) -> Any:
    """Returns the result or the fields of the error. Playwright itself would wait for ever."""
    late = f'new Promise((resolve) => setTimeout(resolve, {TIMEOUT * 1000}, "no result"))'
    caught = "(error) => ({ code: error.code, outcome: error.outcome, message: error.message })"
    return page.evaluate(f"Promise.race([(async () => {{ {code} }})().catch({caught}), {late}])")


@pytest.mark.parametrize("browser_kind", BROWSERS)
def test_ten_tabs_that_each_watch_can_write(cluster: Cluster, site: str, page: Page, browser_kind: str) -> None:
    node = allowing(cluster, site, ADMIN_TOKEN)
    page.context.add_init_script(BROWSERS[browser_kind])
    tabs = [page, *(page.context.new_page() for _ in range(9))]
    follow = """
        window.map = await db.localMap("/tabs");
        window.faults = 0;
        map.subscribe((entries) => (faults += entries.size % 2 + map.stale));"""
    for tab in tabs:
        assert evaluate(connect(tab, site, node.url, token=ADMIN_TOKEN), follow) is None
    for index, tab in enumerate(tabs):
        write = f'await db.batch(["a", "b"].map((name) => ({{ put: `/tabs/{index}/${{name}}`, value: name }})))'
        assert evaluate(tab, write) is None
    for tab in tabs:
        tab.wait_for_function("map.snapshot().size === 20")
    # The first two tabs may have kept their connections.
    for tab in tabs[1:3]:
        tab.close()
    node.put("/tabs/0/a", b"changed")
    for tab in page, *tabs[3:]:
        tab.wait_for_function('map.get("/tabs/0/a").text === "changed"')
        assert tab.evaluate("faults") == 0


@pytest.mark.parametrize("token", [None, ADMIN_TOKEN])
def test_refused_origin_is_told_the_setting(cluster: Cluster, site: str, page: Page, token: str | None) -> None:
    node = cluster.standalone(token)
    node.put("/notes/kept", b"")
    # A client that retried would outlast the test.
    connect(page, site, node.url, token=token, retryForMs=3_600_000)
    for call in 'get("/key")', 'put("/key", "")', 'deletePrefix("/notes")', "localMap()", 'putFile("/file", "")':
        error = evaluate(page, f"await db.{call}")
        assert (error["code"], error["outcome"]) == ("origin_refused", "not_written")
        assert f"{site}; add that origin to its setting http.allowed_origins" in error["message"]
    assert node.get("/notes/kept").ok


def test_unreachable_server_is_not_taken_for_a_refusal(site: str, page: Page) -> None:
    url = f"http://127.0.0.1:{free_port()}"
    error = evaluate(connect(page, site, url, retryForMs=0), 'await db.put("/key", "")')
    assert (error["code"], error["outcome"], url in error["message"]) == (None, "not_written", True)
    assert "origin" not in error["message"]


def test_map_outlasts_a_restart_of_its_node(cluster: Cluster, site: str, page: Page) -> None:
    node = allowing(cluster, site)
    evaluate(connect(page, site, node.url), 'await db.put("/key", "old"); window.map = await db.localMap()')
    node.kill()
    page.wait_for_function('map.stale && map.get("/key").text === "old"')
    node.start(command="peer")
    node.put("/key", b"new")
    page.wait_for_function('!map.stale && map.get("/key").text === "new"')


def test_page_follows_an_embedded_peer_across_restarts(
    site: str, page: Page, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start() -> kvdb.NodeClient:
        settings = f'p2p.mdns = false\nhttp.allowed_origins = ["{site}"]'
        peer = kvdb.start_peer(directory / "data", database="notes", listen="127.0.0.1:0", settings=settings)
        page.evaluate("(address) => (window.address = address)", {"url": peer.url, "token": peer.token})
        return peer

    directory = tmp_path_factory.mktemp("application")
    (directory / "kvdb").symlink_to(BINARY)
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
    connect(page, site, "http://127.0.0.1:1")
    with start():
        code = """
            const locate = async () => window.address;
            window.db = kvdb.connect(locate, { retryForMs: 3_600_000 }).database("notes");
            // These have no watch that could notice the restart.
            window.idle = [1, 2, 3].map(() => kvdb.connect(locate, { database: "notes" }));
            await Promise.all(idle.map((client) => client.put("/old/key", "old")));
            window.map = await db.localMap();
            window.watch = await db.watch("/new");"""
        assert evaluate(page, code) is None
    page.wait_for_function("map.stale")
    evaluate(page, 'window.during = db.put("/during", "outage")')
    with start() as peer:
        peer.put("/new/key", "new")
        page.wait_for_function('!map.stale && map.get("/new/key") && map.get("/during")')
        code = """
            await during;
            for await (const event of watch) if (event.kind === "put") return event.entry.text;"""
        assert evaluate(page, code) == "new"
        assert evaluate(page, 'return idle[0].deletePrefix("/old")') == 1
        assert evaluate(page, "return (await idle[1].share()).ticket").startswith("kvdbticket")
        assert evaluate(page, 'return (await idle[2].putFile("/file", "abc")).length') == 3


def test_page_reads_conditions_and_sizes(cluster: Cluster, site: str, page: Page) -> None:
    connect(page, site, allowing(cluster, site, ADMIN_TOKEN).url, token=ADMIN_TOKEN, database="new")
    code = """
        await db.createDatabase();
        await db.put("/é", new Uint8Array([255, 0]));
        const refusal = await db.put("/é", "", { ifAbsent: true }).catch((error) => error);
        await db.update("/é", (entry) => entry.value.reverse());
        return [refusal instanceof kvdb.ConditionFailed, (await db.head("/é")).size, ...(await db.get("/é")).value];"""
    assert evaluate(page, code) == [True, 2, 0, 255]


def test_interrupted_transfers_resume(cluster: Cluster, site: str, page: Page) -> None:
    def has_chunks() -> bool:
        return any(file["unfinished"] for file in node.json("GET", "list-files")["files"])

    node = allowing(cluster, site)
    with Relay(node, 2 << 20, lambda: wait_until(has_chunks)) as relay:
        connect(page, site, relay.url)
        uploaded = evaluate(page, 'return db.putFile("/file", new Blob(["abc".repeat(1 << 20)]))')
        assert (relay.has_triggered, uploaded["length"]) == (True, 3 << 20)
        relay.has_triggered = False
        relay.at_limit = lambda: None
        assert evaluate(page, 'return (await (await db.getFile("/file")).text()) === "abc".repeat(1 << 20)') is True
        assert relay.has_triggered


def test_page_of_the_manual_shows_the_items_of_another_tab(
    cluster: Cluster, site: str, page: Page, tmp_path: Path
) -> None:
    (html,) = manual.code("clients/javascript.md", "html")
    (tmp_path / "index.html").write_text(html.replace("http://127.0.0.1:7070", allowing(cluster, site).url))
    other = page.context.new_page()
    for tab in page, other:
        tab.goto(site)
    page.get_by_label("New item").fill("<b>milk</b>")
    page.keyboard.press("Enter")
    expect(other.locator("pre")).to_have_text("<b>milk</b>")


def test_notebook_keeps_concurrent_edits_undoes_and_shares_attachments(
    cluster: Cluster, site: str, page: Page, tmp_path: Path
) -> None:
    def click(tab: Page, name: str) -> None:
        tab.get_by_role("button", name=name, exact=True).click()

    def save(tab: Page, text: str) -> None:
        tab.get_by_label("Text").fill(text)
        with tab.expect_response("**/list-files*"):
            click(tab, "Save")

    def visit(tab: Page, node: Node) -> None:
        (tmp_path / f"{node.directory.name}.html").write_text(html.replace("http://127.0.0.1:7070", node.url))
        # The page opens its map last.
        with tab.expect_response("**/v1/databases/*/watch*"):
            tab.goto(f"{site}/{node.directory.name}.html")

    def share(tab: Page) -> str:
        click(tab, "Share")
        expect(tab.locator("output")).to_contain_text("the ticket works")
        return tab.locator("output").inner_text().split()[0]

    def wait_for_laptop(text: str) -> None:
        path = f"/v1/databases/{laptop.get('/notebook').text}/keys"
        wait_until(lambda: laptop.request("GET", path, params={"key": f"/notes/{title}"}).text == text)

    (html,) = manual.code("guide/build-an-application.md", "html")
    assert len(html.splitlines()) < 60
    title = "<b>shopping"
    laptop = allowing(cluster, site)
    phone = allowing(cluster, site)
    other = page.context.new_page()
    visit(page, laptop)
    page.get_by_label("Title").fill(title)
    save(page, "milk")
    (tmp_path / "photo.png").write_bytes(b"\x89PNG" * 500_000)
    page.get_by_label("Attach").set_input_files(tmp_path / "photo.png")
    expect(page.get_by_role("button", name="photo.png")).to_be_visible()
    assert f"/files/{title}/photo.png" in laptop.cli("file", "ls", "/", "--db", laptop.get("/notebook").text)

    # With one name for both notebooks, the phone could not join after this.
    visit(other, phone)
    save(other, "private")
    share(other)
    other.get_by_label("Ticket").fill(share(page))
    click(other, "Join")
    click(other, title)
    expect(other.locator("nav")).to_have_text(title)
    with other.expect_download() as download:
        click(other, "photo.png")
    assert download.value.path().read_bytes() == (tmp_path / "photo.png").read_bytes()

    save(other, "eggs")
    wait_for_laptop("eggs")
    save(page, "tea")
    expect(page.get_by_label("Text")).to_have_value("tea\n--- conflicting edit ---\neggs")
    save(page, "tea and eggs")
    click(page, "Delete")
    expect(other.get_by_role("button", name=title)).to_have_count(0)
    click(other, "Undo")
    expect(other.get_by_label("Text")).to_have_value("tea and eggs")
    wait_for_laptop("tea and eggs")
    click(other, "Share")
    expect(other.locator("output")).to_contain_text("only the owner")
