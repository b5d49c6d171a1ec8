"""The console's key browser, conflicts and DAG, on standalone nodes."""

import time

from playwright.sync_api import Page, Route, expect

from cluster import Cluster, Node
from console import button, draft, entries, link, region, search, visit


def test_browser_pages_jumps_and_follows_changes(page: Page, node: Node) -> None:
    node.json("POST", "batch", json={"ops": [{"put": f"/users/{n:03}", "value": f"user {n}"} for n in range(250)]})
    visit(page, node, view="keys")
    link(page, "users/").click()
    expect(entries(page)).to_have_count(100)
    forward, back = link(page, "Next"), button(page, "Previous")
    for control, first in [(forward, "100"), (forward, "200"), (back, "100"), (back, "000")]:
        control.click()
        expect(entries(page).first).to_have_text(first)
    search(page, "/users/248")
    expect(page.locator("pre")).to_have_text("user 248")

    # With the periodic reload out of reach, only the watch can bring the changes.
    page.add_init_script("const start = setTimeout; window.setTimeout = (run, ms) => ms < 1000 ? start(run, ms) : 0")
    page.add_init_script("AbortSignal.timeout = () => new AbortController().signal")
    page.reload()
    expect(entries(page)).to_have_text(["248", "249"])
    node.put("/users/248", b"changed")
    node.put("/users/new/key", b"")
    node.json("DELETE", "keys/users/249")
    expect(entries(page)).to_have_text(["248", "new/"])
    expect(page.locator("pre")).to_have_text("changed")


def test_search_lists_the_matches_below_the_folder_or_says_that_there_are_none(page: Page, node: Node) -> None:
    for key in ["/a+p/db/Timeout", "/a+p/timeout", "/a+p/t.(x", "/timeout"]:
        node.put(key, b"v")
    visit(page, node, view="keys", folder="/a+p/")
    search(page, "timeout")
    expect(entries(page)).to_have_text(["db/Timeout", "timeout"])
    search(page, ".(")
    expect(entries(page)).to_have_text(["t.(x"])
    search(page, "a+p")
    expect(page.get_by_text("No matches")).to_be_visible()
    search(page, "")
    expect(entries(page)).to_have_text(["db/", "t.(x", "timeout"])
    search(page, "/absent")
    expect(page.get_by_text("Key not found")).to_be_visible()


def test_counter_shows_its_exact_sum(page: Page, node: Node) -> None:
    node.json("POST", "counters/hits", json={"add": 2**60})
    node.put("/hits/count-00000000000000ff", b"1")
    visit(page, node, view="keys", folder="/hits/")
    expect(region(page, "Counter /hits")).to_contain_text(f"{2**60 + 1:,}")
    node.put("/hits/count-00000000000000ff", b"one")
    expect(region(page, "Counter /hits")).to_contain_text("is not a counter")
    expect(entries(page)).to_have_count(2)


def test_editor_checks_json_and_sets_and_removes_a_ttl(page: Page, node: Node) -> None:
    node.put("/k", b"{}")
    visit(page, node, view="keys", key="/k")
    button(page, "Edit").click()
    draft(page).fill('{"n": 1,}')
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("not valid JSON")
    draft(page).fill('{"n": 1.0}')
    page.get_by_label("Expires").select_option("After a time")
    page.get_by_label("TTL in seconds").fill("7200")
    button(page, "Save").click()
    expect(page.locator("pre")).to_have_text('{"n": 1.0}')
    assert 3600 < int(node.get("/k").headers["kvdb-expires-ms"]) / 1000 - time.time() < 7260

    button(page, "Edit").click()
    page.get_by_label("Expires").select_option("Never")
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert "kvdb-expires-ms" not in node.get("/k").headers


