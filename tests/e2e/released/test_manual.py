"""The programs and commands in the last release's manual still work, except for the breaks that the changelog lists.

This runs the tests of today's manual on the release's pages, after the edits in tests/compat/breaks.toml.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

import manual
from cluster import BINARY, ROOT, program, run

COMPAT = ROOT / "tests/compat"
# Tests in daemon/tests/http.
REFERENCE = ("docs::accepted::", "docs::reference::")
TUTORIAL = "docs::tutorial::"
# The test program of tests/compat.
RUST = "released_programs"
# Tests in tests/e2e.
PROGRAMS = (
    *sorted(path.name for path in (ROOT / "tests/e2e").glob("test_snippets*.py")),
    "test_javascript_node.py::test_example_of_the_manual_prints_its_output",
    "test_javascript_pages.py::test_page_of_the_manual_shows_the_items_of_another_tab",
    "test_javascript_pages.py::test_notebook_keeps_concurrent_edits_undoes_and_shares_attachments",
    "test_python_cluster.py::test_example_in_the_manual_passes",
    "test_python_readings.py",
)
CHECKS = (*REFERENCE, TUTORIAL, RUST, *PROGRAMS)
# The manual names these too, but they belong to other libraries.
FOREIGN_PATHS = ("rand::", "tokio::", "SystemTime::")


@dataclass(frozen=True)
class Break:
    changelog: str
    page: str
    old: str
    new: str
    check: str

    def __str__(self) -> str:
        return f"{Path(self.page).name}: {self.old[:40]}"


BREAKS = [Break(**fields) for fields in tomllib.loads((COMPAT / "breaks.toml").read_text()).get("break", [])]


def write_manual(directory: Path, breaks: Iterable[Break]) -> Path:
    run(ROOT / "scripts/compat.sh", "manual", directory)
    shutil.copy(COMPAT / "names.rs", directory)
    for edit in breaks:
        text = (directory / edit.page).read_text()
        assert text.count(edit.old) == 1, f"{edit.page} must contain {edit.old!r} once"
        (directory / edit.page).write_text(text.replace(edit.old, edit.new))
    write_rust_modules(directory)
    return directory


def pages(directory: Path) -> list[Path]:
    return sorted(directory.rglob("*.md"))


def write_rust_modules(directory: Path) -> None:
    """Lists the modules of tests/compat/programs.rs: the pages' Rust blocks, the examples, and the other names."""
    sources = [directory / "names.rs", *directory.glob("**/examples/*.rs")]
    sources += [*directory.glob("**/examples/*/main.rs"), *directory.glob("**/examples/*/test.rs")]
    for page in pages(directory):
        blocks = [code for language, code in manual.parse(page.read_text()) if language == "rust"]
        for number, code in enumerate(blocks, 1):
            sources.append(page.with_name(f"{page.stem}-{number}.rs"))
            sources[-1].write_text(code)
    modules = {re.sub(r"\W", "_", str(source.relative_to(directory))): source for source in sorted(sources)}
    (directory / "programs.rs").write_text(
        "".join(f'#[path = "{path}"]\nmod {name};\n' for name, path in modules.items())
    )


def failure(directory: Path, *checks: str) -> str | None:
    """Runs checks of one kind on the manual in this directory. Returns their output if one fails."""
    command: list[str | Path]
    if ".py" in checks[0]:
        command = [sys.executable, "-m", "pytest", "-n", "3", "--dist", "loadfile", "-p", "no:cacheprovider"]
        command += [f"tests/e2e/{check}" for check in checks]
    elif checks[0] == RUST:
        command = [program("cargo"), "test", "--locked", "--test", RUST]
    else:
        command = [program("cargo"), "test", "--locked", "--test", "http", "--", *checks]
    variables = os.environ | {"KVDB_TEST_MANUAL": str(directory), "KVDB_TEST_BINARY": str(BINARY)}
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    is_compile_error = checks[0] == RUST and f'(test "{RUST}")' in output
    assert is_compile_error or re.search(r"\b[1-9]\d* (passed|failed)", output), f"no test ran:\n{output}"
    return output if done.returncode else None


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_manual(tmp_path_factory.mktemp("manual"), BREAKS)


def assert_passes(directory: Path, *checks: str) -> None:
    if output := failure(directory, *checks):
        advice = "the released manual no longer works; fix that, or add the break to tests/compat/breaks.toml"
        pytest.fail(f"{output}\n{advice}", pytrace=False)


def test_commands_flags_and_settings_are_accepted(released: Path) -> None:
    assert_passes(released, *REFERENCE)


def test_tutorial_runs(released: Path) -> None:
    assert_passes(released, TUTORIAL)


def test_shell_python_go_and_javascript_programs_run(released: Path) -> None:
    assert_passes(released, *PROGRAMS)


def test_rust_programs_and_names_compile(released: Path) -> None:
    assert_passes(released, RUST)


def test_names_include_every_rust_path_in_the_prose(released: Path) -> None:
    text = "".join(page.read_text() for page in pages(released))
    paths = {path for path in re.findall(r"`(\w+(?:::\w+)+)", text) if not path.startswith(FOREIGN_PATHS)}
    names = (released / "names.rs").read_text()
    assert paths
    assert {path for path in paths if path not in names} == set(), "use these in tests/compat/names.rs"


def test_changelog_lists_every_break() -> None:
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    sections = (ROOT / "CHANGELOG.md").read_text().split("\n## ")
    section = " ".join(word for text in sections if text.split()[0] == version for word in text.split())
    assert [edit.changelog for edit in BREAKS if not edit.changelog or edit.changelog not in section] == []


@pytest.mark.parametrize("edit", BREAKS, ids=str)
def test_break_is_still_needed(tmp_path: Path, edit: Break) -> None:
    assert edit.check.startswith(CHECKS), "no other test runs this check with the edit"
    unedited = write_manual(tmp_path, (other for other in BREAKS if other is not edit))
    assert failure(unedited, edit.check), "the manual works without this edit; remove it from tests/compat/breaks.toml"
