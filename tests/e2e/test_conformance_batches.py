"""No client's local map shows part of a batch: against real nodes under load, and against scripted watches."""

import json
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import parse_qs, urlsplit

import kvdb
import pytest

from cluster import TIMEOUT, Cluster, Node, wait_until
from conformance.driver import LANGUAGES, Driver, Remote, commands, javascript_command
from conformance.packages import Packages

ROUNDS = 4
# The writer sends this many batches without waiting for the maps.
BURST = 10
WIDE_KEYS = 300
# A watch omits a value over 64 KiB.
LARGE_BYTES = 100_000
MAX_UNAPPLIED_EVENTS = 32_768
VERSION = f"kvdb-file-{'0a' * 16}"
CHUNK = f"00000000-{'1b' * 16}"

Values = dict[str, bytes]


@pytest.fixture(scope="module")
def all_drivers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Driver]]:
    packages = Packages(tmp_path_factory.mktemp("clients"))
    available = commands(packages) | {"javascript": javascript_command(packages)}
    drivers = {language: Driver(language, available[language]) for language in LANGUAGES}
    yield drivers
    for driver in drivers.values():
        driver.kill()


@pytest.fixture
def drivers(all_drivers: dict[str, Driver]) -> Iterator[dict[str, Driver]]:
    yield all_drivers
    for driver in all_drivers.values():
        driver.call("reset")


@pytest.fixture(scope="module")
def members() -> Iterator[list[Node]]:
    with (
        TemporaryDirectory(prefix="kvdb-e2e-", dir="/dev/shm") as directory,
        closing(Cluster(Path(directory))) as cluster,
    ):
        yield cluster.fleet(2)


def snapshot(local: Remote) -> Values:
    return {entry["key"]: entry["value"] for entry in local("snapshot")}


def batch(entity: str, number: int) -> dict[str, bytes | None]:
    """Each value starts with its batch's number, and None is a delete. Keys sort before and after the wide and large ones."""
    text = str(number).encode()
    changes: dict[str, bytes | None] = {"a": text, f"m{number % 3}": text, "number": text, "z": text}
    match number % 7:
        case 1:
            changes |= {f"wide/{index:03}": text for index in range(WIDE_KEYS)}
        case 2 | 3:
            changes["large"] = text.ljust(LARGE_BYTES)
        case 4:
            changes |= {f"wide/{index:03}": None for index in range(number % 2, WIDE_KEYS, 2)}
        case 5:
            changes |= {"large": None, "a": None}
    return {f"{entity}/{name}": value for name, value in changes.items()}


class History:
    """The state of each entity after each of its batches."""

    def __init__(self, entities: Sequence[str]) -> None:
        self.states: dict[str, list[Values]] = {entity: [{}] for entity in entities}

    def write(self, db: kvdb.Client) -> None:
        for entity, states in self.states.items():
            changes = batch(entity, len(states))
            states.append({key: value for key, value in (states[-1] | changes).items() if value is not None})
            db.batch(kvdb.Delete(key) if value is None else kvdb.Put(key, value) for key, value in changes.items())

    def check(self, values: Values, language: str) -> int:
        """Returns the number of batches that the snapshot has of every entity."""
        numbers = []
        for entity, states in self.states.items():
            found = {key: value for key, value in values.items() if key.startswith(f"{entity}/")}
            number = int(found.get(f"{entity}/number", 0))
            torn = sorted(key for key in found | states[number] if found.get(key) != states[number].get(key))
            assert not torn, f"the {language} map has batch {number}, but not its state of {torn[:5]}"
            numbers.append(number)
        return min(numbers)


