"""The console's trash and undo."""

from playwright.sync_api import Page, expect

from cluster import ADMIN_TOKEN, Cluster, wait_until
from console import button, confirm, entries, get_file, group, link, put_file, region, sign_in, visit


def test_key_that_another_device_deleted_is_restored_on_both(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    laptop.put("/<b>todo", b"milk")
    visit(page, phone, view="keys", key="/<b>todo")
    button(page, "Delete").click()
    expect(page.get_by_role("dialog")).to_contain_text("It goes to the trash")
    button(page.get_by_role("dialog"), "Delete").click()
    wait_until(lambda: laptop.get("/<b>todo").status_code == 404)
    visit(page, laptop, view="trash")
    expect(entries(page)).to_have_text(["/<b>todo"])
    entries(page).click()
    expect(page.get_by_role("article")).to_contain_text("Deleted on phone")
    expect(page.locator("pre")).to_have_text("milk")
    button(page, "Restore").click()
    expect(page.get_by_text("same as now")).to_be_visible()
    wait_until(lambda: phone.get("/<b>todo").content == b"milk")


def test_earlier_version_replaces_only_the_value_that_the_user_has_seen(page: Page, cluster: Cluster) -> None:
    laptop = cluster.peer("laptop")
    for value in [b"first", b"second", b"third"]:
        laptop.put("/todo", value)
    visit(page, laptop, view="trash", key="/todo")
    expect(page.locator("pre")).to_have_text(["second", "first"])
    first = page.get_by_role("article").filter(has_text="first")
    dialog = page.get_by_role("dialog")
    button(first, "Restore").click()
    expect(dialog.locator("mark")).to_have_text(["third", "first"])
    laptop.put("/todo", b"fourth")
    button(dialog, "Restore").click()
    expect(dialog).to_contain_text("Another client changed this key")
    button(dialog, "Cancel").click()
    expect(page.locator("pre")).to_have_count(3)
    confirm(first, "Restore")
    wait_until(lambda: laptop.get("/todo").content == b"first")


def test_file_is_one_entry_and_each_of_its_versions_can_return(page: Page, cluster: Cluster) -> None:
    laptop = cluster.peer("laptop")
    old, new = b"o" * 2**21, b"n" * 2**21
    put_file(laptop, "/film", old)
    put_file(laptop, "/film", new)
    laptop.json("DELETE", "files/film")
    visit(page, laptop, view="trash")
    expect(entries(page)).to_have_text(["/film"])
    entries(page).click()
    versions = page.get_by_role("article")
    expect(versions).to_have_count(2)
    button(versions.first, "Restore").click()
    expect(link(page, "Open the current version")).to_be_visible()
    assert get_file(laptop, "/film") == new
    confirm(versions.last, "Restore")
    wait_until(lambda: get_file(laptop, "/film") == old)


def test_undo_covers_a_whole_folder_and_keeps_a_key_that_is_younger_than_the_period(
    page: Page, cluster: Cluster
) -> None:
    laptop = cluster.peer("laptop")
    keys = [f"/notes/{n:04}" for n in range(1200)] + ["/other"]
    laptop.json("POST", "batch", json={"ops": [{"put": key, "value": "old"} for key in keys]})
    laptop.json("POST", "batch", json={"ops": [{"delete": key} for key in keys]})
    laptop.put("/notes/0007", b"new")
    visit(page, laptop, view="trash")
    link(page, "Next").click()
    expect(entries(page)).to_have_count(201)
    button(page, "Undo recent changes").click()
    page.get_by_label("Folder").fill("/absent")
    button(page, "Undo").click()
    expect(page.get_by_role("dialog")).to_contain_text("The trash has nothing from that folder")
    page.get_by_label("Folder").fill("/notes")
    button(page, "Preview").click()
    expect(page.get_by_role("dialog")).to_contain_text("1,199 items would return./notes/0000 written")
    assert laptop.get("/notes/0000").status_code == 404
    button(page, "Undo").click()
    expect(page.get_by_text("Restored 1,199 items")).to_contain_text("/notes/0007 (it has other content now)")
    assert [laptop.get(key).content for key in ["/notes/0007", "/notes/1199"]] == [b"new", b"old"]
    assert laptop.get("/other").status_code == 404

    button(page, "Undo recent changes").click()
    page.get_by_label("Also undo edits").check()
    button(page, "Undo").click()
    expect(page.get_by_text("/notes/0007 (the trash has no content from before that period)")).to_be_visible()
    assert laptop.get("/notes/0007").content == b"new"


def test_undo_of_a_whole_change_restores_its_batch_and_nothing_else(page: Page, cluster: Cluster) -> None:
    def contents() -> list[str | None]:
        return [response.text if response.ok else None for response in map(laptop.get, keys)]

    def undo_change_of(key: str) -> None:
        visit(page, laptop, view="trash", key=key)
        button(region(page, key), "Undo whole change").click()
        expect(page.get_by_role("dialog")).to_contain_text(key)
        button(page, "Undo").click()

    laptop = cluster.peer("laptop")
    keys = ["/todo/<b>title", "/index/todo", "/edited", "/earlier", "/later"]
    laptop.json("POST", "batch", json={"ops": [{"put": key, "value": "old"} for key in keys]})
    laptop.json("DELETE", "keys/earlier")
    ops = [{"delete": keys[0]}, {"delete": keys[1]}, {"put": "/edited", "value": "new"}]
    laptop.json("POST", "batch", json={"ops": ops})
    laptop.json("DELETE", "keys/later")
    undo_change_of(keys[0])
    expect(page.get_by_text("Restored 2 items")).to_contain_text("/edited (it has other content now)")
    assert contents() == ["old", "old", "new", None, None]
    undo_change_of("/edited")
    expect(page.get_by_text("Restored 1 item.")).to_be_visible()
    assert contents() == ["old", "old", "old", None, None]


def test_undo_of_a_whole_change_restores_a_whole_file(page: Page, cluster: Cluster) -> None:
    laptop = cluster.peer("laptop")
    put_file(laptop, "/film", b"f" * 2**21)
    laptop.json("DELETE", "files/film")
    visit(page, laptop, view="trash", key="/film", kind="file")
    button(page, "Undo whole change").click()
    button(page, "Undo").click()
    expect(page.get_by_text("Restored 1 item.")).to_be_visible()
    assert get_file(laptop, "/film") == b"f" * 2**21


def test_read_only_subscriber_sees_its_trash_but_cannot_restore(page: Page, cluster: Cluster) -> None:
    laptop, phone = group(cluster, "laptop", "phone")
    laptop.put("/todo", b"milk")
    wait_until(lambda: phone.get("/todo").ok)
    laptop.cli("subscribers", "default", "--read-only", "phone")
    laptop.json("DELETE", "keys/todo")
    visit(page, phone, view="trash", key="/todo")
    expect(page.get_by_role("button", disabled=True)).to_have_text(
        ["Undo recent changes", "Undo whole change", "Restore"]
    )


def test_trash_is_offered_only_if_it_exists_and_the_token_may_read_it(page: Page, cluster: Cluster) -> None:
    node = cluster.add()
    node.flags += ["--store-trash", "false"]
    node.start()
    node.put("/k", b"v")
    visit(page, node, view="keys", key="/k")
    button(page, "Delete").click()
    expect(page.get_by_role("dialog")).to_contain_text("This cannot be undone")
    expect(page.locator("aside")).not_to_contain_text("Trash")
    laptop = cluster.peer("laptop", ADMIN_TOKEN)
    visit(page, laptop)
    sign_in(page, laptop.json("POST", "/v1/tokens/app", json={"scopes": ["read", "write"]})["secret"])
    expect(link(page, "Files")).to_be_visible()
    expect(link(page, "Trash")).to_have_count(0)
