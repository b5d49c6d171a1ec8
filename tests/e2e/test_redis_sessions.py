"""Django and Express with the configurations from the manual, on a fleet of three."""

import re
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event

import requests

from cluster import ADMIN_TOKEN, ROOT, TIMEOUT, Cluster, Node, free_port, program, server, wait_until

CLIENTS = ROOT / "tests/e2e/redis_clients"
FRAMEWORKS = ["django", "express"]


def snippet(language: str) -> str:
    manual = (ROOT / "docs/clients/redis.md").read_text()
    (code,) = re.findall(rf"^```{language}\n(.*?)^```", manual, re.DOTALL | re.MULTILINE)
    return str(code)


@contextmanager
def application(framework: str, redis_url: str, directory: Path) -> Iterator[str]:
    port = free_port()
    interpreter, source, language = {
        "django": (sys.executable, CLIENTS / "django_site.py", "python"),
        "express": (program("node"), CLIENTS / "express.js", "js"),
    }[framework]
    assert set(snippet(language).splitlines()) <= set(source.read_text().splitlines()), "the manual differs"
    users = str(directory / f"users-{port}.sqlite")
    with server(port, interpreter, source, PORT=str(port), REDIS_URL=redis_url, USERS=users, SESSION_SECRET="test"):
        yield f"http://127.0.0.1:{port}"


@contextmanager
def load_balancer(nodes: list[Node], directory: Path) -> Iterator[str]:
    port, configuration = free_port(), snippet("haproxy")
    configuration = configuration.replace("127.0.0.1:6380", f"127.0.0.1:{port}")
    for number, node in enumerate(nodes, 1):
        address = f"127.0.0.1:{node.redis_port} port {node.url.rsplit(':', 1)[1]}"
        configuration = configuration.replace(f"kv{number}:6379 port 7070", address)
    assert set(re.findall(r"(\S+):\d+", configuration)) == {"127.0.0.1"}
    (directory / "haproxy.cfg").write_text(configuration)
    with server(port, program("haproxy"), "-db", "-f", directory / "haproxy.cfg"):
        yield f"redis://:{ADMIN_TOKEN}@127.0.0.1:{port}"


class Browser:
    """Keeps the cookie from its login, like a thief would after a logout."""

    def __init__(self, site: str, name: str) -> None:
        self.name = name
        response = requests.post(f"{site}/login/{name}", timeout=TIMEOUT)
        assert response.ok, response.text
        self.cookies = response.cookies.get_dict()
        self.visits = 0

    def get(self, url: str) -> requests.Response:
        return requests.get(url, cookies=self.cookies, timeout=TIMEOUT)

    def browse(self, site: str, stop: Event) -> None:
        """A request that was under way at the killed member may fail, but none may find the user logged out."""
        while not stop.wait(0.02):
            with suppress(requests.ConnectionError, requests.exceptions.ChunkedEncodingError):
                response = self.get(f"{site}/refresh")
                assert response.status_code == 500 or response.text == self.name
                self.visits += response.ok


def test_users_stay_logged_in_while_each_member_is_frozen_and_killed(cluster: Cluster, tmp_path: Path) -> None:
    nodes, stop = cluster.fleet(3, ADMIN_TOKEN), Event()
    with (
        load_balancer(nodes, tmp_path) as redis_url,
        application("django", redis_url, tmp_path) as django,
        application("express", redis_url, tmp_path) as express,
        ThreadPoolExecutor(16) as threads,
    ):
        browsers, visits = [], []

        def log_in(name: str) -> None:
            for site in django, express:
                browsers.append(Browser(site, name))
                visits.append(threads.submit(browsers[-1].browse, site, stop))

        def wait_for_visits() -> None:
            goals = [browser.visits + 5 for browser in browsers]
            wait_until(
                lambda: all(
                    browser.visits >= goal or visit.done()
                    for browser, goal, visit in zip(browsers, goals, visits, strict=True)
                )
            )

        try:
            log_in("first")
            for node in nodes:
                wait_for_visits()
                assert node.process
                node.process.send_signal(signal.SIGSTOP)
                wait_for_visits()
                node.kill()
                wait_for_visits()
                log_in(f"without-{node.directory.name}")
                node.start()
                wait_until(node.is_ready)
            wait_for_visits()
        finally:
            stop.set()
        for visit in visits:
            visit.result()


def test_logout_that_races_a_refresh_at_another_member_stays_a_logout(cluster: Cluster, tmp_path: Path) -> None:
    nodes = cluster.fleet(3, ADMIN_TOKEN)
    for framework in FRAMEWORKS:
        with (
            application(framework, nodes[0].redis_url, tmp_path) as one,
            application(framework, nodes[1].redis_url, tmp_path) as other,
            ThreadPoolExecutor(4) as threads,
        ):
            for turn in range(20):
                here, there = (one, other) if turn % 2 else (other, one)
                browser = Browser(here, "ada")
                assert browser.get(f"{there}/refresh").text == "ada"
                urls = [f"{there}/refresh"] * 8
                urls.insert(turn % 4 + 1, f"{here}/logout")
                assert all(response.ok for response in threads.map(browser.get, urls))
                assert [browser.get(f"{site}/refresh").text for site in (here, there)] == ["", ""]
