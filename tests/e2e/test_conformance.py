"""The same cases for every client library, against one real fleet.

Each case runs in all languages at once, on separate keys unless they compete, so that the suite pays for each fault only once.
"""

import hashlib
import json
import operator
import os
import secrets
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from cluster import (
    ADMIN_TOKEN,
    BINARY,
    ENVIRONMENT,
    ROOT,
    TIMEOUT,
    Cluster,
    Node,
    certificate,
    program,
    run,
    wait_until,
)
from conformance.driver import LANGUAGES, CallError, Driver, Remote, commands, javascript_command
from conformance.faults import Action, Fault, Fleet, Member, Proxy, Relay, frozen
from conformance.packages import Packages

HOUR_MS = 3_600_000
RETRY_MS = TIMEOUT * 1000 * 3 // 4
# Leaves a loaded machine some seconds for a renewal.
SHORT_TTL_MS = 9000
LEASE_TTL_MS = 3000
BURST_CALLS = 150
CHUNK_BYTES = 512 << 10
FILE_BYTES = 4 * CHUNK_BYTES + 1
# Where a relay interrupts a file.
CUT_BYTES = 3 * CHUNK_BYTES
# A watch omits a value over 64 KiB.
LARGE = bytes(range(256)) * 300
# The second attempt takes a lock unnoticed. A redirect is retryable, but ends the retries of a single call.
OUTAGE: list[Action] = ["not_ready", "lose_response", "redirect", "not_ready", "hang"]


@dataclass
class User:
    """One language's part of a case."""

    driver: Driver
    fleet: Fleet
    prefix: str

    @property
    def is_rust(self) -> bool:
        """Its types rule out some bad input, and any use after closing."""
        return self.driver.language in ("rust", "tokio")

    @property
    def has_leases(self) -> bool:
        return self.driver.language != "javascript"

    def connect(self, servers: Sequence[str] | None = None, **options: Any) -> Remote:
        defaults = {"token": self.fleet.token, "retry_ms": RETRY_MS}
        db: Remote = self.driver.call(
            "connect", servers=self.fleet.urls if servers is None else servers, **defaults | options
        )
        return db

    def key(self, name: str = "key") -> str:
        return f"{self.prefix}/{name}"

    def stored(self, name: str = "key") -> bytes | None:
        """Reads a key without the library."""
        response = self.fleet.admin.get(self.key(name))
        assert response.status_code in (200, 404), response.text
        return response.content if response.ok else None

    def expires_ms(self, name: str = "key") -> int:
        response = self.fleet.admin.get(self.key(name))
        assert response.ok, response.text
        return int(response.headers["kvdb-expires-ms"])


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    # In memory, since a disk that stalls would stop all three members at once.
    with (
        TemporaryDirectory(prefix="kvdb-e2e-", dir="/dev/shm") as directory,
        closing(Cluster(Path(directory))) as cluster,
    ):
        yield Fleet(cluster)


@pytest.fixture(scope="module")
def drivers(packages: Packages) -> Iterator[list[Driver]]:
    found = commands(packages) | {"javascript": javascript_command(packages)}
    drivers = [Driver(language, command) for language, command in found.items()]
    yield drivers
    for driver in drivers:
        driver.kill()


@pytest.fixture
def users(drivers: list[Driver], fleet: Fleet) -> Iterator[list[User]]:
    yield [User(driver, fleet, f"/{driver.language}-{secrets.token_hex(4)}") for driver in drivers]
    for driver in drivers:
        driver.call("reset")


@pytest.fixture(params=LANGUAGES)
def user(users: list[User], request: pytest.FixtureRequest) -> User:
    """For cases without a fault, which run in one language at a time."""
    found = [user for user in users if user.driver.language == request.param]
    if not found:
        pytest.skip(f"this system has no driver for {request.param}")
    return found[0]


with_leases = pytest.mark.parametrize("user", [name for name in LANGUAGES if name != "javascript"], indirect=True)
# A Rust client has no `close`, and lives until it is dropped.
with_close = pytest.mark.parametrize("user", ["python", "asyncio", "go", "javascript"], indirect=True)


def lessees(users: list[User]) -> list[User]:
    return [user for user in users if user.has_leases]


@pytest.fixture
def cancellers(users: list[User]) -> list[User]:
    """A call of the blocking Rust client cannot be cancelled."""
    return [user for user in lessees(users) if user.driver.language != "rust"]


@contextmanager
def meanwhile(users: Sequence[User], work: Callable[[User], object]) -> Iterator[None]:
    """Runs the work in every language during the block, and then waits for it."""

    def labelled(user: User) -> None:
        try:
            work(user)
        except Exception as error:
            error.add_note(f"in {user.driver.language}")
            raise

    with ThreadPoolExecutor(len(users)) as threads:
        results = threads.map(labelled, users)
        yield
        list(results)


def in_steps(users: Sequence[User], case: Callable[[User], Iterator[None]]) -> Callable[[], None]:
    """Returns a function that runs the case in every language, up to its next `yield` or its end."""
    runs = {user.prefix: case(user) for user in users}

    def step() -> None:
        with meanwhile(users, lambda user: next(runs[user.prefix], None)):
            pass

    return step


@contextmanager
def unreachable() -> Iterator[str]:
    """A URL that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


def cli(servers: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    variables = ENVIRONMENT | {"KVDB_SERVER": servers, "KVDB_TOKEN": ADMIN_TOKEN}
    return subprocess.run(
        [BINARY, *arguments], env=variables, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def values(entries: list[dict[str, Any]]) -> dict[str, bytes]:
    return {entry["key"]: entry["value"] for entry in entries}


def put_op(key: str, value: bytes, **options: Any) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": value, **options}


def fence_op(lease: Remote) -> dict[str, Any]:
    return {"op": "fence", "on": lease.handle}


def read_until(watch: Remote, kind: str, key: str = "") -> list[dict[str, Any]]:
    events = [watch("next")]
    while (events[-1]["kind"], events[-1]["key"]) != (kind, key):
        events.append(watch("next"))
    return events


def assert_resumes(watch: Remote, expected: dict[str, tuple[str, bytes | None]]) -> None:
    """Reads until each key's latest event has the expected kind and value, which must not take a new listing."""
    latest: dict[str, tuple[str, bytes | None]] = {}
    while not latest.items() >= expected.items():
        event = watch("next")
        assert event["kind"] in ("put", "delete"), event
        latest[event["key"]] = event["kind"], event["value"]


def assert_refused(error: CallError, code: str | None) -> None:
    kind = "condition_failed" if code == "condition_failed" else "other"
    assert (error.kind, error.code, error.outcome, error.retry) == (kind, code, "not_written", False), error


# Keys


def test_keys_and_values_round_trip(user: User) -> None:
    db = user.connect()
    for name, value in {"a b+c%2F?&#=é": b"\xff\x00\r\n", "empty": b"", "largest": b"\x80" * (1 << 20)}.items():
        key = user.key(name)
        assert db("get", key) is None
        written = db("put", key, value)
        assert (written["confirmed"], user.stored(name)) == (True, value)
        entry = {"key": key, "value": value, "dot": written["dot"], "expires_ms": None, "author": None}
        assert db("get", key) == db("get", key, confirmed=True, deadline_ms=30_000) == entry
        assert db("get", key, stale=True, at=written["dot"]) == entry
        assert db("list", user.prefix) == [entry]
        assert (db("delete", key), db("delete", key), user.stored(name)) == (True, False, None)


def test_conditions_guard_puts_deletes_and_touches(user: User) -> None:
    db, key = user.connect(), user.key()
    old = db("put", key, b"1", if_absent=True)["dot"]
    new = db("put", key, b"2", if_match=old)["dot"]
    assert_refused(db.fails("put", key, b"3", if_absent=True), "condition_failed")
    assert_refused(db.fails("put", key, b"3", if_match=old), "condition_failed")
    assert_refused(db.fails("touch", key, ttl_ms=1, if_match=old), "condition_failed")
    assert_refused(db.fails("delete", key, if_match=old), "condition_failed")
    assert user.stored() == b"2"
    assert db("delete", key, if_match=new)


def test_touch_changes_only_the_expiry(user: User) -> None:
    db, key, start = user.connect(), user.key(), now_ms()
    assert not db("touch", key, ttl_ms=HOUR_MS)
    dot = db("put", key, b"v", ttl_ms=HOUR_MS)["dot"]
    assert db("get", key)["expires_ms"] == pytest.approx(start + HOUR_MS, abs=HOUR_MS / 10)
    assert db("touch", key, ttl_ms=2 * HOUR_MS)
    assert db("list", user.prefix)[0]["expires_ms"] == pytest.approx(start + 2 * HOUR_MS, abs=HOUR_MS / 10)
    assert db("touch", key)
    assert db("get", key) == {"key": key, "value": b"v", "dot": dot, "expires_ms": None, "author": None}


def test_batch_is_atomic(user: User) -> None:
    db, a, b = user.connect(), user.key("a"), user.key("b")
    dot = db("put", a, b"old")["dot"]
    ops = [put_op(b, b"\xff", ttl_ms=HOUR_MS, if_absent=True), {"op": "delete", "key": a, "if_match": dot}]
    assert_refused(db.fails("batch", ops=[ops[0], put_op(a, b"new", if_absent=True)]), "condition_failed")
    assert values(db("list", user.prefix)) == {a: b"old"}
    dot = db("batch", ops=ops)["dot"]
    assert db("list", user.prefix) == [
        {"key": b, "value": b"\xff", "dot": dot, "expires_ms": user.expires_ms("b"), "author": None}
    ]


def test_list_crosses_pages_in_both_directions(user: User) -> None:
    db, keys = user.connect(), [user.key(f"{index:04}") for index in range(1100)]
    db("batch", ops=[put_op(key, key.encode()) for key in [*keys, user.prefix, user.prefix + "x/key"]])
    assert [entry["value"].decode() for entry in db("list", user.prefix)] == keys
    assert [entry["key"] for entry in db("list", user.prefix, reverse=True, after=keys[-1])] == keys[-2::-1]
    for paged in False, True:
        assert [key for key, *_ in db("scan", user.prefix, start=keys[5], limit=1050, paged=paged)] == keys[5:1055]


def test_listing_shows_one_moment_or_fails(user: User) -> None:
    def lines(change: Callable[[list[bytes]], list[bytes]]) -> Callable[[bytes], bytes]:
        return lambda body: b"".join(change(body.splitlines(keepends=True)))

    admin, data = user.fleet.admin, {user.key(f"{index:04}"): b"v" * 500 for index in range(2500)}
    user.connect()("batch", ops=list(map(put_op, data, data.values(), strict=True)))
    problem = {"type": "", "title": "", "detail": "no slot", "outcome": "not_written", "retry": True}
    failure = json.dumps({"error": problem | {"code": "queue_full", "status": 429}}).encode() + b"\n"
    with Proxy(admin) as proxy:
        db = user.connect([proxy.url], retry_ms=0)
        proxy.after_read = lambda: admin.put(max(data), b"later")
        assert values(db("list", user.prefix)) == data
        proxy.after_read = lambda: None
        for proxy.rewrite, cause in [
            (lines(lambda sent: sent[:-1]), "incomplete"),
            (lines(lambda sent: sent[1:]), "incomplete"),
            (lines(lambda sent: [*sent[:-1], failure]), "no slot"),
            (lines(lambda _: [failure]), "no slot"),
        ]:
            error = db.fails("list", user.prefix)
            assert (error.outcome, error.retry, cause in error.message) == ("not_written", True, True), error


@pytest.mark.parametrize("paged", [False, True])
def test_listing_takes_a_start_a_limit_and_filters(user: User, paged: bool) -> None:
    def names(start: str | None = None, **options: Any) -> str:
        found = db("scan", user.prefix, start=start and user.key(start), paged=paged, **options)
        return " ".join(key.removeprefix(user.key("")) for key, *_ in found)

    db = user.connect()
    db("batch", ops=[put_op(user.key(name), b"value") for name in ["a", "b", "b/1", "b/2", "c", "é"]])
    assert db("scan", user.prefix, limit=1) == [[user.key("a"), 5, "value"]]
    assert db("scan", user.prefix, limit=1, keys_only=True) == [[user.key("a"), 5, ""]]
    assert (names(delimiter=True), names(delimiter=True, reverse=True, limit=4)) == ("a b b/ c é", "é c b/ b")
    assert [names(start, limit=2) for start in ["a", "/b/", "bb", "é", "ü"]] == ["a b", "b b/1", "c é", "é", ""]
    assert [names(start, limit=2, reverse=True) for start in ["0", "b", "bb", "é"]] == ["", "b a", "b/2 b/1", "é c"]
    assert [names(start, delimiter=True) for start in ["b/2", "b/3"]] == ["b/ c é", "c é"]
    assert names("b/1", delimiter=True, reverse=True) == "b/ b a"
    assert names("b", regex="/[ac]$") == "c"
    assert [len(db("scan", user.prefix, start=start)) for start in ["/!", "/~"]] == [6, 0]
    with Proxy(user.fleet.admin) as proxy:
        proxy.after_read = lambda: user.fleet.admin.put(user.key("bb"), b"just before the start")
        db = user.connect([proxy.url])
        assert names("c", limit=1) == "c"


