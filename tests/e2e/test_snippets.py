"""Lints and runs the Python and Go programs in the manual."""

import re
import runpy
import sys
from pathlib import Path

import pytest

from cluster import ADMIN_TOKEN, ROOT, Cluster, program, run


def snippet(language: str) -> str:
    manual = (ROOT / "docs/other-languages.md").read_text()
    (code,) = re.findall(rf"^```{language}\n(.*?)^```", manual, re.DOTALL | re.MULTILINE)
    return str(code)


@pytest.mark.parametrize("language", ["python", "go"])
def test_snippet_prints_the_documented_output(cluster: Cluster, tmp_path: Path, language: str) -> None:
    source = tmp_path / ("main.go" if language == "go" else "main.py")
    source.write_text(snippet(language))
    if language == "go":
        assert run(program("gofmt"), "-d", source) == ""
        run("go", "vet", source)
        command = ["go", "run"]
    else:
        run(sys.executable, "-m", "ruff", "check", source, cwd=tmp_path)
        run(sys.executable, "-m", "mypy", "--strict", source, cwd=tmp_path)
        command = [sys.executable]
    for node in [cluster.standalone(), *cluster.fleet(1, ADMIN_TOKEN)]:
        assert run(*command, source, cwd=tmp_path, KVDB_SERVER=node.url, KVDB_TOKEN=node.token or "") == snippet("text")


def test_python_watch_resumes_on_another_member(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, *others = cluster.fleet(3)
    (tmp_path / "main.py").write_text(snippet("python"))
    monkeypatch.setenv("KVDB_SERVER", ",".join(node.url for node in [first, *others]))
    recipe = runpy.run_path(str(tmp_path / "main.py"))
    events = recipe["watch"]("/services")
    assert [next(events)[0], next(events)[0]] == ["reset", "listed"]
    first.kill()
    recipe["call"]("PUT", "/keys/services/web", data=b"up", params={"ttl_ms": 5000})
    changes = ((kind, data["key"]) for kind, data in events if kind in ("put", "delete"))
    assert next(changes) == ("put", "/services/web")
    assert ("delete", "/services/web") in changes
