"""Runs a client library in a driver process.

To add a language, write a driver and list it in `commands`. A driver reads one JSON request per line from stdin, and writes
`{"ok": RESULT}` or `{"error": {kind, code, outcome, retry, final, request, message, condition, reason, results}}` before it
reads the next. `reason` says why a sharing call was refused. `results` has a {dot} or an error for each op of a `write_many`.
`condition` is null or `[key, reason, current]`. `kind` is the class that the library's users would test for:
`condition_failed`, `maybe_written` or `other`.

A request has an `op`, and `on` names the object to call. A result with a `handle` is a new object. Every `value` is in base64.

| Object | op and fields | Result |
| --- | --- | --- |
| | connect: servers database token retry_ms probe_timeout_ms max_delay_ms ca cert cert_key | {handle}; the TLS settings offer h2 if they can |
| | reset | Closes all clients |
| client | database: database | {handle} of a client of that database |
| | get, siblings: key READ | ENTRY or null; [ENTRY] |
| | list: key after reverse READ | [ENTRY] |
| | scan: as list, and start limit keys_only delimiter regex paged | [[key or prefix, size, value as text]] |
| | head: key READ; get_many: keys READ | [dot, size, expires_ms] or null; [{value, dot} or null] |
| | write_many: ops; delete_prefix: key | [{dot}]; the number of keys |
| | backlog: timeout_ms, with which it waits | {unsent_writes, offline_seconds, excluded_writes, dropped_values} |
| | churn: key limit | That often, ends a watch at once, and cancels calls ever later |
| | put: key value ttl_ms if_absent if_match seen WRITE | {dot, confirmed} |
| | delete: key if_match seen WRITE; touch: key ttl_ms if_match WRITE | Whether the key had a value |
| | add: key amount WRITE; counter: key READ | {dot, confirmed}; the value |
| | batch: ops WRITE; an op is a put, a delete, or {op: fence, on} | {dot, confirmed} |
| | update: key value ttl_ms | Appends the value: {value} |
| | resolve: key | Concatenates the sorted siblings: {value}, or null |
| | put_all: keys | Puts each key as its own value, concurrently |
| | cancelled_get: key wait_ms | Whether a get finished before it was cancelled |
| | watch: key start exact siblings; local_map: key; register: key value ttl_ms | {handle} |
| | try_lock: key value ttl_ms; lock: key value ttl_ms wait_ms | {handle, dot}, or null if it is taken |
| | cancelled_lock: key ttl_ms wait_ms | Cancels the call after that time |
| | together: unawaited ops | Starts all these requests at once; the results of `ops` |
| | conflicts: key after limit READ | [[key, number of siblings]] |
| | count_siblings: key | The counts from each read that has one, such as get, head, a listing of `/` and a watch |
| | author_names: key | The name of each sibling's author |
| | share: read_only ttl_ms uses peer owned new_group; pause; unsubscribe: force | The ticket; null |
| | tickets; revoke_ticket: ticket | [{id, right, expires_ms, uses_left}]; the subscription |
| | subscribe: ticket merge leave_group set_aside timeout_ms; subscribers; make_read_only, remove_subscriber: peer | The subscription |
| | trash: key exact; empty_trash | [{key, value, loss, change, remover_name}]; the number of values |
| | undo, undo_prefix: key since_ms within_ms change overwrite force dry_run | {restored, unchanged, skipped, …} |
| | put_file: key path stream durability | {id, length, sha256, resumed, dot}; with `stream`, the library gets the open file |
| | get_file: key path stream version | {id, length, sha256, modified_ms} |
| | files: key | [{key, versions, unfinished}] |
| | delete_file: key; delete_uploads: key force | {versions, unfinished, kept} |
| watch | next | {kind, key, value, dot, expires_ms, cursor}, or null at the end |
| | next_count | [key, number of siblings] of the next event |
| map | snapshot | [{key, value}] |
| lease | held; wait_lost: until_ms; release | Whether it is held; whether the owner was told by that Unix time |
| | fencing_number: key; cancelled_release: wait_ms | The number; cancels the call after that time |
| registration | held | Whether it is registered |
| all but a lease | close | |

READ is `stale confirmed at deadline_ms`, WRITE is `request durability deadline_ms`, and ENTRY is
`{key, value, dot, expires_ms, author}`. A field that has no value is null.
"""

