"""Finds and operates parts of the web console."""

from urllib.parse import urlencode

from playwright.sync_api import Locator, Page

from cluster import Api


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
