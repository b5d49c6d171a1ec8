"""`kvdb resolve -r` while another writer changes the keys."""

import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from cluster import BINARY, ENVIRONMENT, TIMEOUT, Node


@pytest.mark.parametrize(
    ("late_write", "values"),
    [
        ({"put": "/n/c", "value": "late", "seen": []}, ["late", "won", "lost"]),
        ({"put": "/n/c", "value": "late"}, ["late"]),
    ],
)
def test_write_after_the_read_survives(
    node: Node, tmp_path: Path, late_write: dict[str, object], values: list[str]
) -> None:
    conflict, late = tmp_path / "conflict.json", tmp_path / "late.json"
    conflict.write_text('{"key": "/n/c", "siblings": [{"value": "won"}, {"value": "lost"}]}')
    late.write_text(json.dumps(late_write))
    node.cli("import", str(conflict))

    class Interposer(BaseHTTPRequestHandler):
        """Forwards requests to the node, and makes the late write just before the write of the command."""

        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if self.command == "POST":
                node.cli("batch", str(late))
            headers = {"Content-Type": self.headers.get("Content-Type", "")}
            response = node.request(self.command, self.path, data=body, headers=headers)
            self.send_response(response.status_code)
            self.send_header("Content-Type", response.headers["Content-Type"])
            self.end_headers()
            self.wfile.write(response.content)

        do_GET = do_POST = forward

    with HTTPServer(("127.0.0.1", 0), Interposer) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        server = f"--server=http://127.0.0.1:{proxy.server_port}"
        command = [str(BINARY), "resolve", "-r", "/n", "--keep=winner", server]
        done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        proxy.shutdown()
    assert (done.returncode, "skipped 1" in done.stderr) == (3, True), done.stderr
    assert [it["value"] for it in json.loads(node.cli("siblings", "/n/c", "--json"))["siblings"]] == values