def test_edit_needs_consent_to_overwrite_a_concurrent_change(page: Page, node: Node) -> None:
    node.put("/k", b"first")
    visit(page, node, view="keys", key="/k")
    button(page, "Edit").click()
    draft(page).fill("mine")
    node.put("/k", b"theirs")
    expect(page.locator("pre")).to_have_text("theirs")
    button(page, "Save").click()
    expect(page.get_by_role("dialog").locator("pre")).to_have_text("theirs")
    assert node.get("/k").content == b"theirs"
    button(page, "Overwrite").click()
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert node.get("/k").content == b"mine"


def test_create_and_delete_spare_values_that_the_user_has_not_seen(page: Page, node: Node) -> None:
    node.put("/taken", b"old")
    visit(page, node, view="keys")
    dialog = page.get_by_role("dialog")
    button(page, "New key").click()
    page.get_by_label("Name").fill("taken")
    button(page, "Save").click()
    expect(dialog).to_contain_text("already exists")
    page.get_by_label("Name").fill("files/new")
    upload = page.get_by_label("upload")
    upload.set_input_files({"name": "f", "mimeType": "text/plain", "buffer": bytes(2**20 + 1)})
    button(page, "Save").click()
    expect(dialog).to_contain_text("the limit is 1 MiB")
    upload.set_input_files({"name": "f", "mimeType": "text/plain", "buffer": b"\xff\r\n"})
    button(page, "Save").click()
    button(page, "Delete").click()
    assert node.get("/files/new").content == b"\xff\r\n"

    node.put("/files/new", b"newer")
    button(dialog, "Delete").click()
    expect(dialog).to_contain_text("Another client changed this key")
    button(dialog, "Cancel").click()
    expect(page.locator("pre")).to_have_text("newer")
    button(page, "Delete").click()
    button(dialog, "Delete").click()
    expect(page.get_by_text("Key not found")).to_be_visible()


def test_retry_after_a_lost_response_writes_once(page: Page, node: Node) -> None:
    def lose_response(route: Route) -> None:
        route.fetch()
        route.abort()

    node.put("/k", b"old")
    visit(page, node, view="keys", key="/k")
    button(page, "Edit").click()
    page.route(lambda url: "/keys?" in url, lose_response, times=1)
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("may have been applied")
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert len(node.json("GET", "history?key=k")["changes"]) == 2


def test_unusual_keys_and_values_show_as_text_and_survive_an_edit(page: Page, node: Node) -> None:
    markup = '<img src=x onerror="document.body.remove()">'
    cases = [
        (markup, markup.encode(), markup),
        ("a+b &c=%2e#?\\", b"one\r\ntwo", "one two"),
        ("binary", bytes(range(256)), "00 01 02 03"),
        ("bom", "\ufeff\nünï 🔑".encode(), "ünï 🔑"),
        ("empty\n\u202e", b"", "/empty\\u{a}\\u{202e}"),
        ("h" * 1023, b"x" * 2**20, "Showing the start of 1 MiB"),
    ]
    for name, value, _ in cases:
        node.put(name, value)
    visit(page, node, view="keys")
    for index, (name, value, shown) in enumerate(cases):
        before = node.get(name).headers["etag"]
        entries(page).nth(index).click()
        expect(page.get_by_role("region").last).to_contain_text(shown)
        assert page.locator("main img").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        with page.expect_download() as download:
            button(page, "Download").click()
        assert download.value.path().read_bytes() == value
        button(page, "Edit").click()
        button(page, "Save").click()
        expect(page.get_by_role("dialog")).to_be_hidden()
        assert node.get(name).headers["etag"] != before
        assert node.get(name).content == value


def test_edit_keeps_the_expiry_despite_a_wrong_browser_clock(page: Page, node: Node) -> None:
    node.put("/k", b"v", ttl_ms=3_600_000)
    before = int(node.get("/k").headers["kvdb-expires-ms"])
    page.clock.set_system_time(time.time() + 86_400)
    visit(page, node, view="keys", key="/k")
    button(page, "Edit").click()
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert abs(int(node.get("/k").headers["kvdb-expires-ms"]) - before) < 60_000


