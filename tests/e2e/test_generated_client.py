"""A client that openapi-python-client generates from /openapi.json."""

import importlib
import io
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest

from cluster import ADMIN_TOKEN, Cluster, run


def test_generated_client_puts_gets_lists_and_deletes(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.standalone(ADMIN_TOKEN)
    (tmp_path / "openapi.json").write_text(json.dumps(node.json("GET", "/openapi.json")))
    tools = Path(sys.executable).parent
    generate = ["generate", "--path=openapi.json", "--meta=none", "--output-path=generated"]
    run(tools / "openapi-python-client", *generate, cwd=tmp_path, PATH=f"{tools}:{os.environ['PATH']}")
    monkeypatch.syspath_prepend(tmp_path)
    client = importlib.import_module("generated").AuthenticatedClient(node.url, ADMIN_TOKEN)
    file = importlib.import_module("generated.types").File

    def call(operation: str, *path: str, **options: Any) -> Any:
        return importlib.import_module(f"generated.api.default.{operation}").sync(*path, client=client, **options)

    for key in ["rack/7", "rack/8 é?"]:
        assert call("put", "default", key, body=file(io.BytesIO(b"\xff\x00"))).dot
        assert call("get", "default", key).payload.read() == b"\xff\x00"
    assert call("get", "default", "none").status == 404
    first = call("list_page", "default", prefix="/rack", limit=1)
    second = call("list_page", "default", prefix="/rack", after=first.next_)
    assert ([record.key for record in first.keys + second.keys], second.next_) == (["/rack/7", "/rack/8 é?"], None)
    models = importlib.import_module("generated.models")
    found, absent, invalid = call("get_many", "default", body=models.GetMany(["/rack/7", "/none", "/.."])).results
    assert (found.found.value, type(absent), invalid.error.status) == ("/wA=", models.GetResultAbsent, 400)
    writes = models.WriteMany([models.SingleWrite(models.BatchOp(put="/k", value="v"))])
    assert call("write_many", "default", body=writes).results[0].written.dot
    assert call("delete", "default", "rack/7").dot
    assert call("status").conflicts["default"] == 0
    # The generator leaves out a model that it cannot build, but keeps the imports of it.
    for model in (tmp_path / "generated/models").glob("*.py"):
        for name in re.findall(r"from \.\.models\.(\w+) import", model.read_text()):
            assert model.with_stem(name).exists(), f"{model.name} needs {name}"
