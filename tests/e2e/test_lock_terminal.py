"""`kvdb lock` in an interactive shell."""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import BINARY, ENVIRONMENT, TIMEOUT, Node, wait_until

CTRL_C, CTRL_Q, CTRL_S, CTRL_Z = "\x03", "\x11", "\x13", "\x1a"
# Reports signals, and echoes lines until one is empty. A Python handler would miss a signal just before a read.
JOB = """
import os, signal, threading
signals = [signal.SIGINT, signal.SIGTERM]
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
def report():
    while True:
        os.write(1, b"[signal %d]" % signal.sigwait(signals))
threading.Thread(target=report, daemon=True).start()
os.write(1, b"[ready]")
while line := input():
    os.write(1, b"[%s]" % line.encode())
"""


class Terminal:
    """A pseudo-terminal that a program controls."""

    def __init__(self, node: Node, *command: str | Path) -> None:
        self.master, slave = os.openpty()
        variables = {"KVDB_SERVER": node.url, "kvdb": str(BINARY), "python": sys.executable, "job": JOB}
        variables |= {"PS1": "[prompt]", "TERM": "dumb", "HISTFILE": "", "LC_ALL": "C"}
        # A runner under `nohup` would pass on its ignored signals.
        command = ("env", "--default-signal", "setsid", "--ctty", *command)
        self.process = subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave, env=ENVIRONMENT | variables)
        os.close(slave)
        self.unread = ""

    def expect(self, text: str, typing: str = "") -> str:
        """Types, waits for a text, and returns the output before it."""
        os.write(self.master, typing.encode())
        while text not in self.unread:
            assert select.select([self.master], [], [], TIMEOUT)[0], f"no {text!r} in {self.unread!r}"
            self.unread += os.read(self.master, 4096).decode()
        before, _, self.unread = self.unread.partition(text)
        return before

    def hang_up(self) -> int:
        os.close(self.master)
        return self.process.wait(TIMEOUT)


@pytest.fixture
def shell(node: Node) -> Iterator[Terminal]:
    terminal = Terminal(node, "bash", "--norc", "--noediting", "-i")
    terminal.expect("[prompt]")
    yield terminal
    terminal.hang_up()


def test_prompts_work_with_redirected_input_and_in_a_pipeline(shell: Terminal) -> None:
    shell.expect("[ready]", """$kvdb lock /l -- sh -c '$python -c "$job" </dev/tty' </dev/null | cat\n""")
    shell.expect("[secret]", "secret\n")
    shell.expect("[prompt]", "\n")


def test_ctrl_c_arrives_once_and_a_sent_sigint_is_forwarded(shell: Terminal) -> None:
    shell.expect("[ready]", '$kvdb lock /l -- $python -c "$job"\n')
    kvdb = os.tcgetpgrp(shell.master)
    shell.expect("[signal 2]", CTRL_C)
    # Signals are forwarded in order, so a second SIGINT would come first.
    os.kill(kvdb, signal.SIGTERM)
    assert "[signal 2]" not in shell.expect("[signal 15]")
    os.kill(kvdb, signal.SIGINT)
    shell.expect("[signal 2]")
    shell.expect("[prompt]", "\n")


def test_ctrl_c_stops_the_calling_script_and_releases_the_lock(shell: Terminal, node: Node) -> None:
    shell.expect("^I", "bash -c '$kvdb lock /l -- cat -t; echo continued'\n\t\n")
    assert "continued" not in shell.expect("[prompt]", CTRL_C)
    assert node.get("/l").status_code == 404


def test_suspended_job_keeps_its_lock(shell: Terminal, node: Node) -> None:
    shell.expect("[ready]", '$kvdb lock /l --ttl 6s -- $python -c "$job"\n')
    shell.expect("Stopped", CTRL_Z)
    expiry = node.get("/l").headers["kvdb-expires-ms"]
    wait_until(lambda: node.get("/l").headers["kvdb-expires-ms"] > expiry)
    shell.expect("[resumed]", "fg\nresumed\n")
    shell.expect("status 0", "\necho status $?\n")


def test_ctrl_c_terminates_the_processes_that_outlast_the_command(shell: Terminal, node: Node) -> None:
    shell.expect("Ctrl-C terminates them", "$kvdb lock /l -- sh -c 'sleep 600 & setsid -f sleep 600'\n")
    assert node.get("/l").ok
    shell.expect("[prompt]", CTRL_C)
    assert node.get("/l").status_code == 404


def test_deleted_lock_kills_a_worker_in_a_terminal(shell: Terminal, node: Node) -> None:
    shell.expect(
        "[", """$kvdb lock /l --ttl 6s -- sh -c 'sh -c "printf \\"\\133%s.\\" \\$\\$; exec sleep 600"; true'\n"""
    )
    worker = Path("/proc", shell.expect("."))
    assert worker.exists()
    node.cli("rm", "/l")
    shell.expect("the command was stopped")
    assert not worker.exists()


def test_deleted_lock_kills_a_worker_while_the_terminal_is_stopped(shell: Terminal, node: Node) -> None:
    shell.expect("[", """$kvdb lock /l -- sh -c 'sleep 600 & printf "\\133%s." $!'\n""")
    worker = Path("/proc", shell.expect("."))
    os.write(shell.master, CTRL_S.encode())
    # The note about background processes comes after a second.
    time.sleep(1.5)
    node.cli("rm", "/l")
    wait_until(lambda: not worker.exists())
    shell.expect("the command was stopped", CTRL_Q)


def test_ctrl_c_reaches_a_command_in_its_own_group(shell: Terminal) -> None:
    shell.expect("started", "$kvdb lock /l -- timeout 600 sh -c 'echo star''ted; exec sleep 600'\n")
    shell.expect("[prompt]", CTRL_C)


def test_hangup_ends_the_job_of_a_session_leader(node: Node) -> None:
    terminal = Terminal(node, BINARY, "lock", "/l", "--ttl", "1h", "--", "sh", "-c", "(echo started; sleep 600); true")
    terminal.expect("started")
    assert (terminal.hang_up(), node.get("/l").status_code) == (129, 404)
