"""A fleet that cases share and inject faults into, proxies that lose responses or connections, and mock members."""

import json
import os
import select
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Literal
from urllib.parse import parse_qs, urlsplit

import requests

from cluster import ADMIN_TOKEN, BINARY, TIMEOUT, Api, Cluster, Node, wait_until

# The file limit sets a node's budgets, so a low one lets a few hundred connections overload it.
FILE_LIMIT = 1024
LAUNCHER = ["sh", "-c", f'ulimit -n {FILE_LIMIT} && exec "$0" "$@"', str(BINARY)]

Fault = Literal["kill", "freeze"]
# A function runs before the write is forwarded. Bytes are the response, in place of the node's.
Action = (
    Literal["forward", "lose_response", "withhold_response", "bad_gateway", "redirect", "hang", "not_ready"]
    | Callable[[], object]
    | bytes
)


@contextmanager
def frozen(*processes: subprocess.Popen[bytes]) -> Iterator[None]:
    try:
        for process in processes:
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


class Fleet:
    """Three members, and a token for the clients."""

    def __init__(self, cluster: Cluster) -> None:
        self.nodes = cluster.fleet(3, ADMIN_TOKEN, LAUNCHER)
        self.urls = [node.url for node in self.nodes]
        # Faults hit the first two members, so cases inspect the fleet through the last.
        self.admin = self.nodes[-1]
        self.token = self.create_token("clients")

    def create_token(self, name: str, **limits: object) -> str:
        return str(self.admin.json("POST", f"/v1/tokens/{name}", json={"scopes": ["read", "write"]} | limits)["secret"])

    def wait_until_ready(self) -> None:
        probe = {"key": "/ready", "durability": "require(3)", "deadline_ms": "2000"}
        wait_until(lambda: all(node.request("PUT", "keys", params=probe).ok for node in self.nodes))

    @contextmanager
    def fault(self, fault: Fault, *nodes: Node) -> Iterator[None]:
        """The fleet is whole again after the block."""
        try:
            if fault == "freeze":
                with frozen(*(node.process for node in nodes if node.process)):
                    yield
            else:
                for node in nodes:
                    node.kill()
                yield
        finally:
            for node in nodes:
                if not node.process:
                    node.start(LAUNCHER)
            self.wait_until_ready()

    @contextmanager
    def overloaded(self, node: Node) -> Iterator[None]:
        """Uses up the token's share of the node's requests, with puts whose bodies never arrive."""
        # A restart ends the requests of earlier cases, which would otherwise free slots at any time.
        with self.fault("kill", node):
            pass
        address = urlsplit(node.url)
        head = f"PUT /v1/databases/default/keys/slow HTTP/1.1\r\nhost: {address.netloc}\r\ncontent-length: 1\r\n"
        head += f"authorization: Bearer {self.token}\r\n\r\n"
        with ExitStack() as connections:

            def add_load() -> bool:
                refused = Api(node.url, self.token).get("/ready").status_code == 429
                # Also once more at the end, because the get itself may have taken the last slot from a put.
                for _ in range(40):
                    connection = socket.create_connection((address.hostname, address.port), TIMEOUT)
                    connections.enter_context(connection).sendall(head.encode())
                return refused

            wait_until(add_load)
            yield


