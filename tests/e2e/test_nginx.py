"""The API, the CLI and the console behind nginx with a bare `proxy_pass`."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import Page, expect

from cluster import ADMIN_TOKEN, Api, Cluster, Node, free_port, program, wait_until
from console import button, draft, sign_in, visit

# Like the workers of an installed nginx, it has an account of its own.
NGINX_USER = 65_534
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    server {{
        listen {listen};
        location / {{ proxy_pass {upstream}; }}
        location /gzip/ {{ proxy_pass {upstream}/; gzip on; gzip_types *; }}
    }}
}}
"""


@contextmanager
def nginx(node: Node) -> Iterator[Api]:
    listen = f"127.0.0.1:{free_port()}"
    with TemporaryDirectory(prefix="kvdb-nginx-") as directory:
        os.chown(directory, NGINX_USER, NGINX_USER)
        Path(directory, "nginx.conf").write_text(CONFIGURATION.format(listen=listen, upstream=node.url))
        command = [program("nginx"), "-p", directory, "-c", "nginx.conf", "-e", "stderr"]
        with subprocess.Popen(command, user=NGINX_USER, group=NGINX_USER, extra_groups=[]) as process:
            try:
                wait_until(Path(directory, "nginx.pid").exists)
                yield Api(f"http://{listen}", node.token)
            finally:
                process.kill()


@pytest.fixture
def node(cluster: Cluster) -> Node:
    return cluster.peer("upstream", ADMIN_TOKEN)


@pytest.fixture
def proxy(node: Node) -> Iterator[Api]:
    with nginx(node) as proxy:
        yield proxy


def test_node_without_tokens_serves_only_probes_through_the_proxy(cluster: Cluster) -> None:
    with nginx(cluster.peer("open")) as proxy:
        assert (proxy.get("/k").status_code, proxy.request("GET", "/healthz").status_code) == (401, 200)


def test_watch_delivers_each_event_unbuffered(proxy: Api) -> None:
    with proxy.request("GET", "watch", params={"keys_only": True}, stream=True) as watch:
        events = (json.loads(line[5:]) for line in watch.iter_lines(chunk_size=1) if line.startswith(b"data:"))
        for key in ["/a", "/b"]:
            proxy.put(key, b"v")
            event = next(events)
            assert (event["key"], event.get("value")) == (key, None)


def test_import_fits_the_default_body_limit(proxy: Api, tmp_path: Path) -> None:
    values = {f"/k/{n:03}": f"{n:04}" * 1024 for n in range(600)}
    source = tmp_path / "data.ndjson"
    source.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items()))
    proxy.cli("import", source)
    *records, _end = map(json.loads, proxy.cli("export").splitlines())
    assert {record["key"]: record["value"] for record in records} == values


def test_conditions_are_evaluated_or_rejected(proxy: Api) -> None:
    old = proxy.request("PUT", "keys/k", {"if-none-match": "*"}, data=b"1").headers["etag"]
    new = proxy.request("PUT", "keys/k", {"if-match": old}, data=b"2").headers["etag"]
    for method, path, headers, status in [
        ("PUT", "keys/k", {"if-none-match": "*"}, 412),
        ("PUT", "keys/k", {"if-match": old}, 412),
        ("DELETE", "keys/k", {"if-match": old}, 412),
        ("GET", "keys/k", {"if-match": old}, 412),
        ("GET", "keys/k", {"if-none-match": new}, 304),
        ("DELETE", "/v1/databases/default", {"if-match": old}, 501),
    ]:
        assert proxy.request(method, path, headers).status_code == status, (method, path, headers)
    assert proxy.request("POST", "batch", {"if-match": old}, json={"ops": [{"delete": "/k"}]}).status_code == 501
    assert proxy.get("/k").content == b"2"


def test_etag_weakened_by_compression_points_to_the_dot(proxy: Api) -> None:
    proxy.put("/k", bytes(1000))
    headers = Api(f"{proxy.url}/gzip", proxy.token).get("/k").headers
    refused = proxy.request("PUT", "keys/k", {"if-match": headers["etag"]})
    assert refused.status_code == 412
    assert "kvdb-dot" in refused.json()["detail"]
    assert proxy.request("PUT", "keys/k", {"if-match": f'"{headers["kvdb-dot"]}"'}).ok


def test_console_works_under_a_path_with_compression(page: Page, proxy: Api, node: Node) -> None:
    urls: list[str] = []
    page.on("request", lambda request: urls.append(request.url))
    proxy.put("/k", b"old" * 100)
    visit(page, Api(f"{proxy.url}/gzip"), view="keys", key="/k")
    sign_in(page, ADMIN_TOKEN)
    button(page, "Edit").click()
    draft(page).fill("new")
    button(page, "Save").click()
    expect(page.locator("pre")).to_have_text("new")
    assert all(url.startswith(f"{proxy.url}/gzip/") for url in urls)
    node.kill()
    expect(page.get_by_text("No contact with")).to_be_visible()
