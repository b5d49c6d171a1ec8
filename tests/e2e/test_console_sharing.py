"""The console on standalone peers."""

import re
import textwrap
from pathlib import Path

from playwright.sync_api import Locator, Page, Route, expect

from cluster import ADMIN_TOKEN, BINARY, Cluster, Node, run, wait_until
from console import button, confirm, draft, entries, group, link, region, sign_in, visit

# A group without an owner.
GOLDEN_GROUP = Path(__file__).parents[1] / "golden/c3fb775d/group"


def peer_id(node: Node) -> str:
    return str(node.json("GET", "/v1/status")["peer_id"])


def subscriber(page: Page, name: str) -> Locator:
    return region(page, "Subscribers").get_by_role("row").filter(has_text=name)


def subscribe(page: Page, node: Node, ticket: str) -> Locator:
    visit(page, node, view="subscribers")
    button(page, "Subscribe").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("textbox").fill(ticket)
    button(dialog, "Subscribe").click()
    return dialog


def test_ticket_from_one_console_subscribes_another_until_it_is_revoked(page: Page, cluster: Cluster) -> None:
    laptop, phone, late = map(cluster.peer, ["laptop", "phone", "late"])
    urls: list[str] = []
    page.on("request", lambda request: urls.append(request.url))
    page.context.grant_permissions(["clipboard-read"])
    visit(page, laptop)
    link(page, "Sharing").click()
    button(page, "Share").click()
    page.get_by_role("textbox", name="Database").fill("notes")
    page.get_by_label("Read-only").check()
    button(page, "Create ticket").click()
    expect(page.get_by_role("dialog", name="Ticket for notes (read-only)")).to_contain_text("The ticket works")
    button(page, "Copy and close").click()
    ticket = page.evaluate("navigator.clipboard.readText()")
    laptop.cli("put", "/todo", "milk", "--db", "notes")

    subscribe(page, phone, ticket)
    expect(subscriber(page, "phone")).to_contain_text("read-only")
    expect(region(page, "Subscribers").get_by_role("button")).to_have_text(["Pause", "Unsubscribe"])
    link(page, "Keys").click()
    expect(entries(page)).to_have_text(["todo"])

    visit(page, laptop, view="subscribers", db="notes")
    confirm(region(page, "Tickets"), "Revoke")
    expect(region(page, "Tickets")).to_contain_text("No valid tickets")
    expect(subscribe(page, late, ticket).get_by_role("alert")).to_contain_text("revoked")
    assert not any("kvdbticket" in url for url in urls)


