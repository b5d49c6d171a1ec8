"""Listing and dismissing salvage files with the Python and Go clients."""

from pathlib import Path

import pytest

from cluster import Cluster, run
from conformance.packages import Packages

PYTHON = """
import os
import kvdb

with kvdb.Client(os.environ["KVDB_SERVER"]) as db:
    (file,) = db.salvage_files()
    print(file.name, file.database, file.bytes, len(db.dismiss_salvage(file.path)))
"""

GO = """
package main

import (
    "context"
    "fmt"
    "os"

    kvdb "kvdb.invalid/kvdb.git/clients/go"
)

func must[T any](value T, err error) T {
    if err != nil {
        panic(err)
    }
    return value
}

func main() {
    db := must(kvdb.New(kvdb.Config{Servers: []string{os.Getenv("KVDB_SERVER")}}))
    file := must(db.SalvageFiles(context.Background()))[0]
    fmt.Println(file.Name, file.Database, file.Bytes, len(must(db.DismissSalvage(context.Background(), file.Path))))
}
"""


@pytest.mark.parametrize("language", ["python", "go"])
def test_client_lists_and_dismisses_a_file(cluster: Cluster, packages: Packages, language: str) -> None:
    node = cluster.standalone()
    file = node.directory / "salvage" / "notes-1.ndjson"
    file.parent.mkdir()
    file.write_text("{}")
    command: list[str | Path] = [packages.python, "-c", PYTHON]
    if language == "go":
        command = [packages.build_go("salvage", GO)]
    assert run(*command, KVDB_SERVER=node.url) == "notes-1.ndjson notes 2 0\n"
    assert (node.cli("salvage"), file.read_text()) == ("", "{}")
