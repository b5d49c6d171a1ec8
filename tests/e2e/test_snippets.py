"""Lints and runs the Python and Go programs in the manual."""

import re
import sys
from pathlib import Path

import pytest

from cluster import ADMIN_TOKEN, ROOT, Cluster, program, run
from conformance.packages import Packages


def snippet(language: str) -> str:
    manual = (ROOT / "docs/other-languages.md").read_text()
    (code,) = re.findall(rf"^```{language}\n(.*?)^```", manual, re.DOTALL | re.MULTILINE)
    return str(code)


@pytest.mark.parametrize("language", ["python", "go"])
def test_snippet_prints_the_documented_output(
    cluster: Cluster, packages: Packages, tmp_path: Path, language: str
) -> None:
    if language == "go":
        command = [packages.build_go("snippet", snippet("go"))]
        assert run(program("gofmt"), "-d", command[0].with_name("main.go")) == ""
        packages.go("vet", cwd=command[0].parent)
    else:
        source = tmp_path / "main.py"
        source.write_text(snippet("python"))
        run(sys.executable, "-m", "ruff", "check", source, cwd=tmp_path)
        # The types come from the installed package.
        run(sys.executable, "-m", "mypy", "--strict", f"--python-executable={packages.python}", source, cwd=tmp_path)
        command = [packages.python, source]
    for node in [cluster.standalone(), *cluster.fleet(1, ADMIN_TOKEN)]:
        assert run(*command, cwd=tmp_path, KVDB_SERVER=node.url, KVDB_TOKEN=node.token or "") == snippet("text")
        assert node.get("/locks/rack-7").status_code == 404
