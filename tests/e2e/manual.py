"""Reads and checks the code blocks of the manual."""

import os
import re
import sys
from pathlib import Path

from cluster import ROOT, run

# released/test_manual.py sets the variable to a directory with the last release's manual.
DOCS = Path(os.environ.get("KVDB_TEST_MANUAL", ROOT)) / "docs"


def parse(text: str) -> list[tuple[str, str]]:
    """The language and the code of each block."""
    return re.findall(r"^```(\w+)[\w,]*\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def blocks(page: str, until: str | None = None) -> list[tuple[str, str]]:
    """The blocks of a page in docs/, or of its part before the heading `until`."""
    text = (DOCS / page).read_text()
    return parse(text if until is None else text[: text.index(until)])


def code(page: str, language: str) -> list[str]:
    return [text for found, text in blocks(page) if found == language]


def lint(source: Path, python: Path) -> None:
    """The types come from the packages that this interpreter has installed."""
    run(sys.executable, "-m", "ruff", "check", source, cwd=source.parent)
    run(sys.executable, "-m", "mypy", "--strict", f"--python-executable={python}", source, cwd=source.parent)
