"""Reads and checks the code blocks of the manual."""

import re
import sys
from pathlib import Path

from cluster import ROOT, run


def blocks(page: str) -> list[tuple[str, str]]:
    """The language and the code of each block of a page in docs/."""
    return re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / "docs" / page).read_text(), re.DOTALL | re.MULTILINE)


def code(page: str, language: str) -> list[str]:
    return [text for found, text in blocks(page) if found == language]


def lint(source: Path, python: Path) -> None:
    """The types come from the packages that this interpreter has installed."""
    run(sys.executable, "-m", "ruff", "check", source, cwd=source.parent)
    run(sys.executable, "-m", "mypy", "--strict", f"--python-executable={python}", source, cwd=source.parent)