def assert_batches_are_whole(
    drivers: dict[str, Driver], writer: Node, reader: Node, database: str, entities: Sequence[str]
) -> None:
    history = History(entities)
    progress = dict.fromkeys(drivers, 0)
    finished = threading.Event()

    def read(driver: Driver) -> None:
        db = driver.call("connect", servers=[reader.url], database=database, retry_ms=TIMEOUT * 500)
        local = db("local_map", "/")
        while not finished.wait(0.002):
            number = history.check(snapshot(local), driver.language)
            assert number >= progress[driver.language], f"the {driver.language} map went back to batch {number}"
            progress[driver.language] = number

    def is_current() -> bool:
        for task in readers:
            if task.done():
                task.result()
        return set(progress.values()) == {len(history.states[entities[0]]) - 1}

    with kvdb.Client(writer.url, database=database) as db, ThreadPoolExecutor(len(drivers)) as threads:
        # The maps begin with a listing that races the first burst.
        for _ in range(3):
            history.write(db)
        readers = [threads.submit(read, driver) for driver in drivers.values()]
        try:
            for _ in range(ROUNDS):
                for _ in range(BURST):
                    history.write(db)
                wait_until(is_current)
        except AssertionError as error:
            error.add_note(f"the maps have reached the batches {progress}")
            raise
        finally:
            finished.set()
    assert is_current()


def create(members: Sequence[Node], database: str, **settings: int) -> None:
    path = f"/v1/databases/{database}"
    members[0].json("PUT", path, json={"holders": 1, "durability": "require(1)", **settings})
    wait_until(lambda: all(member.request("GET", f"{path}/list-page").ok for member in members))


def test_maps_of_a_standalone_node(drivers: dict[str, Driver], node: Node) -> None:
    assert_batches_are_whole(drivers, node, node, "default", ["/item"])


def test_maps_through_a_member_that_does_not_hold_the_database(drivers: dict[str, Driver], members: list[Node]) -> None:
    create(members, "remote")
    (holder,) = members[0].json("GET", "/v1/fleet/placement/remote")["ready"]
    writer, reader = sorted(members, key=lambda member: member.json("GET", "/v1/status")["peer_id"] != holder)
    assert writer.json("GET", "/v1/status")["peer_id"] == holder
    assert_batches_are_whole(drivers, writer, reader, "remote", ["/item"])


def test_resumed_watch_of_partitions_ends_no_batch_early(node: Node) -> None:
    node.json("PUT", "/v1/databases/wide", json={"partitions": 4, "partition_depth": 1})
    with kvdb.Client(node.url, database="wide") as db:
        for entity in range(8):
            keys = {f"/{entity}/{name}" for name in "abc"}
            with db.watch("/", start="now") as watch:
                db.batch(kvdb.Put(key, b"") for key in keys)
                first = next(watch)
            db.write_many([kvdb.Put(f"/other{number}/key", b"") for number in range(8)])
            assert first.cursor
            assert not first.batch_end
            seen = {first.key}
            with db.watch("/", start=first.cursor) as resumed:
                for event in resumed:
                    seen.add(event.key)
                    if event.batch_end:
                        break
            assert seen >= keys


def test_maps_of_a_partitioned_database(drivers: dict[str, Driver], members: list[Node]) -> None:
    create(members, "parts", partitions=4, partition_depth=1)
    assert_batches_are_whole(drivers, members[0], members[1], "parts", ["/one", "/two", "/three"])


