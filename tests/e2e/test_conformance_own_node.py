"""Every client finds the token of its user's node, and sends it only to that node, only while that runs."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import ENVIRONMENT, TIMEOUT, Cluster
from conformance.driver import Driver, Remote, commands, javascript_command
from conformance.packages import Packages


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def drivers(packages: Packages, home: Path) -> Iterator[list[Driver]]:
    found = commands(packages) | {"javascript": javascript_command(packages)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "HOME", str(home))
        patch.setitem(ENVIRONMENT, "KVDB_DATA_DIR", str(home / "named"))
        patch.delitem(ENVIRONMENT, "XDG_DATA_HOME", raising=False)
        drivers = [Driver(language, command) for language, command in found.items()]
    yield drivers
    for driver in drivers:
        driver.kill()


def request_to(listener: socket.socket, db: Remote) -> str:
    """The request that a call sends to a listener."""
    with ThreadPoolExecutor() as threads:
        call = threads.submit(db.fails, "get", "/key")
        with listener.accept()[0] as connection:
            request = connection.recv(4096).decode()
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
            call.result()
    assert request.startswith("GET /v1/databases/default/keys")
    return request.lower()


@pytest.mark.parametrize("directory", ["named", ".local/share/kvdb"])
def test_client_finds_the_token_of_each_run(
    drivers: list[Driver], cluster: Cluster, home: Path, directory: str
) -> None:
    node = cluster.add()
    node.flags[1] = str(home / directory)
    node.flags += ["--private", "--p2p-enabled", "false"]
    clients = [driver.call("connect", servers=[node.url], retry_ms=0) for driver in drivers]
    for _ in range(2):
        node.start()
        assert node.get("/key").status_code == 401
        for driver, db in zip(drivers, clients, strict=True):
            db("put", "/key", driver.language.encode())
            assert db("get", "/key")["value"] == driver.language.encode()
            given = driver.call("connect", servers=[node.url], token="given-token", retry_ms=0)
            assert given.fails("get", "/key").code == "unauthorized"
        with socket.create_server(("127.0.0.1", 0)) as other:
            other.settimeout(TIMEOUT)
            for driver in drivers:
                db = driver.call("connect", servers=[f"http://127.0.0.1:{other.getsockname()[1]}"], retry_ms=0)
                assert "authorization" not in request_to(other, db), driver.language
        node.kill()
        assert (home / directory / "token").exists()
        with socket.create_server(("127.0.0.1", int(node.url.rpartition(":")[2]))) as successor:
            successor.settimeout(TIMEOUT)
            for driver, db in zip(drivers, clients, strict=True):
                assert "authorization" not in request_to(successor, db), driver.language