def test_head_tells_an_absent_key_from_a_failure(user: User) -> None:
    db, key = user.connect(), user.key()
    assert db("head", key) is None
    for value in [b"", LARGE]:
        dot = db("put", key, value, ttl_ms=HOUR_MS)["dot"]
        assert db("head", key) == [dot, len(value), user.expires_ms()]
    assert_refused(user.connect(database="missing").fails("head", key), "database_not_found")
    assert_refused(user.connect(token="").fails("head", key), "unauthorized")


def test_failed_condition_names_its_key_and_reason(user: User) -> None:
    db, key, absent = user.connect(), user.key('"a\n does not hold: b'), user.key("absent")
    dot = db("put", key, b"")["dot"]
    assert db.fails("put", f"/{key}/", b"", if_absent=True).condition == [key, "changed", dot]
    ops = [put_op(name, b"", if_match=dot) for name in [key, absent]]
    assert db.fails("batch", ops=ops).condition == [absent, "absent", None]
    assert db("get", f"/{key}/")["key"] == key


def test_many_calls_are_split_into_requests_and_a_prefix_is_deleted(user: User) -> None:
    db = user.connect(token=user.fleet.create_token(user.prefix[1:], database="default", prefix=user.prefix))
    data = {user.key(f"many/{index}"): LARGE * 8 if index < 3 else b"%d" % index for index in range(270)}
    dot = db("put", user.key("many"), b"kept")["dot"]
    refused = [put_op(user.key("many"), b"", if_absent=True), put_op("/elsewhere", b"")]
    ops = [*refused, *map(put_op, data, data.values(), strict=True)]
    taken, forbidden, *written = db.fails("write_many", ops=ops).results
    assert_refused(CallError(forbidden), "forbidden")
    assert taken["condition"] == [user.key("many"), "changed", dot]
    absent, *found = db("get_many", keys=[user.key(), *data])
    assert (absent, [entry["value"] for entry in found]) == (None, list(data.values()))
    assert [entry["dot"] for entry in found] == [result["dot"] for result in written]
    assert_refused(db.fails("get_many", keys=[user.key(), "/elsewhere"]), "forbidden")
    assert (db("get_many", keys=[]), db("write_many", ops=[])) == ([], [])
    assert db("delete_prefix", user.key("many")) == len(data)
    assert values(db("list", user.prefix)) == {user.key("many"): b"kept"}


def test_error_of_many_writes_says_whether_any_was_written(user: User) -> None:
    db = user.connect(token=user.fleet.create_token(user.prefix[1:], database="default", prefix=user.prefix))
    dot = db("put", user.key(), b"kept")["dot"]
    taken = put_op(user.key(), b"", if_absent=True)
    forbidden = put_op("/elsewhere", b"")
    assert_refused(db.fails("write_many", ops=[forbidden, forbidden]), "forbidden")
    assert_refused(db.fails("write_many", ops=[taken, forbidden]), None)
    error = db.fails("write_many", ops=[taken])
    assert_refused(error, "condition_failed")
    assert error.condition == [user.key(), "changed", dot]

    error = db.fails("write_many", ops=[taken, put_op(user.key("new"), b"")])
    assert (error.kind, error.outcome, error.retry, error.request) == ("maybe_written", "maybe_written", False, None)
    assert "1 of 2 writes failed (1 written, 0 maybe written, 1 not written); first error: the cond" in error.message
    assert "nothing was written" not in error.message
    assert error.results[1]["dot"] == db("get", user.key("new"))["dot"]

    problem = {"type": "", "title": "", "detail": "", "code": "no_answer", "status": 504, "retry": True}
    response = json.dumps({"results": [{"error": problem | {"outcome": "written"}}]}).encode()
    with Proxy(user.fleet.admin, response) as proxy:
        error = user.connect([proxy.url], retry_ms=0).fails("write_many", ops=[taken])
    assert (error.kind, error.outcome, error.retry) == ("maybe_written", "written", True)


def test_replica_reports_its_backlog_and_waits_until_it_is_sent(users: list[User], cluster: Cluster) -> None:
    def case(user: User) -> Iterator[None]:
        db = user.connect([replica.url], token=ADMIN_TOKEN, retry_ms=HOUR_MS)
        db("put", user.key(), b"offline")
        assert db("backlog")["unsent_writes"] >= 1
        error = db.fails("backlog", timeout_ms=100)
        assert (error.code, error.retry) == ("not_held", True)
        assert "one server" in user.connect().fails("backlog").message
        yield
        backlog = db("backlog", timeout_ms=RETRY_MS)
        assert (backlog["unsent_writes"], backlog["excluded_writes"]) == (0, {})
        assert member.get(user.key()).content == b"offline"

    (member,), replica = cluster.fleet(1), cluster.add(ADMIN_TOKEN)
    replica.flags += ["--fleet-join", member.cli("invite", "--replica", "default").strip()]
    replica.start()
    member.put("/ready", b"")
    wait_until(lambda: replica.get("/ready").ok)
    step = in_steps(users, case)
    assert member.process
    with frozen(member.process):
        step()
    step()


def test_backlog_counts_dropped_values_if_the_replica_reports_them(user: User) -> None:
    older: dict[str, object] = {"unsent_writes": 1, "offline_seconds": 2, "excluded_writes": {}}
    with Member("replica") as replica:
        for replica.document, count in (older, 0), (older | {"dropped_values": 3}, 3):
            assert user.connect([replica.url])("backlog") == older | {"dropped_values": count}


def test_update_keeps_unordered_siblings_and_resolve_merges_them(user: User) -> None:
    db, key = user.connect(), user.key()
    assert (db("siblings", key), db("resolve", key)) == ([], None)
    assert db("update", key, b"a") == {"value": b"a"}
    db("put", key, b"b", seen=[])
    # A quorum has ordered the first value, so an update replaces it too.
    assert (db("update", key, b"!"), len(db("siblings", key))) == ({"value": b"b!"}, 1)
    db("delete", key)
    db("put", key, b"a", seen=[])
    db("put", key, b"b", seen=[])
    winner, loser = db("siblings", key)
    assert (winner["value"], {winner["value"], loser["value"]}) == (user.stored(), {b"a", b"b"})
    members = user.fleet.admin.json("GET", "/v1/fleet/members")["members"]
    assert winner["author"] in [member["peer_id"] for member in members]
    db("update", key, b"!")
    merged = b"".join(sorted([winner["value"] + b"!", loser["value"]]))
    assert db("resolve", key) == {"value": merged}
    assert ([entry["value"] for entry in db("siblings", key)], db("resolve", key)) == ([merged], None)
    db("put", key, merged, seen=[])
    assert (len(db("siblings", key)), db("resolve", key)) == (2, None)


def test_update_never_drops_an_expiry(user: User) -> None:
    db, key = user.connect(), user.key()
    db("put", key, b"a", ttl_ms=HOUR_MS)
    expires_ms = user.expires_ms()
    db("update", key, b"")
    assert user.expires_ms() == expires_ms
    assert db("update", key, b"c", ttl_ms=3 * HOUR_MS) == {"value": b"ac"}
    assert user.expires_ms() > now_ms() + 2 * HOUR_MS


def test_update_starts_over_when_another_write_comes_first(user: User) -> None:
    admin, key = user.fleet.admin, user.key()
    with Proxy(admin, lambda: admin.put(key, b"created"), lambda: admin.put(key, b"changed")) as proxy:
        assert user.connect([proxy.url])("update", key, b"!") == {"value": b"changed!"}
    assert user.stored() == b"changed!"


def test_bad_input_is_named_and_not_retried(user: User) -> None:
    db, key = user.connect(), user.key()
    assert_refused(db.fails("put", "/a/../b", b""), "bad_key")
    assert_refused(db.fails("put", key, bytes((1 << 20) + 1)), "value_too_long")
    assert_refused(db.fails("watch", key, start="yesterday"), "bad_request")
    assert_refused(user.connect(database="missing").fails("get", key), "database_not_found")
    if user.is_rust:
        assert_refused(db.fails("put", key, b"", ttl_ms=0), "bad_request")
        assert_refused(db.fails("put", key, b"", request="1"), "bad_request")
        assert_refused(db.fails("lock", key, ttl_ms=30), None)
        return
    assert_refused(db.fails("put", key, b"", durability="often"), "bad_request")
    missing = user.connect([user.fleet.admin.url.removeprefix("http://")], database="missing").fails("get", key)
    assert missing.message.endswith(("create_database()", "CreateDatabase", "createDatabase()"))
    for message, error in {
        "ttl must be": db.fails("put", key, b"", ttl_ms=0),
        "not a dot": db.fails("delete", key, if_match="*"),
        "mutually exclusive": db.fails("batch", ops=[put_op(key, b"", if_absent=True, if_match="a-1")]),
        "32 lowercase hex": db.fails("put", key, b"", request="1"),
        **({"ttl": db.fails("lock", key, ttl_ms=30)} if user.has_leases else {}),
    }.items():
        assert_refused(error, None)
        assert message in error.message.lower()
    for servers in [
        [],
        ["127.0.0.1"],
        ["user:secret@127.0.0.1:1"],
        ["http://127.0.0.1:99999"],
        ["http://user:secret@127.0.0.1:1"],
    ]:
        with pytest.raises(CallError, match="server"):
            user.connect(servers)
    assert user.stored() is None


# Files


def random_file(path: Path, length: int = FILE_BYTES) -> bytes:
    content = secrets.token_bytes(length)
    path.write_bytes(content)
    return content


def stored_file(user: User) -> bytes | None:
    """Reads a file without the library."""
    response = user.fleet.admin.request("GET", "files", params={"key": user.key()})
    assert response.status_code in (200, 404), response.text
    return response.content if response.ok else None


def wait_for_chunks(user: User, member: Node | None = None) -> None:
    def is_stored() -> bool:
        files = (member or user.fleet.admin).json("GET", "list-files", params={"prefix": user.key()})["files"]
        return any(upload["stored"] >= 2 * CHUNK_BYTES for file in files for upload in file["unfinished"])

    wait_until(is_stored)


@contextmanager
def piped(path: Path, content: bytes) -> Iterator[str]:
    def write() -> None:
        with suppress(BrokenPipeError):
            path.write_bytes(content)

    os.mkfifo(path)
    threading.Thread(target=write, daemon=True).start()
    yield str(path)
    path.unlink()


def test_files_round_trip(user: User, tmp_path: Path) -> None:
    db, key = user.connect(), user.key("a b+c%2F?&#=é")
    source, copy = tmp_path / "source", tmp_path / "copy"
    copy.touch(0o600)
    for length, stream in (0, False), (1, True), (CHUNK_BYTES, True), (2 * CHUNK_BYTES + 1, False):
        content = random_file(source, length)
        uploaded = db("put_file", key, path=str(source), stream=stream)
        assert (uploaded["length"], uploaded["resumed"]) == (length, 0)
        version = db("get_file", key, path=str(copy), stream=stream)
        assert copy.read_bytes() == content
        assert version["sha256"] == uploaded["sha256"] == hashlib.sha256(content).hexdigest()
        assert db("files", user.prefix) == [{"key": key, "versions": [version], "unfinished": []}]
    # Wine shows a private file's access list as this mode.
    private_mode = 0o770 if "KVDB_TEST_WINDOWS" in os.environ else 0o600
    assert copy.stat().st_mode & 0o777 == private_mode
    if user.driver.language != "tokio":
        assert db("get_file", key, path=str(copy), version=version["id"]) == version
        assert_refused(db.fails("get_file", key, path=str(copy), version="0" * len(version["id"])), "key_not_found")
    assert db("delete_file", key) == {"versions": 1, "unfinished": 0, "kept": 0}
    assert_refused(db.fails("get_file", key, path=str(copy)), "key_not_found")
    assert (copy.read_bytes(), sorted(tmp_path.iterdir()), db("files", user.prefix)) == (content, [copy, source], [])


def test_file_that_cannot_be_stored_is_refused_before_it_is_sent(user: User, tmp_path: Path) -> None:
    with Relay(user.fleet.admin, CHUNK_BYTES) as relay, (tmp_path / "sparse").open("wb") as sparse:
        db = user.connect([relay.url])
        sparse.truncate((16 << 30) + 1)
        assert_refused(db.fails("put_file", user.key(), path=sparse.name), "body_too_long")
        sparse.truncate(0)
        for path in tmp_path, tmp_path / "absent":
            error = db.fails("put_file", user.key(), path=str(path))
            assert (error.outcome, error.retry, str(path) in error.message) == ("not_written", False, True)
        remedy = {"go": "PutFile", "javascript": "putFile"}.get(user.driver.language, "put_file")
        assert remedy in db.fails("put", user.key(), bytes((1 << 20) + 1)).message
        assert not relay.has_triggered


