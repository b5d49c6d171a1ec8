"""Finds and operates parts of the web console."""

import struct
import zlib
from urllib.parse import urlencode

from playwright.sync_api import Locator, Page

from cluster import Api, Cluster, Node


def visit(page: Page, node: Api, **route: str) -> None:
    page.goto(f"{node.url}/ui#{urlencode(route)}")


def button(scope: Page | Locator, name: str) -> Locator:
    return scope.get_by_role("button", name=name, exact=True)


def link(page: Page, name: str) -> Locator:
    return page.get_by_role("link", name=name, exact=True)


def region(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name, exact=True)


def entries(page: Page) -> Locator:
    return page.get_by_role("navigation", name="Entries").locator("code")


def draft(page: Page) -> Locator:
    return page.get_by_role("textbox", name="Value")


def search(page: Page, text: str) -> None:
    page.get_by_role("searchbox").fill(text)
    page.keyboard.press("Enter")


def sign_in(page: Page, token: str) -> None:
    page.get_by_label("Token").fill(token)
    button(page, "Sign in").click()


def confirm(scope: Page | Locator, action: str) -> None:
    button(scope, action).click()
    button((scope if isinstance(scope, Page) else scope.page).get_by_role("dialog"), action).click()


def group(cluster: Cluster, *names: str) -> list[Node]:
    nodes = [cluster.peer(name) for name in names]
    for node in nodes[1:]:
        node.cli("subscribe", nodes[0].cli("share", "default").strip(), "--merge")
    return nodes


def png(width: int, height: int, gray: int = 0) -> bytes:
    """An image of one shade."""

    def chunk(content: bytes) -> bytes:
        return struct.pack(">I", len(content) - 4) + content + struct.pack(">I", zlib.crc32(content))

    header = b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, 0, 0, 0, 0)
    pixels = b"IDAT" + zlib.compress((b"\0" + bytes([gray]) * width) * height, 1)
    return b"\x89PNG\r\n\x1a\n" + chunk(header) + chunk(pixels) + chunk(b"IEND")


def put_file(node: Api, key: str, content: bytes) -> None:
    node.json("PUT", "files", params={"key": key}, data=content)


def get_file(node: Api, key: str) -> bytes | None:
    response = node.request("GET", "files", params={"key": key})
    return response.content if response.ok else None
