"""Runs the `kvdb` binary as a child process, which outlives this one only for a peer's other users.

The node's standard input is a socket, or on Windows a pipe. It stops on a byte, and kills itself when this process's end
closes, as that does however this process ends. It ignores SIGTERM and SIGINT, and has its own process group or console, so
that the program can still use it while it shuts down.

Several processes can share a peer (daemon/src/cli/owners.rs). The first child runs the node and prints `ready`. Each later
child prints `attached`, and only keeps that node alive. If the first child is told to stop while others are attached, it
prints `detached`, and exits after the last of them.

On Linux, a socket that is bound but does not listen reserves the node's port. Otherwise another user could take the port
of a dead node, and receive the requests of its clients. Forked children keep the reservation.
"""

import atexit
import csv
import logging
import os
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from . import _system
from ._errors import Error

STOP_TIMEOUT = 20
STOP_POLL_INTERVAL = 0.005
# Makes a node accept further users, and give them this token.
OWNER_TOKEN = "KVDB_OWNER_TOKEN"
MAX_ERROR_LINES = 10
LEVELS = {
    "TRACE": logging.DEBUG,
    "DEBUG": logging.DEBUG,
    "INFO": logging.INFO,
    "WARN": logging.WARNING,
    "ERROR": logging.ERROR,
}

_logger = logging.getLogger("kvdb.node")
_running: set[Process] = set()
# Held during a fork, so that no child inherits a socket that `_running` does not list yet.
_spawning = threading.RLock()


def log(level: int, message: str) -> None:
    """A handler that raises must not stop the reader of the node's output, or leave a node without an owner."""
    with suppress(Exception):
        _logger.log(level, "%s", message, stacklevel=2)


def find_binary() -> str:
    """Prefers the wheel's binary, which matches this client and is not on PATH unless its environment is activated."""
    # Slow to import, and most programs start no node.
    from importlib import metadata

    site = Path(__file__).parents[1]
    for distribution in metadata.distributions(name="kvdb-client", path=[str(site)]):
        # `distribution.files` omits a file that is not at its recorded path.
        for row in csv.reader((distribution.read_text("RECORD") or "").splitlines()):
            file = Path(*row[:1])
            if file.name == _system.BINARY_NAME and file.parent.name in ("bin", "Scripts"):
                # `pip install --target` moves the binary without correcting its record.
                for path in (site / "bin" / file.name, site / file):
                    if path.is_file():
                        return str(path.resolve())
    if found := _system.find_on_path():
        return found
    raise Error(
        "cannot start a node: this installation of kvdb-client has no binary, and `kvdb` is not on PATH; "
        "install the wheel or another package that `make dist` builds"
    )


class Process:
    """A node, or a hold on the node of another process. It belongs to the process that started it."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self.url: str | None = None
        self.attached_token: str | None = None
        """The token of the node, if another process runs it."""
        self.on_death: Callable[[str], None] = lambda _: None
        self._pid = os.getpid()
        self._messages: deque[str] = deque(maxlen=MAX_ERROR_LINES)
        self._ready_or_exited = threading.Event()
        self._is_shared = OWNER_TOKEN in environment
        self._detached = threading.Event()
        self._stopping = False
        self._reader = threading.Thread(target=self._read_output, name="kvdb-node", daemon=True)
        with _spawning, ExitStack() as undo:
            self._reservation = undo.enter_context(socket.socket())
            port = _system.reserve_port(self._reservation)
            self._control = undo.enter_context(closing(_system.Control()))
            with self._control.theirs as theirs:
                self._node = subprocess.Popen(
                    [*command, f"--http-listen=127.0.0.1:{port}", "--owned-by-stdin"],
                    # A forked child could inherit a buffer's lock while it is held.
                    bufsize=0,
                    stdin=theirs.fileno(),
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    env=environment,
                    **_system.DETACHED,
                    **_system.PRIVATE_FILES,
                )
            self._reader.start()
            _running.add(self)
            undo.pop_all()

    def _read_output(self) -> None:
        assert self._node.stdout
        with self._node.stdout as output:
            for raw in output:
                line = raw.decode(errors="replace").rstrip()
                match line.split(maxsplit=2):
                    case ["ready", url, _] if self.url is None:
                        # From now on, no other socket can listen on the port. `stop` may have closed the reservation.
                        with suppress(OSError):
                            self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
                        self.url = url
                        self._ready_or_exited.set()
                    case ["attached", url, token]:
                        # The node listens on another port.
                        self._reservation.close()
                        self.attached_token = token
                        self.url = url
                        self._ready_or_exited.set()
                    case ["detached"]:
                        self._detached.set()
                    case [_, level, message] if level in LEVELS:
                        log(LEVELS[level], message)
                        if LEVELS[level] > logging.INFO:
                            self._messages.append(message)
                    case [_, *_]:
                        self._messages.append(line.removeprefix("kvdb: "))
        self._node.wait()
        self._ready_or_exited.set()
        if self.url and not self._stopping:
            subject = "the node" if self.attached_token is None else "the process that was attached to the node"
            ending = f"{subject} at {self.url} {self.ending}"
            self.on_death(ending)
            log(logging.ERROR, self.explain(ending))

    def wait_started(self, timeout: float) -> None:
        """Waits until the node has a URL or has exited."""
        _system.wait_interruptibly(self._ready_or_exited.wait, timeout)

    @property
    def status(self) -> int | None:
        """The node's exit status, once all its output has been read.

        It is 0 if unknown, as when the program ignores SIGCHLD or reaps all children itself.
        """
        return self._node.returncode

    @property
    def ending(self) -> str:
        if not (status := self.status):
            return "exited"
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"

    def explain(self, summary: str) -> str:
        """Appends the node's last warnings and errors."""
        messages = "\n".join(self._messages.copy())
        return f"{summary}: {messages}" if messages else summary

    def stop(self) -> None:
        """Returns once the directory is free, or only other processes use the node.

        A forked child only releases its own reservation of the port.
        """
        if self._pid != os.getpid():
            self._release()
            return
        with _spawning:
            is_first, self._stopping = not self._stopping, True
        # After an interruption, a shared node may have other users. If it has none, the end of its input kills it.
        must_end = not self._is_shared
        try:
            # A second byte would abort the shutdown.
            if is_first:
                with suppress(OSError):
                    self._control.send(b"\n")
            self._wait_exited_or_detached()
            must_end = not self._detached.is_set()
        finally:
            with suppress(OSError):
                self._control.hang_up()
            if must_end:
                # For a frozen node. After `setuid`, this process may not send signals.
                with suppress(PermissionError):
                    self._node.kill()
                self._node.wait()
            self._release()
        # Otherwise the reader keeps draining the node's output, and reaps the node.
        if must_end:
            self._reader.join(STOP_TIMEOUT)

    def _wait_exited_or_detached(self) -> None:
        give_up = time.monotonic() + STOP_TIMEOUT
        while self._node.poll() is None and time.monotonic() < give_up:
            if self._detached.wait(STOP_POLL_INTERVAL):
                return

    def _release(self) -> None:
        with _spawning:
            self._control.close()
            self._reservation.close()
            _running.discard(self)


def _disown_in_child() -> None:
    for process in _running:
        process._control.close()
    _spawning.release()


# Registered on import, so that exit handlers that the program registers later can still use their nodes.
@atexit.register
def _stop_all() -> None:
    for process in list(_running):
        # Other threads may send requests until the process ends, which then releases the port.
        process._reservation.detach()
        process.stop()


_system.on_fork(_spawning.acquire, _spawning.release, _disown_in_child)
