"""Runs the `kvdb` binary as a child process that cannot outlive this one.

A watchdog shell shares the node's process group, and kills that group when its input pipe closes, as it does however
this process ends. Linux's parent-death signal would instead fire when the starting thread ends. The separate group also
keeps Ctrl-C from the node, so that the program can still use it while it shuts down.

On Linux, a socket that is bound but does not listen reserves the node's port. Otherwise another user could take the port
of a dead node, and receive the requests of its clients. Forked children keep the reservation.
"""

import atexit
import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ._errors import Error

# It also sends the signals that its input names, which this process may not be allowed to send after `setuid`.
WATCHDOG = "trap '' HUP INT TERM; while read -r name; do kill -s $name 0; done; kill -s KILL 0"
STOP_TIMEOUT = 20
MAX_ERROR_LINES = 10
LEVELS = {"INFO": logging.INFO, "WARN": logging.WARNING, "ERROR": logging.ERROR}

_logger = logging.getLogger("kvdb.node")
_running: set["Process"] = set()
# Held during a fork, so that no child inherits a pipe that `_running` does not list yet.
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
        for file in distribution.files or []:
            if file.match("bin/kvdb"):
                # `pip install --target` moves the binary without correcting its record.
                for path in (site / "bin/kvdb", site / file):
                    if path.is_file():
                        return str(path.resolve())
    if found := shutil.which("kvdb"):
        return found
    raise Error(
        "cannot start a node: this installation of kvdb-client has no binary, and `kvdb` is not on PATH; "
        "install the wheel or another package that `make dist` builds"
    )


def _is_sigterm_disabled() -> bool:
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    return signal.SIGTERM in blocked or signal.getsignal(signal.SIGTERM) == signal.SIG_IGN


def _enable_sigterm() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


class Process:
    """A node and its watchdog. They belong to the process that started them."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self.url: str | None = None
        self.on_death: Callable[[], None] = lambda: None
        self._pid = os.getpid()
        self._messages: deque[str] = deque(maxlen=MAX_ERROR_LINES)
        self._ready_or_exited = threading.Event()
        self._stopping = False
        self._lost_watchdog = False
        self._guard = threading.Thread(target=self._end_with_watchdog, name="kvdb-watchdog", daemon=True)
        self._reader = threading.Thread(target=self._read_output, name="kvdb-node", daemon=True)
        # The pipes are unbuffered, because a forked child could inherit a buffer's lock while it is held.
        with _spawning, ExitStack() as undo:
            self._reservation = undo.enter_context(socket.socket())
            port = 0
            if sys.platform == "linux":
                # The node sets this option too, and so can share the port.
                self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                self._reservation.bind(("127.0.0.1", 0))
                port = self._reservation.getsockname()[1]
            self._watchdog = subprocess.Popen(
                ["/bin/sh", "-c", WATCHDOG, "kvdb-watchdog"],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={},
                process_group=0,
            )
            undo.enter_context(self._watchdog)
            self._node = subprocess.Popen(
                [*command, f"--http-listen=127.0.0.1:{port}"],
                bufsize=0,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=environment,
                process_group=self._watchdog.pid,
                umask=0o077,
                # Unblocking in this process could deliver a pending signal. The function takes no locks, but it costs
                # a full fork with the program's fork handlers, so it runs only if needed.
                preexec_fn=_enable_sigterm if _is_sigterm_disabled() else None,  # noqa: PLW1509
            )
            self._reader.start()
            self._guard.start()
            _running.add(self)
            undo.pop_all()

    def _end_with_watchdog(self) -> None:
        """Without a watchdog, the node could outlive this process."""
        self._watchdog.wait()
        if self.status is None and not self._stopping:
            self._lost_watchdog = True
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._watchdog.pid, signal.SIGKILL)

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
                    case [_, level, message] if level in LEVELS:
                        log(LEVELS[level], message)
                        if level != "INFO":
                            self._messages.append(message)
                    case [_, *_]:
                        self._messages.append(line.removeprefix("kvdb: "))
        self._node.wait()
        self._ready_or_exited.set()
        if self.url and not self._stopping:
            self.on_death()
            log(logging.ERROR, self.explain(f"the node at {self.url} {self.ending}"))

    def wait_started(self, timeout: float) -> None:
        """Waits until the node has a URL or has exited."""
        self._ready_or_exited.wait(timeout)

    @property
    def status(self) -> int | None:
        """The node's exit status, once all its output has been read.

        It is 0 if unknown, as when the program ignores SIGCHLD or reaps all children itself.
        """
        return self._node.returncode

    @property
    def ending(self) -> str:
        if self._lost_watchdog:
            return "was killed because its watchdog had died"
        if not (status := self.status):
            return "exited"
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"

    def explain(self, summary: str) -> str:
        """Appends the node's last warnings and errors."""
        messages = "\n".join(self._messages.copy())
        return f"{summary}: {messages}" if messages else summary

    def stop(self) -> None:
        """Returns once the directory is free. A forked child only releases its own reservation of the port."""
        if self._pid != os.getpid():
            self._release()
            return
        self._stopping = True
        try:
            with self._or_through_watchdog(b"TERM"):
                self._node.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._node.wait(STOP_TIMEOUT)
        finally:
            with self._or_through_watchdog(b"KILL"):
                # The whole group, in case the binary is a wrapper script. Its id is not reused while the watchdog runs.
                if self._watchdog.poll() is None:
                    with suppress(ProcessLookupError):
                        os.killpg(self._watchdog.pid, signal.SIGKILL)
                self._node.kill()
            self._node.wait()
            self._watchdog.wait()
            self._release()
        self._guard.join(STOP_TIMEOUT)
        self._reader.join(STOP_TIMEOUT)

    @contextmanager
    def _or_through_watchdog(self, name: bytes) -> Iterator[None]:
        """Has the watchdog send a signal if the block is not allowed to."""
        try:
            yield
        except PermissionError:
            assert self._watchdog.stdin
            # Another thread's `stop` may have closed the pipe.
            with suppress(ValueError):
                self._watchdog.stdin.write(name + b"\n")

    def _close_pipe(self) -> None:
        assert self._watchdog.stdin
        self._watchdog.stdin.close()

    def _release(self) -> None:
        with _spawning:
            self._close_pipe()
            self._reservation.close()
            _running.discard(self)


def _close_pipes_in_child() -> None:
    for process in _running:
        process._close_pipe()
    _spawning.release()


# Registered on import, so that exit handlers that the program registers later can still use their nodes.
@atexit.register
def _stop_all() -> None:
    for process in list(_running):
        # Other threads may send requests until the process ends, which then releases the port.
        process._reservation.detach()
        process.stop()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_spawning.acquire, after_in_parent=_spawning.release, after_in_child=_close_pipes_in_child
    )