def test_quota_refuses_a_file_with_its_cause(users: list[User], cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.add()
    node.flags += ["--store-quotas-mib", "default=1"]
    node.start()
    random_file(tmp_path / "source")
    with Relay(node, CHUNK_BYTES) as relay:
        for user in users:
            error = user.connect([relay.url], token=node.token, retry_ms=0).fails(
                "put_file", user.key(), path=str(tmp_path / "source")
            )
            assert (error.code, error.outcome, "quota" in error.message) == ("disk_full", "not_written", True)
        assert not relay.has_triggered


def test_upload_resumes_only_from_matching_chunks(user: User, tmp_path: Path) -> None:
    source, other = tmp_path / "source", tmp_path / "other"
    content = random_file(source)
    with Relay(user.fleet.admin, CUT_BYTES, lambda: wait_for_chunks(user)) as relay:
        error = user.connect([relay.url], retry_ms=0).fails("put_file", user.key(), path=str(source))
    assert (error.retry, stored_file(user)) == (True, None)
    db = user.connect()
    other.write_bytes(bytes([content[0] ^ 1]) + content[1:])
    assert db("put_file", user.key(), path=str(other))["resumed"] == 0
    assert stored_file(user) == other.read_bytes()
    assert db("put_file", user.key(), path=str(source))["resumed"] >= 2 * CHUNK_BYTES
    assert stored_file(user) == content


def test_upload_resumes_at_the_next_server(user: User, tmp_path: Path) -> None:
    content = random_file(tmp_path / "source")
    # The first server has a chunk before the next one does.
    with Relay(user.fleet.admin, CUT_BYTES, lambda: wait_for_chunks(user, user.fleet.nodes[0])) as relay:
        db = user.connect([relay.url, user.fleet.urls[0]])
        assert db("put_file", user.key(), path=str(tmp_path / "source"))["resumed"] >= 2 * CHUNK_BYTES
    assert stored_file(user) == content


def test_pipe_is_sent_only_once(user: User, tmp_path: Path) -> None:
    content = secrets.token_bytes(FILE_BYTES)
    with Relay(user.fleet.admin, CUT_BYTES, lambda: wait_for_chunks(user)) as relay:
        db = user.connect([relay.url])
        with piped(tmp_path / "pipe", content) as pipe:
            assert db.fails("put_file", user.key(), path=pipe).retry
        assert stored_file(user) is None
        with piped(tmp_path / "pipe", content) as pipe:
            assert db("put_file", user.key(), path=pipe, stream=True)["resumed"] == 0
        assert stored_file(user) == content
        (unfinished,) = db("files", user.prefix)[0]["unfinished"]
        assert (unfinished["own"], unfinished["damaged"], unfinished["stored"] > 0) == (True, False, True)
        assert db("delete_uploads", user.key()) == {"versions": 0, "unfinished": 1, "kept": 0}


def test_upload_without_a_response_is_maybe_written_and_not_repeated(user: User, tmp_path: Path) -> None:
    content = random_file(tmp_path / "source", 100)
    with Relay(user.fleet.admin, FILE_BYTES) as relay:
        relay.lost_response = b'"resumed"'
        # A retry would succeed at the second server.
        db = user.connect([relay.url, user.fleet.urls[0]])
        error = db.fails("put_file", user.key(), path=str(tmp_path / "source"))
    assert (error.kind, error.retry, stored_file(user)) == ("maybe_written", True, content)


def test_source_that_changes_during_the_upload_is_not_stored(user: User, tmp_path: Path) -> None:
    def overwrite() -> None:
        with source.open("r+b") as file:
            file.write(b"changed")

    source = tmp_path / "source"
    # More than the sockets buffer, so the client is still reading.
    source.write_bytes(bytes(4 * FILE_BYTES))
    os.utime(source, (0, 0))
    with Relay(user.fleet.admin, CHUNK_BYTES // 8, overwrite) as relay:
        relay.then = "forward"
        error = user.connect([relay.url]).fails("put_file", user.key(), path=str(source))
    assert (error.outcome, error.retry, "changed" in error.message) == ("not_written", False, True)
    assert stored_file(user) is None


def test_download_returns_one_whole_version_or_keeps_the_old_file(user: User, tmp_path: Path) -> None:
    def put(content: bytes) -> None:
        assert user.fleet.admin.request("PUT", "files", params={"key": user.key()}, data=content).ok

    content, copy = secrets.token_bytes(FILE_BYTES), tmp_path / "copy"
    put(content)
    with Relay(user.fleet.admin, CUT_BYTES) as relay:
        user.connect([relay.url])("get_file", user.key(), path=str(copy))
        assert (relay.has_triggered, copy.read_bytes()) == (True, content)
        assert relay.forwarded < FILE_BYTES + CHUNK_BYTES

    copy.write_bytes(b"old")
    with Relay(user.fleet.admin, CUT_BYTES) as relay:
        relay.then = "corrupt"
        assert "SHA-256" in user.connect([relay.url]).fails("get_file", user.key(), path=str(copy)).message
    with Relay(user.fleet.admin, CUT_BYTES, lambda: put(b"replaced")) as relay:
        error = user.connect([relay.url]).fails("get_file", user.key(), path=str(copy))
        assert (error.code, error.outcome, error.retry) == (None, "not_written", True)
    assert (list(tmp_path.iterdir()), copy.read_bytes()) == ([copy], b"old")


# Security


def test_token_limits_apply_and_revocation_ends_a_watch(user: User) -> None:
    name, key = user.prefix[1:], user.key()
    db = user.connect(token=user.fleet.create_token(name, database="default", prefix=user.prefix))
    assert_refused(user.connect(token="").fails("get", key), "unauthorized")
    assert_refused(db.fails("put", "/elsewhere", b""), "forbidden")
    watch = db("watch", user.prefix, start="now")
    assert db("try_lock" if user.has_leases else "put", key, b"", ttl_ms=HOUR_MS)
    read_until(watch, "put", key)
    user.fleet.admin.json("DELETE", f"/v1/tokens/{name}")
    with pytest.raises(CallError) as raised:
        read_until(watch, "delete", key)
    assert_refused(raised.value, "unauthorized")


def test_tls_verifies_both_sides(users: list[User], cluster: Cluster, tmp_path: Path) -> None:
    ca, ca_key = certificate(tmp_path, "ca", "-addext", "keyUsage=critical,keyCertSign")
    signed = ["-CA", ca, "-CAkey", ca_key, "-addext", "basicConstraints=CA:FALSE"]
    server_cert, server_key = certificate(tmp_path, "server", *signed, "-addext", "subjectAltName=IP:127.0.0.1")
    cert, cert_key = certificate(tmp_path, "client", *signed)
    node = cluster.add(ADMIN_TOKEN)
    node.flags += ["--single", "--http-tls-cert", server_cert, "--http-tls-key", server_key, "--http-tls-client-ca", ca]
    node.start()
    url, trusted = node.url.replace("http:", "https:"), {"ca": ca, "cert": cert, "cert_key": cert_key}

    def case(user: User) -> None:
        db = user.connect([url], token=ADMIN_TOKEN, **trusted)
        wait_until(lambda: is_created(db))
        db("put", user.key(), b"secret")
        assert db("watch", user.prefix)("next")["value"] == b"secret"
        # A client that retried would outlast the test.
        error = user.connect([url, url], retry_ms=HOUR_MS).fails("put", user.key(), b"")
        assert (error.outcome, "certificate" in error.message) == ("not_written", True), error
        user.connect([url], token=ADMIN_TOKEN, retry_ms=HOUR_MS, ca=ca).fails("put", user.key(), b"")
        user.connect([user.fleet.admin.url.replace("http:", "https:")], retry_ms=HOUR_MS).fails("get", user.key())
        assert user.connect([url, user.fleet.admin.url])("get", user.key()) is None
        assert db("get", user.key())["value"] == b"secret"
        # In JavaScript, the TLS settings are inside a `fetch` function, so they imply no scheme.
        if not user.is_rust and user.driver.language != "javascript":
            assert user.connect([url.removeprefix("https://")], token=ADMIN_TOKEN, **trusted)("get", user.key())

    def is_created(db: Remote) -> bool:
        try:
            return db("get", "/absent") is None
        except CallError as error:
            if error.code != "database_not_found":
                raise
            return False

    with meanwhile(users, case):
        pass


# Retries and outcomes


def test_lost_responses_are_retried_under_one_request_id(user: User) -> None:
    first, second, _ = user.fleet.nodes
    with Proxy(first, then="lose_response") as broken, Proxy(second, "bad_gateway") as flaky:
        db = user.connect([broken.url, flaky.url])
        assert db("update", user.key(), b"once") == {"value": b"once"}
        assert len(broken.writes + flaky.writes) >= 3
        (request,) = {request for request, _ in broken.writes + flaky.writes}
        assert db("update", user.key(), b"!") == {"value": b"once!"}
        assert flaky.writes[-1][0] != request
    assert user.stored() == b"once!"


def test_add_counts_once_although_several_members_receive_it(user: User) -> None:
    first, second, _ = user.fleet.nodes
    db, key = user.connect(), user.key("a b+%")
    assert db("counter", key) == 0
    assert db("add", key, amount=2**63 - 1)["dot"]
    with Proxy(first, then="lose_response") as broken, Proxy(second, "bad_gateway") as flaky:
        user.connect([broken.url, flaky.url])("add", key, amount=-5)
        assert len(broken.writes + flaky.writes) >= 3
    assert db("counter", key, confirmed=True) == 2**63 - 6
    error = db.fails("add", key, amount=6)
    assert (error.code, error.outcome, error.retry) == ("bad_request", "not_written", False)
    assert "would overflow" in error.message
    assert "is not a counter" in db.fails("counter", user.prefix).message


def test_unanswered_add_is_not_repeated_at_a_standalone_node_that_lacks_it(users: list[User], cluster: Cluster) -> None:
    first, other = cluster.standalone(), cluster.standalone()
    for user in users:
        with Proxy(first, then="lose_response") as broken:
            db = user.connect([broken.url, other.url], token=other.token, retry_ms=0)
            error = db.fails("add", user.key(), amount=1)
        assert (error.kind, error.code) == ("maybe_written", "not_ready")
        assert user.connect([other.url], token=other.token)("counter", user.key()) == 0
        db = user.connect([first.url], token=first.token)
        db("add", user.key(), amount=1, request=error.request)
        assert db("counter", user.key()) == 1


def test_unanswered_write_is_maybe_written_and_can_be_repeated(user: User) -> None:
    db, key = user.connect(), user.key()
    with Proxy(user.fleet.admin, then="lose_response") as proxy, unreachable() as dead:
        error = user.connect([dead], retry_ms=0).fails("put", key, b"never")
        assert (error.kind, error.outcome, error.retry) == ("other", "not_written", True)
        # The last attempt was certainly not written, but the first may have been.
        error = user.connect([proxy.url, dead], retry_ms=0).fails("put", key, b"first", if_absent=True)
        assert (error.kind, error.outcome, error.retry) == ("maybe_written", "maybe_written", True)
        wait_until(lambda: proxy.writes)
        assert proxy.writes == [(error.request, 200)]
    dot = db("put", key, b"first", if_absent=True, request=error.request)["dot"]
    db("put", key, b"second", if_match=dot)
    assert db("put", key, b"first", if_absent=True, request=error.request)["dot"] == dot
    assert user.stored() == b"second"


def test_refusal_after_an_unanswered_attempt_does_not_say_that_nothing_was_written(user: User) -> None:
    admin, key = user.fleet.admin, user.key()
    with Proxy(admin, then="lose_response") as silent, Proxy(admin, then="not_ready") as refusing:
        refused = user.connect([refusing.url], retry_ms=0).fails("put", key, b"never")
        doubtful = user.connect([silent.url, refusing.url], retry_ms=0).fails("put", key, b"maybe")
    assert "paused; nothing was written" in refused.message
    assert "paused" in doubtful.message
    assert "may have been written" in doubtful.message
    assert "nothing was written" not in doubtful.message


def test_each_of_many_writes_has_its_own_retries_and_outcome(user: User) -> None:
    def refusal(code: str, status: int) -> dict[str, Any]:
        problem = {"type": "", "title": "", "detail": "", "outcome": "not_written", "retry": status == 429}
        return {"error": problem | {"code": code, "status": status}}

    ops = [put_op(user.key(name), b"v", if_absent=True) for name in "ab"]
    mixed = json.dumps({"results": [refusal("forbidden", 403), refusal("queue_full", 429)]}).encode()
    with Proxy(user.fleet.admin, "lose_response", mixed) as proxy:
        refused, written = user.connect([proxy.url]).fails("write_many", ops=ops).results
    first, second, repeated = (request for request, _ in proxy.writes)
    assert (refused["kind"], refused["request"], repeated) == ("maybe_written", first, second)
    assert written["dot"] == user.connect()("get", user.key("b"))["dot"]
    with Proxy(user.fleet.admin, b"no results") as proxy:
        results = user.connect([proxy.url], retry_ms=0).fails("write_many", ops=ops * 129).results
    assert [result["outcome"] for result in results] == ["maybe_written"] * 256 + ["not_written"] * 2


def test_update_continues_after_a_lost_412(user: User) -> None:
    admin, key = user.fleet.admin, user.key()
    with Proxy(admin, "lose_response") as proxy:
        proxy.after_read = lambda: None if proxy.writes else admin.put(key, b"other")
        assert user.connect([proxy.url])("update", key, b"!") == {"value": b"other!"}
    lost, repeated, new = (request for request, _ in proxy.writes)
    assert (lost == repeated != new, user.stored()) == (True, b"other!")


def fail_condition_twice(user: User, op: str, **options: Any) -> CallError:
    """Returns the error of a conditional put whose first 412 is lost."""
    dot = user.connect()("put", user.key(), b"taken", durability="require(3)")["dot"]
    with Proxy(user.fleet.admin, "lose_response") as proxy:
        db = user.connect([proxy.url])
        if op == "put":
            error = db.fails(op, user.key(), b"v", if_absent=True, **options)
        else:
            error = CallError(db.fails(op, ops=[put_op(user.key(), b"v", if_absent=True)], **options).results[0])
    lost, repeated = (request for request, _ in proxy.writes)
    assert lost == repeated is not None
    # The Rust client reports the id only of a write that may exist.
    assert error.request == lost or (error.request, error.outcome) == (None, "not_written")
    assert user.connect()("get", user.key())["dot"] == dot
    return error


@pytest.mark.parametrize("op", ["put", "write_many"])
def test_final_412_after_a_lost_response_is_a_failed_condition(user: User, op: str) -> None:
    error = fail_condition_twice(user, op)
    assert_refused(error, "condition_failed")
    assert error.final
    assert (error.condition or [])[:2] == [user.key(), "changed"]


@pytest.mark.parametrize("op", ["put", "write_many"])
def test_non_final_412_after_a_lost_response_is_maybe_written(user: User, op: str) -> None:
    # Without a quorum, another holder could still commit the first attempt.
    error = fail_condition_twice(user, op, durability="local")
    assert (error.kind, error.code, error.final) == ("maybe_written", "condition_failed", False)


def test_412_of_an_older_server_is_not_final(user: User) -> None:
    problem = {"type": "", "title": "", "detail": "", "outcome": "not_written", "retry": False}
    response = json.dumps({"results": [{"error": problem | {"code": "condition_failed", "status": 412}}]}).encode()
    with Proxy(user.fleet.admin, "lose_response", response) as proxy:
        error = user.connect([proxy.url]).fails("write_many", ops=[put_op(user.key(), b"v", if_absent=True)])
    (result,) = error.results
    assert (result["kind"], result["code"], result["final"]) == ("maybe_written", "condition_failed", False)


def test_cli_reports_a_failed_condition_after_a_lost_412(fleet: Fleet) -> None:
    fleet.admin.put("/cli", b"taken")
    with Proxy(fleet.nodes[0], "lose_response") as proxy:
        done = cli(f"{proxy.url},{fleet.admin.url}", "put", "/cli", "v", "--if-absent")
    assert [status for _, status in proxy.writes] == [412]
    assert (done.returncode, "does not hold" in done.stderr) == (1, True), done.stderr


def test_not_ready_is_retried_with_or_without_a_request_id(user: User) -> None:
    with Proxy(user.fleet.admin, "not_ready", "forward", "not_ready") as proxy:
        db = user.connect([proxy.url])
        db("put", user.key(), b"")
        assert (db("delete_prefix", user.prefix), proxy.script) == (1, [])


def test_cli_retries_not_ready_unless_it_has_a_deadline(fleet: Fleet) -> None:
    for command, code in {"put /cli/a v": 0, "invite": 0, "rm -r /cli": 0, "put /cli v --deadline=1s": 3}.items():
        with Proxy(fleet.admin, "not_ready") as proxy:
            done = cli(proxy.url, *command.split())
        assert (done.returncode, proxy.script) == (code, []), done.stderr


def test_change_held_for_longer_than_max_delay_has_no_effect(user: User) -> None:
    def hold() -> None:
        time.sleep(0.6)

    user.fleet.admin.put(user.key(), b"old")
    with Proxy(user.fleet.admin, hold, hold, hold, hold) as proxy:
        proxy.health = "forward"
        db = user.connect([proxy.url], max_delay_ms=500, retry_ms=0)
        errors = [db.fails("put", user.key(), b"late"), db.fails("delete_prefix", user.prefix)]
        errors.append(db.fails("write_many", ops=[put_op(user.key(), b"late")]))
        for error in errors:
            assert (error.code, error.outcome, error.retry) == ("not_ready", "not_written", True), error
        assert user.stored() == b"old"
        # The retry needs a new bound.
        user.connect([proxy.url], max_delay_ms=500)("put", user.key(), b"new")
    assert (proxy.script, user.stored()) == ([], b"new")


def test_retry_takes_no_effect_in_a_database_that_was_created_again(user: User) -> None:
    admin, name = user.fleet.admin, user.prefix[1:]
    path = f"/v1/databases/{name}"

    def recreate() -> None:
        admin.json("DELETE", path)
        admin.json("PUT", path)

    admin.json("PUT", path)
    with Proxy(admin, "lose_response", recreate) as proxy:
        assert user.connect([proxy.url], database=name).fails("put", user.key(), b"v").kind == "maybe_written"
    assert len(proxy.writes) == 2
    assert user.connect(database=name)("get", user.key()) is None
    admin.json("DELETE", path)


def test_max_delay_sends_no_change_without_the_time_of_its_server(user: User) -> None:
    with Proxy(user.fleet.admin) as proxy:
        # A client that retried would outlast the test.
        db = user.connect([proxy.url], max_delay_ms=HOUR_MS, retry_ms=HOUR_MS)
        error = db.fails("put", user.key(), b"")
        assert_refused(error, None)
        assert "kvdb-time-ms" in error.message
        assert (db("get", user.key()), db("get_many", keys=[user.key()])) == (None, [None])
        proxy.health = "bad_gateway"
        error = user.connect([proxy.url], max_delay_ms=HOUR_MS, retry_ms=0).fails("put", user.key(), b"")
        assert (error.kind, error.outcome, error.retry) == ("other", "not_written", True)
        user.connect([proxy.url, user.fleet.admin.url], max_delay_ms=HOUR_MS)("put", user.key(), b"v")
    assert (proxy.writes, user.stored()) == ([], b"v")


def test_unanswered_prefix_deletion_is_not_repeated(user: User) -> None:
    with Proxy(user.fleet.admin, "lose_response") as proxy:
        assert user.connect([proxy.url]).fails("delete_prefix", user.prefix).kind == "maybe_written"


def test_redirect_fails_at_once_unless_another_server_may_work(user: User) -> None:
    with Proxy(user.fleet.admin, "redirect") as moved, Proxy(user.fleet.admin, "bad_gateway") as flaky:
        error = user.connect([moved.url]).fails("put", user.key(), b"")
        assert (error.outcome, "308" in error.message) == ("not_written", True)
        moved.then = "redirect"
        user.connect([flaky.url, moved.url])("put", user.key(), b"v")


def test_oversized_writes_are_refused_before_they_are_sent(user: User) -> None:
    with Proxy(user.fleet.admin) as proxy:
        db, ops = user.connect([proxy.url]), [put_op(user.key(), bytes(6 << 20))]
        assert_refused(db.fails("put", user.key(), bytes((1 << 20) + 1)), "value_too_long")
        assert_refused(db.fails("batch", ops=ops), "body_too_long")
        refused, written = db.fails("write_many", ops=[*ops, put_op(user.key(), b"v")]).results
        assert_refused(CallError(refused), "body_too_long")
        assert (len(proxy.writes), bool(written["dot"])) == (1, True)
    # The server refuses this one before it has read the body.
    assert_refused(user.connect(token="").fails("put", user.key(), bytes(1 << 20)), "unauthorized")


def test_outcomes_are_true_without_enough_holders(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> Iterator[None]:
        db = user.connect([fleet.admin.url], retry_ms=0)
        options = {"durability": "require(3)", "deadline_ms": 1000}
        errors = {"one": db.fails("put", user.key("one"), b"v", **options)}
        # The member has either refused the write at once, or waited in vain for the third copy.
        assert (errors["one"].code == "unconfirmed") == (errors["one"].outcome == "written")
        assert not user.connect([fleet.admin.url])("put", user.key(), b"", **options | prefer)["confirmed"]
        yield
        errors["two"] = db.fails("put", user.key("two"), b"v", deadline_ms=300)
        error = db.fails("get", user.key(), confirmed=True, deadline_ms=300)
        assert (error.kind, error.outcome, error.retry, error.request) == ("other", "not_written", True, None)
        yield
        for name, error in errors.items():
            assert (error.retry, error.kind == "maybe_written") == (True, error.outcome != "not_written")
            possible: dict[str, list[bytes | None]] = {
                "written": [b"v"],
                "not_written": [None],
                "maybe_written": [b"v", None],
            }
            assert user.stored(name) in possible[error.outcome]
            user.connect()("put", user.key(name), b"v", request=error.request)
            assert user.stored(name) == b"v"

    prefer = {"durability": "prefer(3)"}
    step = in_steps(users, case)
    first, second, _ = fleet.nodes
    assert second.process
    with fleet.fault("freeze", first):
        step()
        with frozen(second.process):
            step()
    step()


def test_overload_is_reported_waited_out_or_avoided(users: list[User], fleet: Fleet) -> None:
    def refused(user: User) -> None:
        error = user.connect(fleet.urls[:1], retry_ms=0).fails("put", user.key(), b"refused")
        assert (error.code, error.outcome, error.retry) == ("queue_full", "not_written", True)
        user.connect()("put", user.key("elsewhere"), b"v")

    def patient(user: User) -> None:
        user.connect([proxies[user.prefix].url])("put", user.key(), b"v", if_absent=True)

    with ExitStack() as stack, ExitStack() as overload:
        proxies = {user.prefix: stack.enter_context(Proxy(fleet.nodes[0])) for user in users}
        overload.enter_context(fleet.overloaded(fleet.nodes[0]))
        with meanwhile(users, refused):
            pass
        with meanwhile(users, patient), overload:
            wait_until(lambda: all(len(proxy.writes) >= 3 for proxy in proxies.values()))
    for user in users:
        requests, statuses = zip(*proxies[user.prefix].writes, strict=True)
        assert (len(set(requests)), statuses[0], statuses[-1], user.stored()) == (1, 429, 200, b"v")


def test_burst_of_concurrent_calls_is_written_completely(users: list[User]) -> None:
    def case(user: User) -> None:
        db, keys = user.connect(), [user.key(str(index)) for index in range(BURST_CALLS)]
        db("put_all", keys=keys)
        assert values(db("list", user.prefix)) == {key: key.encode() for key in keys}

    with meanwhile(users, case):
        pass


def test_node_queues_a_burst_of_connections(node: Node) -> None:
    assert node.process
    with frozen(node.process), ExitStack() as connections:
        for _ in range(300):
            connections.enter_context(socket.create_connection(("127.0.0.1", int(node.url.split(":")[2])), 5))


# Independent calls and deadlines


def test_put_that_an_older_server_reports_as_replaced_has_no_usable_dot(user: User) -> None:
    with Proxy(user.fleet.admin) as proxy:
        proxy.rewrite = lambda body: body.replace(b'"put"', b'"replaced"')
        db, ops = user.connect([proxy.url]), [put_op(user.key(), b"x")]
        for op in "together", "write_many", "batch":
            result = db(op, ops=ops)
            dot = (result if op == "batch" else result[0])["dot"]
            if user.is_rust:
                assert dot is None
            else:
                assert db.fails("delete", user.key(), if_match=dot).code == "condition_failed"
                assert db("get", user.key(), at=dot)


def test_simultaneous_puts_never_get_the_dot_of_another_value(users: list[User]) -> None:
    def case(user: User) -> None:
        db, ops = user.connect(), [put_op(user.key(), b"%d" % index) for index in range(20)]
        for op in "write_many", "together":
            results, entry = db(op, ops=ops), db("get", user.key())
            owners = {put["value"] for put, result in zip(ops, results, strict=True) if result["dot"] == entry["dot"]}
            assert (owners, len({result["dot"] for result in results})) == ({entry["value"]}, len(ops))

    with meanwhile(users, case):
        pass


def test_retries_of_simultaneous_puts_get_their_own_dots(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        key, ops = user.key(), [put_op(user.key(), b"%d" % index) for index in range(5)]
        with Proxy(fleet.admin, "lose_response") as proxy:
            results = user.connect([proxy.url])("write_many", ops=ops)
        db, stored = user.connect(), user.stored()
        for dot in [result["dot"] for op, result in zip(ops, results, strict=True) if op["value"] != stored]:
            assert_refused(db.fails("delete", key, if_match=dot), "condition_failed")
            assert db("get", key, at=dot)["value"] == stored

    with meanwhile(users, case):
        pass


@pytest.mark.parametrize("call", [{"op": "get"}, {"op": "put", "value": b""}], ids=["get", "put"])
def test_stuck_calls_hold_up_no_similar_call(users: list[User], fleet: Fleet, call: dict[str, Any]) -> None:
    def case(user: User) -> None:
        with Proxy(fleet.admin) as proxy:
            proxy.stuck = "stuck"
            db, stuck = user.connect([proxy.url]), [call | {"key": user.key("stuck")}] * 40
            db("together", unawaited=stuck, ops=[call | {"key": user.key()}] * 20)
            db("close")

    with meanwhile(users, case):
        pass


def test_writes_at_the_barrier_hold_up_no_read_or_local_write(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        with Proxy(fleet.admin) as proxy:
            proxy.stuck = "stuck"
            # A probe that times out on a loaded machine would repeat its write.
            db = user.connect([proxy.url], probe_timeout_ms=RETRY_MS)
            stuck = put_op(user.key("stuck"), bytes(30_000), durability="require(3)")
            db("together", unawaited=[stuck] * 260, ops=[put_op(user.key(), b"v", durability="local")])
            wait_until(lambda: len(proxy.held) >= 256)
            assert db("get", user.key(), stale=True)["value"] == b"v"
            # A similar write queues, and is not sent by its deadline. Only its threads limit the blocking Rust client.
            if user.driver.language != "rust":
                error = db.fails(**stuck, deadline_ms=100)
                assert (error.outcome, error.retry, len(proxy.held)) == ("not_written", True, 256)
            db("close")

    # One at a time, to stay within the usual limit on open files.
    for user in users:
        case(user)


def test_deadline_ends_a_call_that_gets_no_response(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        with Proxy(fleet.admin) as proxy:
            proxy.stuck = "stuck"
            db, key = user.connect([proxy.url], retry_ms=HOUR_MS), user.key("stuck")
            error = db.fails("put", key, b"", deadline_ms=1000)
            assert (error.kind, error.retry, bool(error.request)) == ("maybe_written", True, True)
            results = db.fails("write_many", ops=[put_op(key, b"")] * 257, deadline_ms=1000).results
            assert [result["outcome"] for result in results] == ["maybe_written"] * 256 + ["not_written"]
            errors = [db.fails(op, key, deadline_ms=100) for op in ("get", "list")]
            errors.append(db.fails("get_many", keys=[key], deadline_ms=100))
            proxy.stuck = "healthz"
            db = user.connect([proxy.url], retry_ms=HOUR_MS, max_delay_ms=HOUR_MS)
            for error in [*errors, db.fails("put", key, b"", deadline_ms=100)]:
                assert (error.outcome, error.retry, "deadline" in error.message.lower()) == ("not_written", True, True)

    with meanwhile(users, case):
        pass


def test_retries_share_one_deadline(users: list[User], cluster: Cluster) -> None:
    def case(user: User) -> None:
        with Proxy(peer, "not_ready") as proxy:
            db = user.connect([proxy.url], token=ADMIN_TOKEN, retry_ms=HOUR_MS)
            error = db.fails("put", user.key(), b"", durability="require(2)", deadline_ms=2000)
        first, second, *_ = proxy.deadlines_ms
        assert (error.kind, second < first <= 2000) == ("maybe_written", True)

    peer = start_peer(cluster, "alone")
    with meanwhile(users, case):
        pass


# Peers


def start_peer(cluster: Cluster, name: str) -> Node:
    node = cluster.add(ADMIN_TOKEN)
    node.flags += ["--name", name, "--p2p-mdns", "false"]
    node.start(command="peer")
    return node


def on_two_peers(users: list[User], cluster: Cluster, case: Callable[[Remote, Remote], None]) -> None:
    """Runs the case with clients of a laptop and a phone. Each language has its own pair."""

    def connected(user: User) -> None:
        case(*(user.connect([peer.url], token=ADMIN_TOKEN) for peer in peers[user.prefix]))

    peers = {user.prefix: [start_peer(cluster, name) for name in ("laptop", "phone")] for user in users}
    with meanwhile(users, connected):
        pass


def by_name(subscription: dict[str, Any], field: str) -> dict[str, Any]:
    return {subscriber["name"]: subscriber[field] for subscriber in subscription["subscribers"]}


def test_lost_values_are_listed_restored_and_erased(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        phone("subscribe", ticket=laptop("share"), merge=True)
        # More than one page.
        values = {f"/n/{number:04}": b"\xff" * (number % 3) for number in range(1100)}
        laptop("batch", ops=[put_op(key, value) for key, value in values.items()])
        laptop("put", "/synced", b"", durability="require(2)")
        time.sleep(0.01)
        before_ms = int(time.time() * 1000)
        laptop("delete_prefix", "/n")
        laptop("put", "/n/0001", b"new", durability="require(2)")
        lost = phone("trash", "/n")
        assert [(entry["key"], entry["value"]) for entry in lost] == list(values.items())
        assert {(entry["loss"], entry["remover_name"]) for entry in lost} == {("deleted", "laptop")}
        assert phone("trash", "/n/0002", exact=True) == lost[2:3]
        nothing = {"restored": 0, "unchanged": 0, "skipped": [], "other_values": [], "incomplete": False}
        nothing["would_restore"] = []
        listed = phone("undo_prefix", "/n", change=lost[0]["change"], dry_run=True)["would_restore"]
        assert [entry["key"] for entry in listed] == [key for key in values if key != "/n/0001"]
        assert before_ms - HOUR_MS < listed[-1]["written_ms"] < before_ms
        assert phone("undo_prefix", "/n", since_ms=int(time.time() * 1000) + HOUR_MS) == nothing
        assert phone("undo", "/n/0002") == nothing | {"restored": 1}
        skipped = [{"key": "/n/0001", "reason": "has_value"}]
        counts = {"restored": 1098, "unchanged": 1, "skipped": skipped}
        assert phone("undo_prefix", "/n", within_ms=HOUR_MS) == nothing | counts
        assert phone("undo", "/n/0001", since_ms=before_ms, overwrite=True, force=True)["restored"] == 1
        assert phone("undo_prefix", "/n", since_ms=before_ms, overwrite=True)["other_values"] == ["/n/0001"]
        assert {entry["key"]: entry["value"] for entry in phone("list", "/n")} == values
        assert phone("empty_trash") == 1101
        assert phone("trash", "/") == []

    on_two_peers(users, cluster, case)
    for user in users:
        error = user.connect(user.fleet.urls[:1], token=ADMIN_TOKEN).fails("undo", "/k")
        assert_refused(error, "bad_request")
        assert "a fleet has no trash" in error.message
        assert "one server" in user.connect().fails("trash", "/").message


def test_undo_of_a_change_restores_only_the_values_that_it_removed(user: User, cluster: Cluster) -> None:
    db = user.connect([cluster.peer("laptop", ADMIN_TOKEN).url], token=ADMIN_TOKEN)
    # More than one page.
    deleted = [f"/n/{number:04}" for number in range(1100)]
    db("batch", ops=[put_op(key, b"old") for key in [*deleted, "/n/earlier", "/n/edited", "/outside"]])
    db("delete", "/n/earlier")
    deletes = [{"op": "delete", "key": key} for key in [*deleted, "/outside"]]
    db("batch", ops=[*deletes, put_op("/n/edited", b"new"), put_op("/n/added", b"new")])
    changes = {lost["key"]: lost["change"] for lost in db("trash", "/n")}
    last = max(changes.values())
    assert [key for key, change in changes.items() if change != last] == ["/n/earlier"]

    assert db("undo", "/n/earlier", change=last)["restored"] == 0
    undone = db("undo_prefix", "/n", change=last)
    assert (undone["restored"], undone["skipped"]) == (1100, [{"key": "/n/edited", "reason": "has_value"}])
    undone = db("undo_prefix", "/n", change=last, overwrite=True)
    assert (undone["restored"], undone["unchanged"]) == (1, 1100)
    assert values(db("list", "/")) == dict.fromkeys([*deleted, "/n/edited"], b"old") | {"/n/added": b"new"}
    assert db("undo", "/outside", change=last)["restored"] == 1

    # The types of the Rust client may rule these out.
    for mistake in [] if user.is_rust else [{}, {"change": ""}, {"change": "?"}, {"change": last, "within_ms": 1}]:
        error = db.fails("undo_prefix", "/n", **mistake)
        assert (error.outcome, error.retry) == ("not_written", False)


def test_conflicts_are_counted_listed_and_attributed(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        laptop("put", "/plain", b"")
        phone("subscribe", ticket=laptop("share"), merge=True)
        phone("pause")
        for db, name in (laptop, b"laptop"), (phone, b"phone"):
            db("batch", ops=[put_op("/a/1", name), put_op("/b", name), put_op("/equal", b"")])
        phone("subscribe")
        wait_until(lambda: len(phone("siblings", "/b")) == 2)
        assert [set(phone("count_siblings", key)) for key in ("/plain", "/b")] == [{1}, {2}]
        assert phone("conflicts", "/") == [["/a/1", 2], ["/b", 2]]
        assert phone("conflicts", "/a") == phone("conflicts", "/", limit=1) == [["/a/1", 2]]
        authors = {entry["value"].decode(): entry["author"] for entry in phone("siblings", "/b")}
        wait_until(lambda: authors == by_name(phone("subscribers"), "peer_id"))
        assert phone("author_names", "/b") == list(authors)
        phone("resolve", "/b")
        assert phone("conflicts", "/", after="/a/1") == []

    on_two_peers(users, cluster, case)


def test_watch_reports_a_losing_sibling_only_on_request(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        phone("subscribe", ticket=laptop("share"), merge=True)
        phone("pause")
        phone("put", "/note", b"loses")
        time.sleep(0.01)
        laptop("put", "/note", b"wins")
        plain = laptop("watch", "/", start="now")
        asking = [laptop("watch", key, start="now", siblings=True, exact=key != "/") for key in ("/", "/note")]
        phone("subscribe")
        assert [watch("next_count") for watch in asking] == [["/note", 2]] * 2
        laptop("put", "/zebra", b"")
        assert plain("next_count") == asking[0]("next_count") == ["/zebra", 1]

    on_two_peers(users, cluster, case)


def test_every_member_names_authors_and_reports_losing_siblings(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        clients, key = [user.connect([url], database="siblings") for url in fleet.urls], user.key()
        loser = clients[0]("put", key, b"loses")["dot"]
        clients[0]("put", key, b"wins", seen=[])
        watches = [db("watch", "/", siblings=True) for db in clients]
        for db, watch in zip(clients, watches, strict=True):
            read_until(watch, "listed")
            assert [name in names for name in db("author_names", key)] == [True, True]
        clients[0]("batch", ops=[{"op": "delete", "key": key, "seen": [loser]}])
        assert [watch("next_count") for watch in watches] == [[key, 1]] * 3

    names = {member["name"] for member in fleet.admin.json("GET", "/v1/fleet/members")["members"]} - {None}
    # With one holder, the other members forward the watch.
    settings = {"holders": 1, "durability": "require(1)", "partitions": 2, "partition_depth": 1}
    fleet.admin.json("PUT", "/v1/databases/siblings", json=settings)
    for user in users:
        case(user)
    fleet.admin.json("DELETE", "/v1/databases/siblings")


def test_sibling_watch_reports_the_expiry_of_a_loser(users: list[User]) -> None:
    def case(user: User) -> None:
        db = user.connect([node.url])
        watch = db("watch", user.prefix, start="now", siblings=True)
        db("put", user.key(), b"loses", ttl_ms=SHORT_TTL_MS)
        assert watch("next_count") == [user.key(), 1]
        db("put", user.key(), b"wins", seen=[])
        assert watch("next_count") == [user.key(), 2]
        wait_until(lambda: len(db("siblings", user.key())) == 1)
        time.sleep(1)
        db("put", user.key("later"), b"")
        assert watch("next_count") == [user.key(), 1]

    node = users[0].fleet.admin
    with meanwhile(users, case):
        pass


def test_wide_sibling_watches_leave_streams_for_other_calls(users: list[User], fleet: Fleet) -> None:
    settings = {"holders": 1, "durability": "require(1)", "partitions": 16, "partition_depth": 1}
    fleet.admin.json("PUT", "/v1/databases/wide", json=settings)
    db = users[0].connect([fleet.admin.url], database="wide")
    for _ in range(20):
        read_until(db("watch", "/", siblings=True), "listed")
    assert db("list", "/") == []
    fleet.admin.json("DELETE", "/v1/databases/wide")


def test_new_calls_skip_an_older_server_or_name_the_release(users: list[User], cluster: Cluster) -> None:
    with Proxy(users[0].fleet.admin) as member, Proxy(start_peer(cluster, "laptop")) as peer:
        member.unknown_parameters = peer.unknown_parameters = {"siblings", "sent"}
        for user in users:
            read_until(user.connect([member.url, user.fleet.urls[0]])("watch", user.prefix, siblings=True), "listed")
            db = user.connect([peer.url], token=ADMIN_TOKEN, retry_ms=HOUR_MS)
            assert "0.7.0" in db.fails("watch", "/", siblings=True).message
            assert "0.7.0" in db.fails("backlog", timeout_ms=0).message


def test_wait_for_a_discarded_write_fails(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        phone("subscribe", ticket=laptop("share"), merge=True)
        phone("pause")
        phone("put", "/late", b"")
        laptop("make_read_only", peer="phone")
        phone("subscribe")
        wait_until(lambda: not phone("get", "/late"))
        error = phone.fails("backlog", timeout_ms=RETRY_MS)
        assert (error.code, "salvage/" in error.message) == ("forbidden", True)
        phone("unsubscribe", force=True)
        assert phone.fails("backlog", timeout_ms=0).code == "database_not_found"

    on_two_peers(users, cluster, case)


def test_stopping_peer_ends_a_wait_for_its_writes(cluster: Cluster) -> None:
    peer = start_peer(cluster, "laptop")
    peer.put("/unsent", b"")
    assert peer.process
    threading.Timer(2, peer.process.send_signal, [signal.SIGINT]).start()
    assert peer.request("GET", "wait", params={"sent": "true", "timeout_ms": RETRY_MS}).json()["code"] == "closed"


def test_peer_waits_until_another_writer_has_its_writes(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        phone("subscribe", ticket=laptop("share"), merge=True)
        for durability in "sync", "buffered":
            laptop("pause")
            laptop("put", f"/{durability}", b"", durability=durability)
            error = laptop.fails("backlog", timeout_ms=200)
            assert (error.code, error.retry) == ("not_held", True)
            laptop("subscribe")
            assert laptop("backlog", timeout_ms=RETRY_MS)["unsent_writes"] == 0
            assert phone("get", f"/{durability}")

    on_two_peers(users, cluster, case)
    for user in users:
        assert_refused(user.connect(user.fleet.urls[:1]).fails("backlog", timeout_ms=0), "no_fleet")


def test_ticket_is_listed_revoked_and_issued_to_one_node(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        ticket = laptop("share", read_only=True)
        [listed] = laptop("tickets")
        assert listed["right"] == "read"
        laptop("revoke_ticket", ticket=listed["id"])
        assert_refused(phone.fails("subscribe", ticket=ticket, merge=True), "bad_request")
        peer = by_name(phone("subscribe", ticket=laptop("share", read_only=True), merge=True), "peer_id")["phone"]
        ticket = laptop("share", peer=peer)
        assert phone("subscribe", ticket=ticket)["right"] == "read"
        assert len(laptop("tickets")) == 1
        laptop("pause")
        wait_until(lambda: by_name(phone("subscribers"), "state")["laptop"] == "paused")
        assert not phone("subscribe", ticket=ticket)["caught_up"]

    on_two_peers(users, cluster, case)


def test_ticket_admits_as_many_nodes_as_it_has_uses(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        single, double = laptop("share"), laptop("share", uses=2)
        error = phone.fails("subscribe", ticket=single)
        assert (error.code, error.reason) == ("database_exists", "default_database")
        for ticket in single, double:
            assert phone("subscribe", ticket=ticket, merge=True)["owner"]
        assert [it["uses_left"] for it in laptop("tickets")] == [0, 1]
        used.append(single)

    used: list[str] = []
    on_two_peers(users, cluster, case)
    finder = start_peer(cluster, "finder")
    for user, ticket in zip(users, used, strict=True):
        error = user.connect([finder.url], token=ADMIN_TOKEN).fails("subscribe", ticket=ticket, merge=True)
        assert (error.code, error.reason) == ("bad_request", "used_ticket")


def test_database_is_shared_restricted_and_left(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        laptop("put", "/laptop", b"")
        phone("put", "/phone", b"")
        ticket = laptop("share", ttl_ms=HOUR_MS)
        assert_refused(phone.fails("subscribe", ticket=ticket), "database_exists")
        assert phone("subscribe", ticket=ticket, merge=True)["caught_up"]
        assert phone("get", "/laptop")
        wait_until(lambda: "phone" in by_name(laptop("subscribers"), "right"))
        assert by_name(laptop("make_read_only", peer="phone"), "right") == {"laptop": "write", "phone": "read"}
        assert by_name(laptop("remove_subscriber", peer="phone"), "right") == {"laptop": "write"}
        assert_refused(laptop.fails("remove_subscriber", peer="no one?"), "no_member")
        phone("unsubscribe", force=True)
        assert phone("subscribe", ticket=laptop("share", read_only=True), merge=True)["right"] == "read"
        laptop("pause")
        assert_refused(laptop.fails("unsubscribe"), "would_lose")
        laptop("unsubscribe", force=True)

    on_two_peers(users, cluster, case)


def test_peer_moves_to_a_new_group(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        phone("subscribe", ticket=laptop("share"), merge=True)
        ticket = laptop("share", new_group=True)
        phone("put", "/late", b"")
        assert_refused(phone.fails("subscribe", ticket=ticket, leave_group=True), "would_lose")
        status = phone("subscribe", ticket=ticket, leave_group=True, set_aside=True)
        ids = by_name(status, "peer_id")
        assert status["owner"] == ids["laptop"]
        assert {it["name"]: it.get("admitted_by") for it in status["subscribers"]}["phone"] == ids["laptop"]
        assert not phone("get", "/late")
        assert_refused(phone.fails("remove_subscriber", peer="laptop"), "forbidden")
        remaining = laptop("remove_subscriber", peer=ids["phone"])["remaining_access"]
        assert remaining == {"peer_id": ids["phone"], "admitted": [], "databases": []}

    on_two_peers(users, cluster, case)


def test_refused_sharing_call_has_its_reason(users: list[User], cluster: Cluster) -> None:
    def case(laptop: Remote, phone: Remote) -> None:
        revoked = laptop("share", owned=True)
        laptop("revoke_ticket", ticket=revoked)
        ticket = laptop("share")
        phone("put", "/phone", b"")
        for text, reason in {ticket[:-9]: "malformed_ticket", revoked: "revoked_ticket"}.items():
            error = phone.fails("subscribe", ticket=text, merge=True)
            assert (error.code, error.reason) == ("bad_request", reason)
        assert laptop.fails("subscribe", ticket=ticket).reason == "own_ticket"
        error = phone.fails("subscribe", ticket=ticket)
        assert (error.code, error.reason) == ("database_exists", "has_data")
        phone("subscribe", ticket=ticket, merge=True)
        assert phone.fails("share").reason == "not_owner"
        assert laptop.fails("remove_subscriber", peer="no one").reason is None

    on_two_peers(users, cluster, case)


def test_refused_sharing_call_names_the_options_of_its_client(users: list[User], cluster: Cluster) -> None:
    python = ["merge=True", "leave_group=True", "set_aside=True", "force=True"]
    names = {
        "python": python,
        "asyncio": python,
        "go": ["Merge()", "LeaveGroup()", "SetAside()", "Force()"],
        "javascript": ["merge: true", "leaveGroup: true", "setAside: true", "force: true"],
    }

    def case(laptop: Remote, phone: Remote) -> None:
        merge, leave_group, set_aside, force = (f"`{name}`" for name in names[phone.driver.language])
        phone("put", "/phone", b"")
        ticket = laptop("share")
        message = phone.fails("subscribe", ticket=ticket).message
        assert merge in message
        # A whole command stays as it is.
        assert "`kvdb unsubscribe default --force`" in message
        phone("subscribe", ticket=ticket, merge=True)
        ticket = laptop("share", new_group=True)
        phone("put", "/late", b"")
        assert leave_group in phone.fails("subscribe", ticket=ticket).message
        assert set_aside in phone.fails("subscribe", ticket=ticket, leave_group=True).message
        assert force in phone.fails("unsubscribe").message

    on_two_peers([user for user in users if not user.is_rust], cluster, case)


def test_subscribing_waits_for_a_connected_peer_to_confirm(users: list[User], cluster: Cluster) -> None:
    def case(user: User) -> None:
        error = user.connect([phone.url], token=ADMIN_TOKEN).fails("subscribe", timeout_ms=1000)
        assert (error.code, error.retry) == ("not_caught_up", True)

    laptop, phone = start_peer(cluster, "laptop"), start_peer(cluster, "phone")
    phone.cli("subscribe", laptop.cli("share", "default").strip(), "--merge")
    assert laptop.process
    with frozen(laptop.process), meanwhile(users, case):
        pass


@pytest.mark.parametrize("user", ["python", "asyncio", "javascript"], indirect=True)
def test_timeout_ends_subscribing_to_a_name_that_no_peer_offers(user: User, cluster: Cluster) -> None:
    peer = start_peer(cluster, "laptop")
    error = user.connect([peer.url], token=ADMIN_TOKEN).fails("subscribe", timeout_ms=1000)
    assert error.outcome == "maybe_written"


def test_only_a_lasting_obstacle_ends_subscribing(users: list[User], cluster: Cluster) -> None:
    def rewrite(body: bytes) -> bytes:
        if not obstacles or b"caught_up" not in body:
            return body
        return json.dumps(json.loads(body) | {"caught_up": False, "obstacle": obstacles.pop()}).encode()

    obstacles: list[str] = []
    peer = start_peer(cluster, "laptop")
    peer.cli("share", "default")
    with Proxy(peer) as proxy:
        proxy.rewrite = rewrite
        for user in users:
            db = user.connect([proxy.url], token=ADMIN_TOKEN)
            obstacles[:] = ["brief"]
            assert db("subscribe")["caught_up"]
            obstacles[:] = ["two writers must meet"] * 200
            error = db.fails("subscribe")
            assert (error.code, error.retry) == ("not_caught_up", True)
            assert "two writers must meet" in error.message


def test_subscribing_reports_that_it_has_not_caught_up(users: list[User], cluster: Cluster) -> None:
    def case(user: User) -> None:
        error = user.connect([proxy.url], token=ADMIN_TOKEN).fails("subscribe", timeout_ms=3000)
        assert (error.code, error.retry) == ("not_caught_up", True)
        assert user.is_rust or "one server" in user.connect().fails("subscribe").message

    peer = start_peer(cluster, "laptop")
    peer.cli("share", "default")
    with Proxy(peer, "not_ready") as proxy:
        proxy.rewrite = lambda body: body.replace(b'"caught_up":true', b'"caught_up":false')
        with meanwhile(users, case):
            pass


# Hosts


def test_cancelled_calls_and_ended_watches_leave_no_connections(user: User) -> None:
    db, before = user.connect([user.fleet.admin.url]), user.driver.sockets()
    db("churn", user.key(), limit=40)
    # Some idle connections remain for later calls.
    wait_until(lambda: len(user.driver.sockets() - before) < 10)
    assert db("get", user.key()) is None
    db("watch", user.prefix)
    user.driver.call("reset")
    wait_until(lambda: user.driver.sockets() <= before)


def test_slow_name_server_only_delays_calls(users: list[User], fleet: Fleet, tmp_path: Path) -> None:
    def case(user: User) -> None:
        looked_up = tmp_path / user.driver.language
        variables = [f"LD_PRELOAD={library}", f"LOOKED_UP={looked_up}", "GODEBUG=netdns=cgo"]
        driver = Driver(user.driver.language, ["env", *variables, *user.driver.command])
        try:
            # The write is slow too, so that probes need a connection of their own.
            with Proxy(fleet.admin, then=lambda: time.sleep(3)) as proxy:
                urls = [proxy.url.replace("127.0.0.1", "localhost")] * 2
                replace(user, driver=driver).connect(urls, retry_ms=0)("put", user.key(), b"v")
            assert looked_up.exists()
        finally:
            driver.kill()

    library = tmp_path / "slow_resolver.so"
    source = ROOT / "tests/e2e/conformance/slow_resolver.c"
    run(program("cc"), "-std=c23", "-shared", "-fPIC", "-o", library, source, "-ldl")
    # `fetch` does not report when its lookup has ended.
    with meanwhile([user for user in users if user.driver.language != "javascript"], case):
        pass


@pytest.mark.parametrize("slow", ["upload", "download", "round_trip"])
def test_slow_link_is_not_mistaken_for_a_frozen_server(users: list[User], fleet: Fleet, slow: str) -> None:
    def case(user: User) -> None:
        with Proxy(fleet.admin, then=lambda: time.sleep(2.2)) as proxy:
            # Probes wait in the link's queue as long as the call does.
            proxy.probe_delay = 2.2
            options = {"probe_timeout_ms": 30_000} if slow == "round_trip" else {}
            db = user.connect([proxy.url] * 2, retry_ms=0, **options)
            if slow == "download":
                proxy.download_time = 2.2
                fleet.admin.put(user.key(), LARGE)
                assert values(db("list", user.prefix)) == {user.key(): LARGE}
            else:
                db("put", user.key(), bytes(500_000 if slow == "upload" else 1))

    with meanwhile(users, case):
        pass


# Watches and failover


def test_watch_lists_follows_and_resumes_from_a_cursor(user: User) -> None:
    db, a, b = user.connect(), user.key("a"), user.key("b")
    dot = db("put", a, b"\xff", ttl_ms=HOUR_MS)["dot"]
    watch, exact = db("watch", user.prefix), db("watch", b, start="now", exact=True)
    first, listed = read_until(watch, "listed")[-2:]
    expected = {"kind": "put", "key": a, "value": b"\xff", "dot": dot, "expires_ms": user.expires_ms("a")}
    assert first.items() >= (expected | {"cursor": None}).items()
    db("delete", a)
    db("put", b, LARGE)
    resumed = user.connect(user.fleet.urls[::-1])("watch", user.prefix, start=listed["cursor"])
    for stream in [watch, resumed]:
        assert_resumes(stream, {a: ("delete", None), b: ("put", None)})
    assert exact("next")["key"] == b
    exact("close")
    assert exact("next") is None


def test_local_map_follows_changes_and_expiry(user: User) -> None:
    db, (a, b, c, d) = user.connect(), map(user.key, "abcd")
    db("batch", ops=[put_op(a, b""), put_op(b, LARGE), put_op(c, b"c")])
    local = db("local_map", user.prefix)
    assert values(local("snapshot")) == {a: b"", b: LARGE, c: b"c"}
    db("batch", ops=[put_op(a, LARGE), {"op": "delete", "key": b}, put_op(d, b"d")])
    db("touch", c, ttl_ms=1)
    wait_until(lambda: values(local("snapshot")) == {a: LARGE, d: b"d"})
    local("close")
    assert user.is_rust or "closed" in local.fails("snapshot").message


def test_local_map_leaves_out_files(user: User, tmp_path: Path) -> None:
    db = user.connect()
    source = tmp_path / "source"
    source.write_bytes(bytes(CHUNK_BYTES + 1))
    db("put_file", user.key("listed"), path=str(source))
    local = db("local_map", user.prefix)
    db("put_file", user.key("watched"), path=str(source))
    db("put", user.key("watched"), b"caption")
    wait_until(lambda: user.key("watched") in values(local("snapshot")))
    assert list(values(local("snapshot"))) == [user.key("watched")]


def test_watch_and_map_start_over_when_their_history_is_gone(users: list[User], fleet: Fleet) -> None:
    def create(name: str) -> None:
        fleet.admin.json("PUT", path)
        wait_until(lambda: all(node.request("PUT", f"{path}/keys/{name}", data=b"v").ok for node in fleet.nodes))

    def case(user: User) -> Iterator[None]:
        db = user.connect(database="recreated")
        watch, local = db("watch", "/"), db("local_map", "/")
        cursor = read_until(watch, "listed")[-1]["cursor"]
        assert values(local("snapshot")) == {"/old": b"v"}
        yield
        for stream in [watch, db("watch", "/", start=cursor)]:
            read_until(stream, "reset")
            assert {event["key"] for event in read_until(stream, "listed") if event["kind"] == "put"} == {"/new"}
        wait_until(lambda: values(local("snapshot")) == {"/new": b"v"})

    path, step = "/v1/databases/recreated", in_steps(users, case)
    create("old")
    step()
    # A client that reconnected between the two calls would rightly fail for good.
    with frozen(*(user.driver.process for user in users)):
        fleet.admin.json("DELETE", path)
        create("new")
    step()


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_calls_watches_and_maps_move_to_another_member(users: list[User], fleet: Fleet, fault: Fault) -> None:
    def case(user: User) -> Iterator[None]:
        # Separate clients, so that each has to find out for itself.
        writer, reader, impatient, watcher, mapper = (user.connect() for _ in range(5))
        writer("put", user.key("old"), b"v", durability="require(3)")
        assert reader("get", user.key("old"))
        watch, local = watcher("watch", user.prefix), mapper("local_map", user.prefix)
        read_until(watch, "listed")
        yield
        writer("put", user.key("new"), b"v", if_absent=True)
        assert writer("delete", user.key("old"))
        assert reader("get", user.key("new"))["value"] == b"v"
        # A blocking call cannot be cancelled.
        if user.driver.language not in ("python", "rust"):
            wait_until(lambda: impatient("cancelled_get", user.key("new"), wait_ms=400))
        assert_resumes(watch, {user.key("new"): ("put", b"v"), user.key("old"): ("delete", None)})
        wait_until(lambda: values(local("snapshot")) == {user.key("new"): b"v"})

    step = in_steps(users, case)
    step()
    # A cursor is valid at another member only if that has every write that the watch saw.
    fleet.wait_until_ready()
    with fleet.fault(fault, fleet.nodes[0]):
        step()


# Leases


@with_leases
def test_lock_excludes_others_until_it_is_released(user: User) -> None:
    db, key = user.connect(), user.key("lock")
    lease = db("lock", key, ttl_ms=HOUR_MS)
    assert (db("try_lock", key, ttl_ms=HOUR_MS), db("lock", key, ttl_ms=HOUR_MS, wait_ms=200)) == (None, None)
    db("batch", ops=[fence_op(lease), put_op(user.key(), b"first")])
    assert (lease("held"), lease("wait_lost", until_ms=0), db("get", key)["dot"]) == (True, False, lease.dot)
    lease("release")
    assert (lease("held"), lease("wait_lost", until_ms=now_ms() + RETRY_MS)) == (False, True)
    assert_refused(db.fails("batch", ops=[fence_op(lease), put_op(user.key(), b"late")]), "condition_failed")
    assert (user.stored(), user.stored("lock")) == (b"first", None)


@with_leases
def test_lock_carries_a_value(user: User) -> None:
    db = user.connect()
    for op, value in {"lock": b"host:1", "try_lock": b"\xff"}.items():
        lease = db(op, user.key(), value, ttl_ms=HOUR_MS)
        assert (db("try_lock", user.key(), b"rival", ttl_ms=HOUR_MS), user.stored()) == (None, value)
        lease("release")
    # Without a fencing number, no key remains.
    assert db("list", user.prefix) == []


def test_fencing_number_rises_with_each_owner_in_any_language(users: list[User], fleet: Fleet) -> None:
    # At this depth, a lock and its counter are different entities.
    fleet.admin.json("PUT", "/v1/databases/fenced", json={"partitions": 4, "partition_depth": 3})
    token, key = fleet.create_token("fenced", database="fenced", prefix="/locks"), "/locks/a"
    numbers = []
    for user in lessees(users):
        db = user.connect(database="fenced", token=token)
        deposed = db("lock", key, ttl_ms=HOUR_MS)
        db("delete", key)
        lease = db("lock", key, ttl_ms=HOUR_MS)
        numbers.append(lease("fencing_number"))
        assert_refused(deposed.fails("fencing_number"), "condition_failed")
        assert (lease("fencing_number"), lease("held")) == (numbers[-1], True)
        lease("release")
    assert (numbers[0], numbers) == (1, sorted(set(numbers)))
    assert list(values(db("list", "/locks"))) == [f"{key}/fencing-number"]
    fleet.admin.json("DELETE", "/v1/databases/fenced")


@with_leases
def test_fencing_number_continues_from_a_valid_counter_only(user: User) -> None:
    db, counter = user.connect(), user.key("lock/fencing-number")
    lease = db("lock", user.key("lock"), ttl_ms=HOUR_MS)
    for invalid in [b"", b"many", b"-1", b"1" + b"0" * 18]:
        db("put", counter, invalid)
        assert f"{counter} must hold a number" in lease.fails("fencing_number").message
    db("put", counter, b"1000\n")
    assert lease("fencing_number") == 1001


@with_leases
def test_fencing_number_can_be_counted_outside_the_prefix_of_its_lock(user: User) -> None:
    db, key, counter = user.connect(), user.key("leaders/api"), user.key("numbers/api")
    flags = ["--fencing-number", "--fencing-key", counter]
    assert cli(user.fleet.admin.url, "lock", key, *flags, "printenv", "KVDB_LOCK_NUMBER").stdout == "1\n"
    lease = db("lock", key, b"7", ttl_ms=HOUR_MS)
    assert "another key" in lease.fails("fencing_number", f"{key}/").message
    assert [lease("fencing_number", name) for name in (counter, f"{counter}/")] == [2, 2]
    assert values(db("list", user.prefix)) == {key: b"7", counter: b"2"}
    assert lease("fencing_number") == 1


@with_leases
def test_waiter_watches_instead_of_polling(user: User) -> None:
    assert user.fleet.admin.request("PUT", "keys", params={"key": user.key()}).ok
    with Proxy(user.fleet.admin) as proxy, ThreadPoolExecutor() as threads:
        db = user.connect([proxy.url])
        waiting = threads.submit(db, "lock", user.key(), ttl_ms=HOUR_MS)
        try:
            wait_until(lambda: proxy.watches or len(proxy.writes) > 1)
        finally:
            assert user.fleet.admin.request("DELETE", "keys", params={"key": user.key()}).ok
        assert waiting.result()("held")
        assert [status for _, status in proxy.writes] == [412, 200]
        wait_until(lambda: not proxy.watches)


def test_waiter_gets_an_expired_lock_even_if_it_cannot_watch(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        for name, token in tokens.items():
            user.connect()("put", user.key(name), b"dead owner", ttl_ms=1000)
            assert user.connect(token=token)("lock", user.key(name), ttl_ms=HOUR_MS)("held")

    tokens = {"watching": fleet.token, "polling": fleet.create_token("write-only", scopes=["write"])}
    with meanwhile(lessees(users), case):
        pass


def test_waiter_outlasts_retryable_errors_and_frees_its_unanswered_attempt(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        with Proxy(fleet.admin, *OUTAGE) as proxy:
            lease = user.connect([proxy.url], retry_ms=0)("lock", user.key(), ttl_ms=HOUR_MS, wait_ms=RETRY_MS)
            assert (proxy.script, user.connect()("get", user.key())["dot"]) == ([], lease.dot)

    with meanwhile(lessees(users), case):
        pass


def test_wait_ends_with_the_last_error_or_a_permanent_one(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        error = user.connect([dead], retry_ms=0).fails("lock", user.key(), ttl_ms=HOUR_MS, wait_ms=2000)
        assert (error.outcome, error.retry, dead in error.message) == ("not_written", True, True)
        with Proxy(fleet.admin, "not_ready") as proxy:
            db = user.connect([proxy.url], retry_ms=0, token="")
            assert_refused(db.fails("lock", user.key(), ttl_ms=HOUR_MS), "unauthorized")

    with unreachable() as dead, meanwhile(lessees(users), case):
        pass


def test_cli_lock_waits_through_an_outage(fleet: Fleet) -> None:
    with Proxy(fleet.admin, "redirect", "lose_response", "redirect", "not_ready") as proxy:
        done = cli(proxy.url, "lock", "/cli-outage", "--ttl=1h", f"--wait={RETRY_MS}ms", "echo", "ran")
    assert (done.returncode, done.stdout, proxy.script) == (0, "ran\n", []), done.stderr
    with unreachable() as dead:
        for flags in [], ["--wait=2s"]:
            done = cli(dead, "lock", "/cli-outage", *flags, "true")
            assert (done.returncode, "waiting for the lock" in done.stderr) == (3, bool(flags)), done.stderr


def test_cli_lock_repeats_a_failed_release(fleet: Fleet) -> None:
    with Proxy(fleet.admin, "forward", "redirect") as proxy:
        done = cli(proxy.url, "lock", "/cli-release", "--ttl=1h", "true")
    assert (done.returncode, done.stderr, fleet.admin.get("/cli-release").status_code) == (0, "", 404)


@pytest.mark.parametrize("flags", [[], ["--db=default"]])
def test_cli_wait_outlasts_an_outage_of_a_peer(cluster: Cluster, flags: list[str]) -> None:
    reads = 0

    def fail_some() -> None:
        nonlocal reads
        reads += 1
        if reads in (3, 4):
            raise ConnectionError

    node = cluster.add(ADMIN_TOKEN)
    node.start(command="peer")
    node.cli("share", "default")
    with Proxy(node) as proxy:
        proxy.after_read = fail_some
        proxy.rewrite = lambda body: body if reads > 4 else body.replace(b'"caught_up":true', b'"caught_up":false')
        done = cli(proxy.url, "wait", f"--wait={RETRY_MS}ms", *flags)
    assert (done.returncode, reads > 4) == (0, True), done.stderr


@with_leases
def test_failed_lock_call_frees_the_lock(user: User) -> None:
    with Proxy(user.fleet.admin, "lose_response") as proxy:
        error = user.connect([proxy.url], retry_ms=0).fails("try_lock", user.key(), ttl_ms=HOUR_MS)
    assert (error.outcome, error.retry, user.stored()) == ("not_written", True, None)


def test_failed_lock_call_frees_the_lock_after_an_outage(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        with Proxy(fleet.admin, "lose_response", then="not_ready") as proxy:
            error = user.connect([proxy.url], retry_ms=0).fails("try_lock", user.key(), ttl_ms=HOUR_MS)
            assert (error.outcome, bool(user.stored())) == ("maybe_written", True)
            proxy.then = "forward"
            wait_until(lambda: user.stored() is None)

    with meanwhile(lessees(users), case):
        pass


@pytest.mark.parametrize("user", ["python", "asyncio", "go", "tokio"], indirect=True)
def test_cancelled_lock_calls_leave_nothing_behind(user: User) -> None:
    with Proxy(user.fleet.admin, "withhold_response") as proxy:
        db = user.connect([proxy.url])
        db("cancelled_lock", user.key(), ttl_ms=HOUR_MS, wait_ms=1000)
        # The put, its repetition and the delete.
        wait_until(lambda: len(proxy.writes) == 3)
        assert user.stored() is None
        lease = db("lock", user.key(), ttl_ms=HOUR_MS)
        db("cancelled_lock", user.key(), ttl_ms=HOUR_MS, wait_ms=1000)
        wait_until(lambda: not proxy.watches)
        assert lease("held")
        proxy.script.append("hang")
        lease("cancelled_release", wait_ms=1000)
        wait_until(lambda: user.stored() is None)


def test_cancelled_lock_calls_free_the_lock_after_an_outage(cancellers: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        def end_outage() -> None:
            assert user.stored()
            proxy.then = "forward"
            wait_until(lambda: user.stored() is None)

        with Proxy(fleet.admin, "withhold_response", then="hang") as proxy:
            db = user.connect([proxy.url])
            db("cancelled_lock", user.key(), ttl_ms=HOUR_MS, wait_ms=1000)
            end_outage()
            lease = db("lock", user.key(), ttl_ms=HOUR_MS)
            proxy.then = "not_ready"
            lease("cancelled_release", wait_ms=1000)
            end_outage()

    with meanwhile(cancellers, case):
        pass


def test_lock_cancelled_on_a_peer_is_freed_while_its_barrier_cannot_be_met(
    cancellers: list[User], cluster: Cluster
) -> None:
    def case(user: User) -> None:
        db = user.connect([laptop.url], token=ADMIN_TOKEN)
        db("cancelled_lock", user.key(), ttl_ms=HOUR_MS, wait_ms=1000)
        wait_until(lambda: db("get", user.key()) is None)

    laptop, phone = cluster.add(ADMIN_TOKEN), start_peer(cluster, "phone")
    laptop.flags += ["--durability", "require(2)"]
    laptop.start(command="peer")
    laptop.cli("subscribe", phone.cli("share", "default").strip(), "--merge")
    assert phone.process
    with frozen(phone.process), meanwhile(cancellers, case):
        pass


def test_lock_cancelled_without_a_quorum_is_free_once_that_returns(cancellers: list[User], fleet: Fleet) -> None:
    def case(user: User) -> Iterator[None]:
        user.connect([fleet.admin.url])("cancelled_lock", user.key(), ttl_ms=HOUR_MS, wait_ms=300)
        yield
        assert user.connect()("lock", user.key(), ttl_ms=HOUR_MS, wait_ms=RETRY_MS)

    step = in_steps(cancellers, case)
    with fleet.fault("freeze", *fleet.nodes[:2]):
        step()
    step()


def test_lock_refuses_a_database_that_writes_without_a_quorum(users: list[User], fleet: Fleet) -> None:
    for name, durability in {"local": "local", "prefer": "prefer(2)"}.items():
        fleet.admin.json("PUT", f"/v1/databases/{name}", json={"holders": 3, "durability": durability})
        for user in lessees(users):
            error = user.connect(database=name).fails("lock", user.key(), ttl_ms=HOUR_MS)
            assert (f"require(k), not {durability}" in error.message, error.retry) == (True, False), error
            assert_refused(error, None)
        fleet.admin.json("DELETE", f"/v1/databases/{name}")


def test_lock_never_has_two_owners_while_members_fail(users: list[User], fleet: Fleet) -> None:
    lock, counter, finished = users[0].key("lock"), users[0].key(), threading.Event()
    owner = threading.Lock()
    turns: list[str] = []
    numbers = [0]

    def compete(user: User) -> None:
        first = users.index(user) % 3
        db = user.connect(fleet.urls[first:] + fleet.urls[:first])
        while not finished.is_set() or user.prefix not in turns:
            lease = db("lock", lock, ttl_ms=HOUR_MS)
            assert owner.acquire(blocking=False), "two owners"
            count = int((db("get", counter) or {"value": b"0"})["value"])
            assert count == len(turns)
            db("batch", ops=[fence_op(lease), put_op(counter, b"%d" % (count + 1))])
            numbers.append(lease("fencing_number"))
            turns.append(user.prefix)
            owner.release()
            lease("release")

    def take_turns() -> None:
        target = len(turns) + 6
        wait_until(lambda: len(turns) >= target)

    with meanwhile(lessees(users), compete):
        try:
            take_turns()
            with fleet.fault("freeze", fleet.nodes[0]):
                take_turns()
            with fleet.fault("kill", fleet.nodes[1]):
                take_turns()
        finally:
            finished.set()
    assert users[0].stored() == b"%d" % len(turns)
    assert numbers == sorted(set(numbers))


def test_leases_outlast_failed_members_and_a_cut_off_owner_is_told_and_fenced(users: list[User], fleet: Fleet) -> None:
    """One case for both kinds of owner, because most of its time is spent waiting for renewals and expiry."""

    def case(user: User) -> Iterator[None]:
        def assert_renewed() -> None:
            wait_until(lambda: all(map(operator.gt, map(user.expires_ms, names), expiries, strict=True)))
            expiries[:] = map(user.expires_ms, names)
            assert [lease("held") for lease in kept] == [True, True]
            assert [db("get", user.key(name))["dot"] for name in names] == dots

        db, names, proxy = user.connect(), ["lock", "service"], proxies[user.prefix]
        # Each renewal starts after 7 s, and has until 16.8 s.
        kept = [db("lock", user.key("lock"), ttl_ms=21_000), db("register", user.key("service"), b"", ttl_ms=21_000)]
        dots, expiries = [db("get", user.key(name))["dot"] for name in names], list(map(user.expires_ms, names))
        cut_off = user.connect([proxy.url])("lock", user.key("lost"), ttl_ms=10_000)
        proxy.then = "hang"
        expires = user.expires_ms("lost")
        yield
        # The owner is due to be told 2 s before the expiry. On a slow machine, a renewal may still have got through.
        assert cut_off("wait_lost", until_ms=expires - 200) or user.expires_ms("lost") > expires
        assert_renewed()
        yield
        assert_renewed()
        successor = db("lock", user.key("lost"), ttl_ms=HOUR_MS)
        assert not cut_off("held")
        assert_refused(db.fails("batch", ops=[fence_op(cut_off), put_op(user.key(), b"late")]), "condition_failed")
        proxy.then = "forward"
        cut_off("release")
        assert user.stored() is None
        db("batch", ops=[fence_op(successor), put_op(user.key(), b"successor")])

    with ExitStack() as stack:
        proxies = {user.prefix: stack.enter_context(Proxy(fleet.admin)) for user in lessees(users)}
        step = in_steps(lessees(users), case)
        step()
        with fleet.fault("freeze", fleet.nodes[0]):
            step()
        with fleet.fault("kill", fleet.nodes[1]):
            step()


def test_lease_outlasts_a_frozen_first_server_that_probes_would_notice_too_late(
    users: list[User], fleet: Fleet
) -> None:
    def case(user: User) -> Iterator[None]:
        # The probe timeout is longer than the lease, as the default is for a TTL of 3 s.
        db = user.connect(probe_timeout_ms=TIMEOUT * 1000)
        lease = db("lock", user.key(), ttl_ms=SHORT_TTL_MS)
        yield
        assert not lease("wait_lost", until_ms=now_ms() + SHORT_TTL_MS)
        # The client has stayed with the server that responded.
        assert db("get", user.key())["dot"] == lease.dot

    step = in_steps(lessees(users), case)
    step()
    with fleet.fault("freeze", fleet.nodes[0]):
        step()


@pytest.mark.parametrize("fault", ["kill", "freeze"])
@pytest.mark.skipif(not os.environ.get("KVDB_TEST_FULL"), reason="a renewal has 1.4 s, so the Makefile runs this alone")
def test_lease_survives_the_failure_and_return_of_any_member(users: list[User], fleet: Fleet, fault: Fault) -> None:
    def case(user: User) -> Iterator[None]:
        clients = {str(first): user.connect(fleet.urls[first:] + fleet.urls[:first]) for first in range(3)}
        leases = [
            db("lock", user.key(f"{node.directory.name}/{name}"), ttl_ms=LEASE_TTL_MS) for name, db in clients.items()
        ]
        for _ in range(2):
            yield
            until_ms = now_ms() + LEASE_TTL_MS * 4 // 5
            assert [lease("wait_lost", until_ms=until_ms) for lease in leases] == [False] * 3
        user.driver.call("reset")

    for node in fleet.nodes:
        step = in_steps(lessees(users), case)
        step()
        with fleet.fault(fault, node):
            step()
        step()


def test_slow_renewal_counts_although_the_next_servers_hang_or_refuse(users: list[User], fleet: Fleet) -> None:
    def case(user: User) -> None:
        with Proxy(fleet.admin) as slow, Proxy(fleet.admin, then="hang") as hanging, Member("other") as refusing:
            refusing.write_status = 401
            lease = user.connect([slow.url, refusing.url, hanging.url])("lock", user.key(), ttl_ms=SHORT_TTL_MS)
            slow.then = lambda: wait_until(lambda: refusing.writes)
            assert not lease("wait_lost", until_ms=now_ms() + SHORT_TTL_MS)
            assert refusing.writes
            # A deadline would make a slow member drop an attempt that can still succeed in time.
            assert "deadline_ms" not in refusing.last_write

    with meanwhile(lessees(users), case):
        pass


def test_cli_lock_outlasts_a_first_server_that_hangs(fleet: Fleet) -> None:
    with Proxy(fleet.nodes[0], "forward", then="hang") as proxy:
        proxy.health = "forward"
        flags = ["--ttl", f"{SHORT_TTL_MS}ms", "--server", f"{proxy.url},{fleet.admin.url}", "--token", fleet.token]
        run(BINARY, "lock", "/cli-lock", *flags, "--", "sleep", str(SHORT_TTL_MS // 1000))
    assert len(proxy.writes) == 1


def test_paused_process_loses_its_lock_but_registers_again(users: list[User]) -> None:
    def case(user: User) -> Iterator[None]:
        db = user.connect()
        service = db("register", user.key("service"), b"address", ttl_ms=5000)
        lease = db("lock", user.key("lock"), ttl_ms=5000)
        yield
        assert not lease("held")
        assert lease("wait_lost", until_ms=now_ms() + RETRY_MS)
        wait_until(lambda: service("held") and user.stored("service") == b"address")
        assert user.stored("lock") is None
        # The next renewal finds the key gone.
        db("delete", user.key("service"))
        wait_until(lambda: user.stored("service") == b"address")

    step = in_steps(lessees(users), case)
    step()
    with frozen(*(user.driver.process for user in lessees(users))):
        wait_until(lambda: all(user.stored(name) is None for user in lessees(users) for name in ["lock", "service"]))
    step()


@with_leases
def test_closing_a_registration_deletes_only_its_own_value(user: User) -> None:
    db, key = user.connect(), user.key()
    old, new = db("register", key, b"old", ttl_ms=HOUR_MS), db("register", key, b"new", ttl_ms=HOUR_MS)
    old("close")
    assert (old("held"), new("held"), user.stored()) == (False, True, b"new")
    new("close")
    assert user.stored() is None


@with_close
def test_derived_client_uses_another_database_and_closes_with_the_original(user: User, cluster: Cluster) -> None:
    node = cluster.standalone(ADMIN_TOKEN)
    node.json("PUT", "/v1/databases/other")
    original = user.connect([node.url], token=ADMIN_TOKEN)
    first = original("database", database="other")
    second = original("database", database="other")
    first("put", "/key", b"other")
    assert node.request("GET", "/v1/databases/other/keys/key").content == b"other"
    assert original("get", "/key") is None
    assert_refused(original("database", database="absent").fails("get", "/key"), "database_not_found")
    assert "database name" in original.fails("database", database="../other").message

    nested = second("database", database="default")
    first_watch, second_watch, nested_watch = (db("watch", "/", start="now") for db in (first, second, nested))
    local = second("local_map", "/")
    first("close")
    assert first_watch("next") is None
    assert "closed" in first.fails("get", "/key").message
    original("put", "/original", b"")
    second("put", "/second", b"")
    assert [second_watch("next")["key"], nested_watch("next")["key"]] == ["/second", "/original"]

    original("close")
    assert [second_watch("next"), nested_watch("next")] == [None, None]
    assert "closed" in local.fails("snapshot").message
    for db in second, nested, original("database", database="other"):
        assert "closed" in db.fails("get", "/key").message


@with_close
def test_closing_a_client_ends_everything_but_leaves_its_keys(user: User) -> None:
    db = user.connect()
    watch, local = db("watch", user.key("none"), start="now"), db("local_map", user.prefix)
    leases = []
    if user.has_leases:
        leases = [db("lock", user.key(), ttl_ms=HOUR_MS), db("register", user.key("service"), b"", ttl_ms=HOUR_MS)]
    db("close")
    assert watch("next") is None
    assert not any(lease("held") for lease in leases)
    for error in [local.fails("snapshot"), db.fails("put", user.key(), b"")]:
        assert_refused(error, None)
        assert "closed" in error.message
    assert user.stored() or not user.has_leases


def test_writes_move_from_a_member_without_a_copy_to_a_holder(users: list[User], cluster: Cluster) -> None:
    nodes = cluster.fleet(4)
    holders = nodes[0].json("GET", "/v1/fleet/placement/default")["ready"]
    wait_until(lambda: all(node.is_ready() for node in nodes))
    nodes.sort(key=lambda node: node.request("GET", "/readyz").headers["kvdb-served-by"] in holders)

    def case(user: User, many: bool) -> None:
        with Proxy(nodes[0]) as outsider:
            db = user.connect([outsider.url, *(node.url for node in nodes[1:])], token=nodes[0].token)

            def bypasses_outsider() -> bool:
                outsider.writes.clear()
                db("write_many", ops=[put_op(user.key(), b"")]) if many else db("put", user.key(), b"")
                return not outsider.writes

            assert not bypasses_outsider()
            wait_until(bypasses_outsider)

    for user in users:
        case(user, many=False)
        case(user, many=True)


def test_only_a_write_without_a_precondition_moves_the_client(users: list[User]) -> None:
    def case(user: User) -> None:
        with Member("a") as first, Member("b") as holder:
            first.holder = "b"
            db = user.connect([first.url, holder.url])
            # Longer than any client waits before its first search.
            for value in [b"", LARGE] * 8:
                db("put", user.key(), value, if_absent=True)
                time.sleep(0.1)
            assert (first.searches, holder.searches, holder.writes) == (0, 0, 0)
            wait_until(lambda: db("put", user.key(), b"") and holder.writes)

    with meanwhile(users, case):
        pass


def test_client_does_not_move_to_a_holder_that_has_just_failed(users: list[User]) -> None:
    def case(user: User) -> None:
        with Member("a") as holder, Member("b") as second:
            holder.write_status, second.holder = 502, "a"
            db = user.connect([holder.url, second.url])
            db("put", user.key(), b"")
            holder.write_status = 200
            # The first search is over when the next has begun. Each asks the client's own server, at most twice.
            wait_until(lambda: db("put", user.key(), b"") and (second.searches > 2 or holder.writes > 1))
            assert holder.writes == 1

    with meanwhile(users, case):
        pass


def test_go_package_passes_its_own_tests(packages: Packages) -> None:
    assert packages.go("test", "-count=1", "-vet=off", cwd=ROOT / "clients/go").splitlines()[-1].startswith("ok")