import base64
import json
import select
import shutil
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from cluster import BINARY, ENVIRONMENT, ROOT, TIMEOUT, program
from conformance.packages import NODE_TOOLS, Packages

LANGUAGES = ["python", "asyncio", "go", "rust", "tokio", "javascript"]
RUST_DRIVER = BINARY.parent / "examples/conformance"


@cache
def commands(packages: Packages) -> dict[str, Sequence[str | Path]]:
    """The drivers of the clients that have every call."""
    assert RUST_DRIVER.exists(), f"{RUST_DRIVER} is missing; run `cargo build --example conformance`"
    sources = Path(__file__).parent
    script = shutil.copy(sources / "python_driver.py", packages.directory)
    with ThreadPoolExecutor() as threads:
        go = threads.submit(packages.build_go, "driver", (sources / "go/main.go").read_text())
        python: list[str | Path] = [packages.python, "-I", script]
    return {
        "python": [*python, "Client"],
        "asyncio": [*python, "AsyncClient"],
        "go": [go.result()],
        "rust": [RUST_DRIVER, "blocking"],
        "tokio": [RUST_DRIVER, "async"],
    }


def javascript_command(packages: Packages) -> Sequence[str | Path]:
    """The driver of the client that has no leases."""
    directory = packages.javascript / "driver"
    if not directory.exists():
        (directory / "node_modules").mkdir(parents=True)
        # Only the driver needs this, for its TLS settings.
        (directory / "node_modules/undici").symlink_to(NODE_TOOLS / "undici")
    return [program("node"), shutil.copy(ROOT / "clients/js/test/driver.js", directory)]


class CallError(Exception):
    """An error that the library returned."""

    def __init__(self, error: dict[str, Any]) -> None:
        super().__init__(error)
        self.kind: str = error["kind"]
        self.code: str | None = error["code"]
        self.outcome: str = error["outcome"]
        self.retry: bool = error["retry"]
        self.final: bool = error["final"]
        self.request: str | None = error["request"]
        self.message: str = error["message"]
        self.condition: list[str | None] | None = error["condition"]
        self.reason: str | None = error["reason"]
        self.results: list[dict[str, Any]] = error["results"]


class Driver:
    """A driver process. It is replaced if a call hangs, so that later cases still run."""

    def __init__(self, language: str, command: Sequence[str | Path]) -> None:
        self.language = language
        self.command = command
        self.process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(self.command, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def call(self, op: str, **fields: Any) -> Any:
        assert self.process.stdin
        assert self.process.stdout
        request = json.dumps({"op": op, **fields}, default=lambda value: base64.b64encode(value).decode())
        self.process.stdin.write(request.encode() + b"\n")
        self.process.stdin.flush()
        line = self.process.stdout.readline() if select.select([self.process.stdout], [], [], TIMEOUT)[0] else b""
        if not line:
            self.kill()
            self.process = self._start()
            raise AssertionError(f"the {self.language} driver exited or hung in {request[:200]}")
        response = json.loads(line, object_hook=self._decode)
        if "error" in response:
            raise CallError(response["error"])
        return response["ok"]

    def _decode(self, fields: dict[str, Any]) -> Any:
        if "handle" in fields:
            return Remote(self, fields["handle"], fields.get("dot"))
        if fields.get("value") is not None:
            fields["value"] = base64.b64decode(fields["value"])
        return fields

    def sockets(self) -> set[str]:
        found = set()
        for descriptor in Path(f"/proc/{self.process.pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                found.add(str(descriptor.readlink()))
        return {name for name in found if name.startswith("socket:")}

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class Remote:
    """An object in a driver: a client, watch, map, lease or registration."""

    def __init__(self, driver: Driver, handle: int, dot: str | None) -> None:
        self.driver = driver
        self.handle = handle
        self.dot = dot

    def __call__(self, op: str, key: str | None = None, value: bytes | None = None, **fields: Any) -> Any:
        given = {name: field for name, field in {"key": key, "value": value, **fields}.items() if field is not None}
        return self.driver.call(op, on=self.handle, **given)

    def fails(self, op: str, key: str | None = None, value: bytes | None = None, **fields: Any) -> CallError:
        try:
            result = self(op, key, value, **fields)
        except CallError as error:
            return error
        raise AssertionError(f"{op} in {self.driver.language} returned {result} instead of an error")