def test_conflict_after_a_pause_names_both_peers(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    visit(page, laptop, view="subscribers")
    button(page, "Pause").click()
    expect(page.get_by_role("alert")).to_contain_text("default is paused")
    expect(page.get_by_role("alert")).not_to_contain_text("kvdb subscribe")
    laptop.put("/todo", b"milk")
    phone.put("/todo", b"tea")
    link(page, "Overview").click()
    expect(region(page, "Nodes").locator("strong")).to_have_text(["laptop", "phone"])
    link(page, "not caught up").click()
    button(page, "Resume").click()
    link(page, "DAG").click()
    expect(page.locator("main")).to_contain_text("phone")
    link(page, "Conflicts").click()
    button(page.get_by_role("article").filter(has_text="on laptop"), "Keep this value").click()
    wait_until(lambda: phone.get("/todo").content == b"milk")


def test_unsubscribing_deletes_the_last_copy_only_if_forced(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    laptop.put("/kept", b"v")
    visit(page, phone, view="subscribers")
    confirm(page, "Unsubscribe")
    button(page, "Subscribe again").click()
    wait_until(lambda: phone.get("/kept").ok)

    laptop.kill()
    phone.put("/only", b"v")
    confirm(page, "Unsubscribe")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("alert")).to_contain_text("last copy")
    assert phone.get("/only").ok
    dialog.get_by_label("Delete it anyway").check()
    button(dialog, "Unsubscribe").click()
    expect(region(page, "Subscribers")).to_contain_text("has no copy")
    visit(page, phone, view="subscribers")
    expect(region(page, "Subscribers")).to_contain_text("No databases")


def test_own_values_enter_a_group_only_with_merge(page: Page, cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    phone.put("/own", b"v")
    dialog = subscribe(page, phone, laptop.cli("share", "default"))
    expect(dialog).to_contain_text("has its own database")
    dialog.get_by_label("--merge").check()
    button(dialog, "Subscribe").click()
    wait_until(lambda: laptop.get("/own").ok)


def test_reader_confirms_a_ticket_for_its_empty_default(page: Page, cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    laptop.put("/theirs", b"v")
    dialog = subscribe(page, phone, laptop.cli("share", "default", "--read-only"))
    expect(dialog).to_contain_text("Its group would get everything")
    expect(dialog).to_contain_text("Ask the issuer to share under another name")
    assert not phone.json("GET", "subscribers")["has_tickets"]
    dialog.get_by_label("--merge").check()
    button(dialog, "Subscribe").click()
    wait_until(lambda: phone.get("/theirs").ok)


def test_sharing_leaves_listed_peers_only_after_a_confirmation(page: Page, cluster: Cluster) -> None:
    a, b = cluster.add(), cluster.add()
    for node, other in [(a, b), (b, a)]:
        node.flags += ["--p2p-allow", other.init(), "--p2p-bootstrap", other.address]
    a.start()
    b.start()
    a.cli("put", "/k", "v", "--require", "2", "--deadline", "1m")
    visit(page, a, view="subscribers")
    button(page, "Share").click()
    page.get_by_role("textbox", name="Database").fill("default")
    button(page, "Create ticket").click()
    page.get_by_label("Stop syncing").check()
    button(page, "Create ticket").click()
    expect(page.get_by_role("dialog", name="Ticket for default")).to_be_visible()


def test_subscriber_is_restricted_last_seen_and_removed(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    visit(page, laptop, view="subscribers")
    row = subscriber(page, "phone")
    confirm(row, "Make read-only")
    expect(row.get_by_role("cell")).to_contain_text(["phone", "read-only", "active", "connected", "now"])
    phone.kill()
    expect(row).to_contain_text(re.compile(r"offline.*\d:\d\d:\d\d"))
    link(page, "Overview").click()
    expect(region(page, "Health")).to_contain_text("phone is offline")
    link(page, "Sharing").click()
    confirm(row, "Remove")
    expect(row).to_have_count(0)
    assert [it["name"] for it in laptop.json("GET", "subscribers")["subscribers"]] == ["laptop"]


def test_reader_gets_no_controls_and_markup_stays_text(page: Page, cluster: Cluster) -> None:
    node = cluster.peer("laptop", ADMIN_TOKEN)
    node.cli("share", "default")
    visit(page, node, view="subscribers")
    sign_in(page, node.json("POST", "/v1/tokens/viewer", json={"scopes": ["read"]})["secret"])
    expect(subscriber(page, "laptop")).to_be_visible()
    expect(page.get_by_role("button")).to_have_text(["Sign out"])
    visit(page, node, view="subscribers", db="<img src=x>")
    expect(page.locator("main")).to_contain_text("<img src=x>")
    expect(page.locator("main img")).to_have_count(0)


def test_share_dialog_says_what_it_shares(page: Page, cluster: Cluster) -> None:
    laptop = cluster.peer("laptop")
    laptop.put("/todo", b"milk")
    visit(page, laptop, view="subscribers")
    button(page, "Share").click()
    dialog = page.get_by_role("dialog")
    name = dialog.get_by_role("textbox", name="Database")
    expect(name).to_have_value("default")
    expect(dialog).to_contain_text("default exists on this device, with 1 key.")
    name.fill("<b>new")
    expect(dialog).to_contain_text("<b>new does not exist on this device, and will be created empty.")
    name.fill("default")
    button(dialog, "Create ticket").click()
    expect(page.get_by_role("dialog", name="Ticket for default (read and write)")).to_be_visible()


def test_removed_node_is_warned_before_and_after_its_writes_are_undone(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    phone.cli("pause", "default")
    phone.put("/unsent", b"v")
    laptop.cli("subscribers", "default", "--remove", "phone")
    wait_until(lambda: phone.json("GET", "subscribers")["right"] == "removed")
    phone.json("PUT", "/v1/databases/other")
    page.clock.install()
    visit(page, phone, view="subscribers", db="other")
    button(page, "Subscribe").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("textbox").fill(laptop.cli("share", "default"))
    expect(dialog.get_by_role("alert")).to_contain_text("1 change in default")
    expect(dialog.get_by_label("--merge")).not_to_be_checked()
    button(dialog, "Subscribe").click()

    undone = page.get_by_text("Subscribed to default. This device undoes")
    expect(undone).to_be_visible()
    expect(page.get_by_role("combobox", name="Database")).to_have_value("default")
    wait_until(lambda: phone.get("/unsent").status_code == 404)
    button(page, "Pause").click()
    expect(page.get_by_text("Paused default")).to_be_visible()
    page.clock.fast_forward(10_000)
    expect(undone).to_be_visible()
    button(page, "Dismiss").click()
    expect(undone).to_have_count(0)


def test_keys_and_conflicts_show_that_the_node_is_paused_read_only_or_removed(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    for value in [b"milk", b"tea"]:
        laptop.put("/todo", value, seen="")
    wait_until(lambda: phone.get("/todo").content == b"tea")
    phone.cli("pause", "default")
    visit(page, phone, view="keys")
    banner = page.locator("main").get_by_role("alert")
    expect(banner).to_contain_text("default is paused")
    expect(button(page, "New key")).to_be_enabled()

    phone.cli("subscribe", "default")
    laptop.cli("subscribers", "default", "--read-only", "phone")
    expect(banner).to_contain_text("read-only subscriber of default")
    expect(button(page, "New key")).to_be_disabled()
    link(page, "Conflicts").click()
    disabled = page.get_by_role("button", disabled=True)
    expect(disabled).to_have_text(["Merge", "Delete", "Keep this value", "Keep this value"])
    expect(banner).to_contain_text("read-only subscriber of default")

    laptop.cli("subscribers", "default", "--remove", "phone")
    expect(banner).to_contain_text("removed from the group of default")
    expect(disabled).to_have_count(4)


def test_refused_draft_says_once_that_nothing_was_written(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    visit(page, phone, view="keys")
    button(page, "New key").click()
    page.get_by_role("textbox", name="Name").fill("late")
    draft(page).fill("v")
    laptop.cli("subscribers", "default", "--remove", "phone")
    wait_until(lambda: phone.json("GET", "subscribers")["right"] == "removed")
    button(page, "Save").click()
    failure = page.get_by_role("dialog").get_by_role("alert")
    expect(failure).to_contain_text("removed")
    assert failure.inner_text().lower().count("nothing was written") == 1


def test_removal_is_shown_as_unheard_until_the_absent_subscriber_connects(page: Page, cluster: Cluster) -> None:
    laptop, _, tablet = group(cluster, "laptop", "phone", "tablet")
    tablet.kill()
    visit(page, laptop, view="subscribers")
    expect(subscriber(page, "tablet")).to_contain_text("offline")
    confirm(subscriber(page, "phone"), "Remove")
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.reload()
    expect(page.get_by_role("alert")).to_contain_text("phone was removed. Not heard yet by tablet.")
    tablet.start(command="peer")
    expect(subscriber(page, "tablet")).to_contain_text("connected")
    expect(page.get_by_role("alert")).to_have_count(0)


def test_badge_says_what_the_node_waits_for(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    phone.cli("pause", "default")
    visit(page, laptop, view="subscribers")
    expect(region(page, "Subscribers")).to_contain_text("waiting for a subscriber to resume syncing")
    phone.kill()
    expect(region(page, "Subscribers")).to_contain_text("waiting for a subscriber to connect")


def test_sidebar_counts_conflicts_until_they_are_merged(page: Page, cluster: Cluster) -> None:
    laptop = cluster.peer("laptop")
    visit(page, laptop, view="subscribers")
    conflicts = link(page, "Conflicts")
    expect(conflicts).to_have_text("Conflicts")
    for value in [b"milk", b"tea"]:
        laptop.put("/todo", value, seen="")
    expect(conflicts.locator(".badge")).to_have_text("1")
    conflicts.click()
    button(page, "Merge").click()
    expect(page.get_by_role("dialog")).to_contain_text("Saving replaces all of these values")
    button(page, "Save").click()
    expect(conflicts).to_have_text("Conflicts")


def test_subscriber_buttons_fit_beside_a_date(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone-in-the-kitchen")
    phone.kill()
    page.set_viewport_size({"width": 1200, "height": 850})
    visit(page, laptop, view="subscribers")
    row = subscriber(page, "phone")
    expect(row).to_contain_text(re.compile(r"offline.*\d:\d\d:\d\d"))
    for width in [1200, 390]:
        page.set_viewport_size({"width": width, "height": 1000})
        for name in ["Remove", "Make read-only"]:
            expect(button(row, name)).to_be_in_viewport(ratio=1)


def test_overview_stays_healthy_while_the_only_subscriber_is_offline(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    laptop.cli("wait", "--wait", "1m")
    phone.kill()
    for key in "/a", "/b":
        laptop.put(key, b"")
    visit(page, laptop, view="overview")
    health = region(page, "Health")
    expect(health.get_by_role("listitem")).to_contain_text(["default: phone is offline; 2 writes are waiting"])
    expect(health.get_by_role("heading")).to_have_text("Healthy")
    expect(page.get_by_role("link", name="not caught up")).to_have_count(0)


def test_console_command_signs_in_to_a_private_peer(page: Page, cluster: Cluster) -> None:
    node = cluster.add()
    node.flags += ["--private", "--p2p-mdns", "false"]
    node.start(command="peer")
    opened = run(BINARY, "console", "--server", node.url, KVDB_DATA_DIR=str(node.directory), BROWSER="echo")
    page.goto(f"file://{opened.strip()}")
    expect(page.get_by_text("This device has no data yet")).to_be_visible()
    assert page.url.startswith(f"{node.url}/ui/")
    assert "token" not in page.url
    link(page, "Tokens").click()
    expect(page.get_by_role("row").filter(has_text="(private)")).to_contain_text("until the node stops")


def test_subscribe_dialog_closes_while_the_node_goes_on_trying(page: Page, cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    held: list[Route] = []
    page.route("**/v1/subscriptions", lambda route: held.append(route))
    dialog = subscribe(page, phone, laptop.cli("share", "notes"))
    expect(dialog).to_contain_text("the device goes on trying for a while")
    expect(button(dialog, "Close")).to_have_css("opacity", "1")
    button(dialog, "Close").click()
    link(page, "Keys").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Keys")
    held[0].continue_()
    expect(page.get_by_text("Subscribed to notes")).to_be_visible()
    assert "view=keys" in page.url


def test_new_peer_is_shown_how_to_begin_and_later_opens_on_its_data(page: Page, cluster: Cluster) -> None:
    laptop = cluster.peer("laptop")
    visit(page, laptop)
    expect(button(region(page, "Join another device"), "Subscribe")).to_be_visible()
    button(region(page, "Start on this device"), "Share").click()
    page.get_by_role("textbox", name="Database").fill("notes")
    button(page, "Create ticket").click()
    expect(page.get_by_role("dialog", name="Ticket for notes")).to_contain_text(peer_id(laptop))
    button(page, "Close").click()

    laptop.json("PUT", "/v1/databases/empty")
    laptop.cli("put", "/todo", "milk", "--db", "notes")
    visit(page, laptop)
    expect(entries(page)).to_have_text(["todo"])
    expect(page.get_by_role("combobox", name="Database")).to_have_value("notes")


def test_ticket_is_described_before_it_is_used(page: Page, cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    plain = laptop.cli("share", "notes").strip()
    photos = laptop.cli("share", "photos-of-the-whole-smith-family", "--read-only").strip()
    laptop.cli("share", "moved")
    moved = laptop.cli("share", "moved", "--new-group")
    personal = laptop.cli("share", "personal", "--peer", peer_id(phone))
    mailed = "Join me:\n> K" + "\n> ".join(textwrap.wrap(photos[1:], 40)) + "\nBye"
    visit(page, phone)
    button(page, "Subscribe").click()
    dialog = page.get_by_role("dialog")
    text = dialog.get_by_role("textbox")
    for wrong, reason in [(plain[:60], "incomplete"), (f"{plain} {photos}", "several"), ("kvdbticket9_AA", "newer")]:
        text.fill(wrong)
        expect(dialog.get_by_role("status").first).to_contain_text(reason)
        button(dialog, "Subscribe").click()
        expect(dialog.get_by_role("alert").filter(has_text="Nothing was written")).to_contain_text(reason)

    facts = region(page, "This ticket").locator("dd")
    text.fill((GOLDEN_GROUP / "tickets/write").read_text())
    expect(facts.last).to_have_text("Every device that may write")
    for ticket, database, right in [
        (plain, "notes", "read and write"),
        (moved, "moved", "read and write"),
        (personal, "personal", "read and write"),
        (mailed, "photos-of-the-whole-smith-family", "read-only"),
    ]:
        text.fill(ticket)
        expect(facts).to_have_text([database, peer_id(laptop), right, "Only that device"])
    expect(dialog.get_by_role("checkbox")).to_have_count(0)
    assert [it["name"] for it in phone.json("GET", "/v1/databases")["databases"]] == ["default"]
    button(dialog, "Subscribe").click()
    expect(page.get_by_text("Subscribed to photos-of-the-whole-smith-family")).to_be_visible()


def test_only_the_owner_gets_the_controls_of_its_group(page: Page, cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    visit(page, laptop)
    button(page, "Share").click()
    page.get_by_role("textbox", name="Database").fill("notes")
    expect(page.get_by_label("Number of devices")).to_have_value("1")
    page.get_by_label("Number of devices").fill("3")
    button(page, "Create ticket").click()
    phone.cli("subscribe", page.get_by_label("This secret").input_value())
    button(page, "Close").click()
    expect(page.get_by_text("This device owns notes")).to_be_visible()
    expect(region(page, "Tickets").get_by_role("cell").nth(2)).to_have_text("2")
    expect(subscriber(page, "phone").get_by_role("button")).to_have_text(["Remove", "Make read-only"])

    visit(page, phone, view="subscribers", db="notes")
    expect(page.get_by_text("laptop owns notes")).to_contain_text("--new-group")
    expect(subscriber(page, "laptop")).to_contain_text("owner")
    expect(subscriber(page, "phone")).to_contain_text("read and write")
    expect(region(page, "Subscribers").get_by_role("button")).to_have_text(["Pause", "Unsubscribe"])
    expect(region(page, "Tickets")).to_have_count(0)


def test_every_writer_gets_the_controls_of_a_group_without_an_owner(page: Page, cluster: Cluster) -> None:
    def drop_owner(route: Route) -> None:
        route.fulfill(json={name: value for name, value in route.fetch().json().items() if name != "owner"})

    _, phone = group(cluster, "laptop", "phone")
    page.route("**/subscribers", drop_owner)
    visit(page, phone, view="subscribers")
    expect(page.get_by_text("default has no owner")).to_be_visible()
    expect(subscriber(page, "laptop").get_by_role("button")).to_have_text(["Remove", "Make read-only"])
    page.unroute_all(behavior="ignoreErrors")


def test_conflict_shows_the_devices_and_the_changed_words(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    lines = "".join(f"line {n}\n" for n in range(30))
    phone.cli("pause", "default")
    laptop.put("/todo", f"buy <b>milk</b> today\n{lines}end".encode())
    phone.put("/todo", f"buy <b>tea</b> today\n{lines}call back\nend".encode())
    phone.cli("subscribe", "default")
    visit(page, laptop, view="conflicts")
    expect(page.get_by_role("article").get_by_role("heading")).to_have_text(["phone", "laptop"])
    difference = page.get_by_role("group", name="Difference")
    changed = difference.locator("div:has(mark)")
    expect(changed.locator("span")).to_have_text(["phone", "laptop", "phone"])
    expect(changed.locator("mark")).to_have_text(["tea", "milk", "call back"])
    expect(difference).to_contain_text("26 lines without a change")


def test_difference_of_large_values_stays_small(page: Page, node: Node) -> None:
    for letter in "ab":
        node.put("/k", "".join(f"{letter} {n}\n" for n in range(100_000)).encode(), seen="")
    visit(page, node, view="conflicts")
    difference = page.get_by_role("group", name="Difference")
    expect(difference).to_contain_text("99,980 more lines")
    assert difference.locator("div").count() < 50