class Proxy(ThreadingHTTPServer):
    """Forwards calls to a node. It responds to probes itself, so clients take it for alive."""

    request_queue_size = 512

    def __init__(self, node: Node, *script: Action, then: Action = "forward") -> None:
        super().__init__(("127.0.0.1", 0), ProxyHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.node = node
        self.script = list(script)
        """What to do with the next writes."""
        self.then = then
        self.writes: list[tuple[str, int]] = []
        """The request id of each forwarded write, and the node's status."""
        self.watches: set[object] = set()
        """The open watches that have delivered their listing."""
        self.health: Literal["respond", "forward", "bad_gateway"] = "respond"
        """What to do with `/healthz`. The proxy's own response lacks the node's time."""
        self.stuck: str | None = None
        """A request that contains this word gets no response, as if that key's partition had no quorum."""
        self.held: list[str] = []
        """The paths of those requests."""
        self.deadlines_ms: list[int] = []
        self.unknown_parameters: set[str] = set()
        """They are refused, as by an earlier release."""
        self.probe_delay = 0.0
        self.download_time = 0.0
        self.after_read: Callable[[], object] = lambda: None
        self.rewrite: Callable[[bytes], bytes] = lambda body: body
        self.closed = threading.Event()
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def server_close(self) -> None:
        self.closed.set()
        self.shutdown()
        super().server_close()


class ProxyHandler(BaseHTTPRequestHandler):
    server: Proxy

    def forward(self) -> None:
        proxy, body = self.server, self.rfile.read(int(self.headers.get("content-length", 0)))
        url = urlsplit(self.path)
        proxy.deadlines_ms += map(int, parse_qs(url.query).get("deadline_ms", []))
        if proxy.stuck and proxy.stuck.encode() in self.path.encode() + body:
            proxy.held.append(url.path)
            proxy.closed.wait()
            return None
        if url.path == "/healthz" and proxy.health != "forward":
            proxy.closed.wait(proxy.probe_delay)
            return self.respond(200 if proxy.health == "respond" else 502, {}, b"")
        if unknown := proxy.unknown_parameters & parse_qs(url.query).keys():
            return self.refuse(400, "bad_request", f'unknown parameter "{unknown.pop()}"')
        if url.path.endswith("/watch"):
            return self.relay_watch()
        is_write = self.command != "GET" and not url.path.endswith("/get-many")
        action = "forward" if not is_write else proxy.script.pop(0) if proxy.script else proxy.then
        if callable(action):
            action()
            action = "forward"
        if isinstance(action, bytes):
            return self.respond(200, {}, action)
        if action == "redirect":
            return self.respond(308, {"location": proxy.url}, b"")
        if action == "not_ready":
            return self.refuse(503, action, "paused; nothing was written")
        if action == "hang":
            proxy.closed.wait()
            return None
        headers = {name: value for name, value in self.headers.items() if name.lower() != "host"}
        response = requests.request(
            self.command, proxy.node.url + self.path, headers=headers, data=body, timeout=TIMEOUT
        )
        if is_write:
            many = json.loads(body)["writes"] if url.path.endswith("/write-many") else []
            ids = parse_qs(url.query).get("request") or [write["request"] for write in many]
            proxy.writes.extend((request, response.status_code) for request in ids)
        else:
            proxy.after_read()
        if action == "forward":
            own = {name: value for name, value in response.headers.items() if name.startswith("kvdb-")}
            self.respond(response.status_code, own, proxy.rewrite(response.content))
        elif action == "withhold_response":
            proxy.closed.wait()
        elif action == "bad_gateway":
            self.respond(502, {}, b"<html>Bad Gateway</html>")
        return None

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = forward

    def refuse(self, status: int, code: str, detail: str) -> None:
        problem = {"type": "", "title": "", "detail": detail, "outcome": "not_written", "retry": status >= 500}
        self.respond(status, {}, json.dumps(problem | {"code": code, "status": status}).encode())

    def relay_watch(self) -> None:
        """Copies the node's response until either side disconnects."""
        address = urlsplit(self.server.node.url)
        headers = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items() if name.lower() != "host")
        with socket.create_connection((address.hostname, address.port), TIMEOUT) as node, suppress(ConnectionError):
            node.sendall(f"{self.requestline}\r\nhost: {address.netloc}\r\n{headers}\r\n".encode())
            while select.select([node, self.connection], [], [])[0] == [node] and (data := node.recv(65536)):
                self.wfile.write(data)
                if b"listed" in data:
                    self.server.watches.add(self)
        self.server.watches.discard(self)

    def respond(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in (headers | {"content-length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        step = len(body) // 50 + 1 if self.server.download_time else len(body) + 1
        for start in range(0, len(body), step):
            self.server.closed.wait(self.server.download_time / 50)
            self.wfile.write(body[start : start + step])


class Relay(ThreadingTCPServer):
    """Forwards bytes to a node. After `limit` bytes in one direction of a connection, it runs `at_limit` once."""

    daemon_threads = True

    def __init__(self, node: Node, limit: int, at_limit: Callable[[], object] = lambda: None) -> None:
        super().__init__(("127.0.0.1", 0), RelayHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.node = node
        self.limit = limit
        self.at_limit = at_limit
        self.then: Literal["forward", "disconnect", "corrupt"] = "disconnect"
        self.lost_response: bytes | None = None
        """A response that contains this word ends its connection instead."""
        self.has_triggered = False
        self.forwarded = 0
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class RelayHandler(BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        relay = self.server
        address = urlsplit(relay.node.url)
        with socket.create_connection((address.hostname, address.port), TIMEOUT) as node, suppress(ConnectionError):
            counts = {node: 0, self.request: 0}
            while data := (sender := select.select(list(counts), [], [])[0][0]).recv(65536):
                if sender is node and relay.lost_response and relay.lost_response in data:
                    return
                counts[sender] += len(data)
                if counts[sender] > relay.limit and not relay.has_triggered:
                    relay.has_triggered = True
                    relay.at_limit()
                    if relay.then == "disconnect":
                        return
                    if relay.then == "corrupt":
                        data = data[:-1] + bytes([data[-1] ^ 1])
                relay.forwarded += len(data)
                (self.request if sender is node else node).sendall(data)


class Forwarder(ThreadingTCPServer):
    """Forwards bytes to a node, as a NAT does. As a web proxy, it first accepts a CONNECT, whatever its target."""

    daemon_threads = True

    def __init__(self, node: Node, is_proxy: bool = False) -> None:
        super().__init__(("127.0.0.1", 0), ForwarderHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.node = node
        self.is_proxy = is_proxy
        self.connections: set[socket.socket] = set()
        """Clearing this forgets the connections: they stay open, but carry nothing."""
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class ForwarderHandler(BaseRequestHandler):
    server: Forwarder

    def handle(self) -> None:
        client = self.request
        address = urlsplit(self.server.node.url)
        self.server.connections.add(client)
        with socket.create_connection((address.hostname, address.port), TIMEOUT) as node, suppress(ConnectionError):
            if self.server.is_proxy:
                assert client.recv(65536).startswith(b"CONNECT ")
                client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            while (sender := select.select([client, node], [], [])[0][0]) and client in self.server.connections:
                if not (data := sender.recv(65536)):
                    return
                (client if sender is node else node).sendall(data)
            while client.recv(65536):
                pass


class Member(ThreadingHTTPServer):
    """A mock fleet member. Its response to a write has its own id as the dot, and names `holder`."""

    def __init__(self, peer: str) -> None:
        super().__init__(("127.0.0.1", 0), MemberHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.peer = self.holder = peer
        self.searches = self.writes = 0
        self.write_status = self.ready_status = 200
        self.hangs = False
        self.last_write = ""
        self.process = f"{peer}1"
        self.named: str | None = None
        """The process that the last write named."""
        self.document: object = {}
        """The response to every read."""
        self.closed = threading.Event()
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def server_close(self) -> None:
        self.closed.set()
        self.shutdown()
        super().server_close()


class MemberHandler(BaseHTTPRequestHandler):
    server: Member

    def do_GET(self) -> None:
        is_search = urlsplit(self.path).path == "/readyz"
        self.server.searches += is_search
        if self.server.hangs and is_search:
            self.server.closed.wait()
        else:
            self.respond(self.server.ready_status, self.server.peer, self.server.document)

    def do_PUT(self) -> None:
        self.server.last_write = self.path
        self.server.writes += 1
        self.respond(self.server.write_status, self.server.holder, self.written())

    do_PATCH = do_PUT

    def do_POST(self) -> None:
        self.server.writes += 1
        self.respond(self.server.write_status, self.server.peer, {"results": [{"written": self.written()}]})

    def written(self) -> dict[str, object]:
        return {"op": "put", "dot": self.server.peer, "served_by": self.server.holder}

    def respond(self, status: int, served_by: str, body: object) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response_only(status)
        self.send_header("kvdb-served-by", served_by)
        if self.command != "GET":
            self.server.named = self.headers.get("kvdb-process")
            self.send_header("kvdb-process", self.server.process)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())