class Script(ThreadingHTTPServer):
    """A mock node. Its watches send the queued events, and its gets return `stored`."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ScriptedRequest)
        self.url = f"http://127.0.0.1:{self.server_port}"
        # None ends the connection.
        self.events: SimpleQueue[str | None] = SimpleQueue()
        self.starts: list[str] = []
        self.stored: dict[str, tuple[int, bytes]] = {}
        self.gets: list[tuple[str, str]] = []

    def send(self, kind: str, cursor: str = "", **data: Any) -> None:
        self.events.put(f"event: {kind}\nid: {cursor}\ndata: {json.dumps(data)}\n\n")

    def put(self, key: str, number: int, cursor: str = "", is_large: bool = False, **end: bool) -> None:
        value = {} if is_large else {"encoding": "utf8", "value": str(number)}
        self.send("put", cursor, key=key, dot=dot(number), stamp="1.0", siblings=1, length=1, **value, **end)

    def hang_up(self) -> None:
        """Returns once the client has read all events, and has connected again."""
        connections = len(self.starts)
        self.events.put(None)
        wait_until(lambda: len(self.starts) > connections)

    def map_in(self, driver: Driver) -> Remote:
        """Returns a map that has listed /a as 1."""
        self.put("/a", 1)
        self.send("listed", "c1")
        local: Remote = driver.call("connect", servers=[self.url], retry_ms=TIMEOUT * 500)("local_map", "/")
        return local


class ScriptedRequest(BaseHTTPRequestHandler):
    server: Script

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        self.send_response(200)
        if url.path.endswith("/watch"):
            self.server.starts.append(self.headers.get("last-event-id") or query["from"])
            self.send_header("content-type", "text/event-stream")
            self.end_headers()
            with suppress(ConnectionError):
                for event in iter(self.server.events.get, None):
                    self.wfile.write(event.encode())
                    # The client connects again, and this request must not take the events of the next one.
                    if event.startswith("event: reset"):
                        break
        elif "/keys" in url.path:
            key = query.get("key") or url.path.partition("/keys")[2]
            number, value = self.server.stored[key]
            self.server.gets.append((key, query["at"]))
            headers = {"kvdb-dot": dot(number), "kvdb-stamp": "1.0", "kvdb-siblings": 1, "content-length": len(value)}
            for name, text in headers.items():
                self.send_header(name, str(text))
            self.end_headers()
            self.wfile.write(value)
        else:
            self.end_headers()

    def log_message(self, *_: Any, **__: Any) -> None:
        """Keeps the requests out of the test's output."""


def dot(number: int) -> str:
    return f"{'a' * 32}-{number}"


@pytest.fixture
def script() -> Iterator[Script]:
    with Script() as script:
        threading.Thread(target=script.serve_forever, args=[0.02], daemon=True).start()
        yield script
        for _ in script.starts:
            script.events.put(None)
        script.shutdown()


@pytest.fixture(params=LANGUAGES)
def driver(script: Script, drivers: dict[str, Driver], request: pytest.FixtureRequest) -> Driver:
    """It depends on the mock, so that its clients close before the mock releases its port."""
    return drivers[request.param]


def test_batch_stays_pending_across_a_reconnection(driver: Driver, script: Script) -> None:
    local = script.map_in(driver)
    script.send("delete", "c2", key="/a", batch_end=False)
    script.hang_up()
    assert (script.starts, snapshot(local)) == (["list", "c2"], {"/a": b"1"})
    script.put("/b", 2, "c3", batch_end=True)
    wait_until(lambda: snapshot(local) == {"/b": b"2"})


def test_batch_waits_for_the_later_one_that_has_changed_its_large_value(driver: Driver, script: Script) -> None:
    local = script.map_in(driver)
    script.stored["/large"] = (3, b"3")
    script.put("/large", 2, "c2", is_large=True, batch_end=False)
    script.put("/b", 2, "c3", batch_end=True)
    wait_until(lambda: script.gets)
    script.hang_up()
    assert snapshot(local) == {"/a": b"1"}
    script.put("/a", 3, "c4", batch_end=False)
    script.put("/large", 3, "c5", is_large=True, batch_end=True)
    wait_until(lambda: snapshot(local) == {"/a": b"3", "/b": b"2", "/large": b"3"})
    assert set(script.gets) == {("/large", dot(2))}


def test_reset_discards_the_pending_batch(driver: Driver, script: Script) -> None:
    local = script.map_in(driver)
    script.put("/pending", 2, "c2", batch_end=False)
    script.send("reset", reason="too_old")
    wait_until(lambda: len(script.starts) == 2)
    script.put("/b", 3, batch_end=False)
    script.send("listed", "c3")
    wait_until(lambda: snapshot(local) == {"/b": b"3"})


def test_each_change_of_an_older_server_is_applied(driver: Driver, script: Script) -> None:
    script.put("/0", 1)
    local = script.map_in(driver)
    assert snapshot(local) == {"/0": b"1", "/a": b"1"}
    script.put("/a", 2, "c2")
    wait_until(lambda: snapshot(local) == {"/0": b"1", "/a": b"2"})