def test_keyboard_alone_can_browse_and_edit(page: Page, node: Node) -> None:
    def tab_to(text: str) -> None:
        expect(page.get_by_text(text, exact=True).first).to_be_visible()
        for _ in range(20):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.textContent") == text:
                return page.keyboard.press("Enter")
        raise AssertionError(f"Tab does not reach {text}")

    node.put("/dir/b", b"")
    node.put("/dir/c", b"old")
    visit(page, node, view="overview")
    tab_to("Keys")
    tab_to("dir/")
    expect(page.locator("a:focus code")).to_have_text("b")
    node.put("/dir/a", b"")
    expect(entries(page)).to_have_count(3)
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    tab_to("Edit")
    page.keyboard.press("ControlOrMeta+a")
    page.keyboard.type("new")
    page.keyboard.press("Control+Enter")
    expect(page.locator("pre")).to_have_text("new")
    expect(button(page, "Edit")).to_be_focused()
    assert node.get("/dir/c").content == b"new"


def test_concurrent_writes_show_two_heads_and_resolve_in_one_click(page: Page, cluster: Cluster) -> None:
    left, right = cluster.pair()
    left.put("/k", b"left")
    right.put("/k", b"right")
    # A first copy over the network would be rows, which have no place in the DAG.
    left.json("POST", "import-car", data=right.request("POST", "export-car").content)
    left.json("POST", "/v1/peers", json={"address": right.address})
    visit(page, left, view="overview")
    expect(region(page, "Health")).to_contain_text("1 peer connected")
    link(page, "DAG").click()
    expect(page.locator("circle.head")).to_have_count(2)

    left.json("PUT", "/v1/databases/other")
    visit(page, left, view="conflicts", db="other")
    link(page, "1 conflict in default").click()
    expect(page.locator("pre")).to_have_text(["right", "left"])
    button(page, "Keep this value").last.click()
    expect(page.get_by_text("No conflicts")).to_be_visible()
    assert left.get("/k").content == b"left"
    link(page, "DAG").click()
    expect(page.locator("circle.head")).to_have_count(1)
    expect(page.locator(".dag path")).to_have_count(2)


def test_dag_names_keys_and_folds_renewals(page: Page, node: Node) -> None:
    node.json("POST", "batch", json={"ops": [{"put": key, "value": "v"} for key in ["/<b>", "/lock", "/y", "/z"]]})
    for _ in range(60):
        node.json("PATCH", "keys/lock?ttl_ms=3600000")
    node.json("DELETE", "keys/z")
    visit(page, node, view="dag")
    expect(page.locator("td:nth-child(2)")).to_have_text(["delete/z", "touch/lock60 blocks", "put/<b>and more"])
    expect(page.locator(".dag path")).to_have_count(2)
    link(page, "/<b>").click()
    expect(page.locator("pre")).to_have_text("v")


def test_dag_shows_each_partition(page: Page, node: Node) -> None:
    node.json("PUT", "/v1/databases/wide", json={"partitions": 2, "partition_depth": 1})
    node.json("PUT", "/v1/databases/wide/keys/k", data=b"v")
    visit(page, node, view="dag", db="wide")
    for index, part in enumerate(node.json("GET", "/v1/databases/wide/partitions")["partitions"]):
        if index > 0:
            page.get_by_label("Partition").select_option(str(index))
        expect(region(page, "Recent blocks")).to_contain_text("put/k" if part["keys"] else "No blocks")


def test_theme_follows_the_system_until_the_user_chooses(page: Page, node: Node) -> None:
    visit(page, node)
    body = page.locator("body")
    light = body.evaluate("body => getComputedStyle(body).backgroundColor")
    page.emulate_media(color_scheme="dark")
    expect(body).not_to_have_css("background-color", light)
    page.get_by_label("Theme").select_option("Light")
    page.reload()
    expect(body).to_have_css("background-color", light)