def test_map_lists_again_if_no_batch_ends(driver: Driver, script: Script) -> None:
    local = script.map_in(driver)
    # One more than the limit of a map with one key.
    for number in range(MAX_UNAPPLIED_EVENTS + 2):
        script.put("/pending", 2, f"c{number}", batch_end=False)
    wait_until(lambda: len(script.starts) == 2)
    assert (script.starts, snapshot(local)) == (["list", "list"], {"/a": b"1"})


def test_key_of_a_file_ends_a_batch_but_is_neither_fetched_nor_counted(driver: Driver, script: Script) -> None:
    chunk = f"/photo/{VERSION}/{CHUNK}"
    script.stored[chunk] = (2, b"chunk")
    local = script.map_in(driver)
    script.put("/b", 2, "c2", batch_end=False)
    for number in range(MAX_UNAPPLIED_EVENTS + 2):
        script.put(chunk, 2, f"c{number}", is_large=True, batch_end=False)
    script.put(f"/photo/{VERSION}", 2, "end", batch_end=True)
    wait_until(lambda: len(script.starts) > 1 or "/b" in snapshot(local))
    assert (script.starts, script.gets, snapshot(local)) == (["list"], [], {"/a": b"1", "/b": b"2"})


def test_map_keeps_a_key_that_only_resembles_that_of_a_file(driver: Driver, script: Script) -> None:
    kept = [
        f"/{VERSION}",
        f"/photo/{VERSION}0",
        f"/photo/{VERSION}/note",
        f"/photo/{VERSION}/{CHUNK}/note",
        f"/photo/{VERSION}/{CHUNK.upper()}",
        f"/photo/kvdb-file-notes/{VERSION}",
        f"/photo-{VERSION}",
    ]
    for key in *kept, f"/photo/{VERSION}":
        script.put(key, 1)
    assert snapshot(script.map_in(driver)).keys() == {"/a", *kept}


def test_map_publishes_while_a_large_value_keeps_changing(driver: Driver, script: Script) -> None:
    def write(number: int) -> None:
        script.put("/large", number, f"b{number}", is_large=True, batch_end=False)
        value = {"encoding": "utf8", "value": str(number), "length": len(str(number))}
        script.send("put", f"c{number}", key="/a", dot=dot(number), stamp="1.0", siblings=1, batch_end=True, **value)

    def follow(first: int, last: int) -> None:
        """The stored value stays ahead of the events, so every fetch finds another dot."""
        write(first)
        wait_until(lambda: ("/large", dot(first)) in script.gets)
        script.stored["/large"] = (last + 100, b"%d" % (last + 100))
        for number in range(first + 1, last + 1):
            write(number)
        wait_until(lambda: snapshot(local) == dict.fromkeys(["/a", "/large"], b"%d" % last))

    local = script.map_in(driver)
    script.stored["/large"] = (200, b"200")
    started = time.monotonic()
    for last in (200, 300, 400):
        follow(last - 99, last)
    # On a slow machine, a map also repeats a fetch once per second.
    assert len(script.gets) <= 3 + (time.monotonic() - started)


@pytest.mark.parametrize("successor", ["later write", "older sibling", "no event"])
def test_map_fetches_again_if_the_watch_skips_the_fetched_value(driver: Driver, script: Script, successor: str) -> None:
    def is_published() -> bool:
        # The blocking Rust client checks the time only when the watch sends something.
        if successor != "later write":
            script.events.put(": keep-alive\n\n")
        return snapshot(local) == {"/a": b"1", "/large": b"winner"}

    local = script.map_in(driver)
    script.stored["/large"] = (3, b"skipped")
    script.put("/large", 2, "c2", is_large=True, batch_end=True)
    wait_until(lambda: script.gets)
    script.stored["/large"] = (2 if successor == "no event" else 4, b"winner")
    if successor != "no event":
        stamp = "2.0" if successor == "later write" else "0.0"
        script.send("put", "c3", key="/large", dot=dot(4), stamp=stamp, siblings=1, length=6, batch_end=True)
    wait_until(is_published)
