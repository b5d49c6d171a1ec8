"""What differs between operating systems: child processes, waits, clocks, permissions, locks and syncs."""

import asyncio
import math
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

AnyPath = str | os.PathLike[str]


def reserve_port(reservation: socket.socket) -> int:
    """Binds a loopback port that a node can still listen on. Only Linux allows that; elsewhere, it returns 0."""
    if sys.platform == "linux":
        # The node sets this option too, and so can share the port.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        return int(reservation.getsockname()[1])
    else:
        return 0


def wait_interruptibly(wait: Callable[[float | None], bool], timeout: float | None = None) -> None:
    """Repeats a wait until it succeeds or the timeout passes. On Windows, Ctrl-C takes effect only between two waits."""
    if sys.platform == "win32":
        end = time.monotonic() + (math.inf if timeout is None else timeout)
        while not wait(max(min(end - time.monotonic(), 0.1), 0)) and time.monotonic() < end:
            pass
    else:
        wait(timeout)


if sys.platform == "win32":
    import ctypes
    import msvcrt
    import struct
    from collections.abc import Iterator
    from contextlib import contextmanager
    from ctypes import byref, c_void_p, wintypes

    BINARY_NAME = "kvdb.exe"
    # The child gets a hidden console of its own: no window opens, and the program's Ctrl-C does not reach it.
    DETACHED: dict[str, Any] = {"creationflags": subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP}
    # There is no umask. Files inherit the access control list (ACL) of their directory.
    PRIVATE_FILES: dict[str, Any] = {}

    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel.GetTickCount64.restype = ctypes.c_uint64
    _kernel.CreateFileW.restype = ctypes.c_ssize_t
    _security = ctypes.WinDLL("advapi32", use_last_error=True)

    _GENERIC_READ = 0x8000_0000
    _LOCKFILE_FAIL_IMMEDIATELY = 1
    _ERROR_LOCK_VIOLATION = 33
    _SE_FILE_OBJECT = 1
    _DACL = 0x4
    _PROTECTED_DACL = 0x8000_0000
    _TOKEN_QUERY = 0x8
    _TOKEN_USER = 1
    _ACCESS_ALLOWED_ACE = 0
    _INHERIT_ONLY_ACE = 0x8
    _GENERIC_WRITE = 0x4000_0000
    _FILE_SHARE_ALL = 0x7
    _OPEN_EXISTING = 3
    _FILE_FLAG_BACKUP_SEMANTICS = 0x0200_0000
    _ALL_RIGHTS = 0xFFFF_FFFF
    # GENERIC_ALL, WRITE_OWNER, WRITE_DAC, DELETE and FILE_DELETE_CHILD.
    _MOVE_RIGHTS = 0x100D_0040
    # Those, GENERIC_WRITE, FILE_ADD_SUBDIRECTORY and FILE_ADD_FILE.
    _WRITE_RIGHTS = _MOVE_RIGHTS | _GENERIC_WRITE | 0x6
    # GENERIC_READ, GENERIC_ALL and FILE_READ_DATA.
    _READ_RIGHTS = 0x9000_0001
    # Everyone, Interactive, Anonymous, Authenticated Users, Users and Guests.
    _OTHER_USERS = ("S-1-1-0", "S-1-5-4", "S-1-5-7", "S-1-5-11", "S-1-5-32-545", "S-1-5-32-546")

    class _SecurityAttributes(ctypes.Structure):
        _fields_ = (("length", wintypes.DWORD), ("descriptor", c_void_p), ("is_inherited", wintypes.BOOL))

    def _error(code: int, path: AnyPath | None = None) -> OSError:
        return OSError(None, ctypes.FormatError(code), None if path is None else os.fspath(path), code)

    def _check(succeeded: int, path: AnyPath | None = None) -> None:
        if not succeeded:
            raise _error(ctypes.get_last_error(), path)

    def _sid_text(sid: int) -> str:
        text = wintypes.LPWSTR()
        _check(_security.ConvertSidToStringSidW(c_void_p(sid), byref(text)))
        try:
            return str(text.value)
        finally:
            _kernel.LocalFree(text)

    def _own_sid() -> str:
        token = wintypes.HANDLE()
        this_process = wintypes.HANDLE(-1)
        _check(_security.OpenProcessToken(this_process, _TOKEN_QUERY, byref(token)))
        try:
            # A pointer to the SID, its attributes, and the SID, which has at most 68 bytes.
            user = ctypes.create_string_buffer(128)
            _check(_security.GetTokenInformation(token, _TOKEN_USER, user, len(user), byref(wintypes.DWORD())))
            return _sid_text(struct.unpack_from("P", user)[0])
        finally:
            _kernel.CloseHandle(token)

    @contextmanager
    def _private_descriptor() -> Iterator[c_void_p]:
        """Full access for this user and the system, which a directory's entries inherit."""
        text = f"D:P(A;OICI;FA;;;{_own_sid()})(A;OICI;FA;;;SY)"
        descriptor = c_void_p()
        _check(_security.ConvertStringSecurityDescriptorToSecurityDescriptorW(text, 1, byref(descriptor), None))
        try:
            yield descriptor
        finally:
            _kernel.LocalFree(descriptor)

    @contextmanager
    def _descriptor_of(path: AnyPath) -> Iterator[c_void_p]:
        descriptor = c_void_p()
        arguments = (_SE_FILE_OBJECT, _DACL, None, None, None, None, byref(descriptor))
        if code := _security.GetNamedSecurityInfoW(os.fspath(path), *arguments):
            raise _error(code, path)
        try:
            yield descriptor
        finally:
            _kernel.LocalFree(descriptor)

    def _acl(descriptor: c_void_p) -> c_void_p:
        acl = c_void_p()
        _check(
            _security.GetSecurityDescriptorDacl(descriptor, byref(wintypes.BOOL()), byref(acl), byref(wintypes.BOOL()))
        )
        return acl

    def _rights_of_others(path: AnyPath) -> int:
        """The access mask that the ACL grants to the built-in groups of all users. Without an ACL, all have access."""
        with _descriptor_of(path) as descriptor:
            if not (acl := _acl(descriptor)):
                return _ALL_RIGHTS
            rights = 0
            entry = c_void_p()
            (count,) = struct.unpack("4xH", ctypes.string_at(acl, 6))
            for index in range(count):
                _check(_security.GetAce(acl, index, byref(entry)), path)
                assert entry.value
                kind, flags, mask = struct.unpack("BB2xI", ctypes.string_at(entry, 8))
                is_grant = kind == _ACCESS_ALLOWED_ACE and not flags & _INHERIT_ONLY_ACE
                if is_grant and _sid_text(entry.value + 8) in _OTHER_USERS:
                    rights |= mask
            return rights

    def create_private_directory(path: Path) -> None:
        with _private_descriptor() as descriptor:
            attributes = _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)
            _check(_kernel.CreateDirectoryW(os.fspath(path), byref(attributes)), path)

    def others_can_write(directory: Path) -> bool:
        return bool(_rights_of_others(directory) & _WRITE_RIGHTS)

    def others_can_move_entries(directory: Path) -> bool:
        # A user may pass through a directory without the right to read its ACL.
        with suppress(PermissionError):
            return bool(_rights_of_others(directory) & _MOVE_RIGHTS)
        return False

    def others_can_read_new_files(directory: Path) -> bool:
        return bool(_rights_of_others(directory) & _READ_RIGHTS)

    def make_private(path: AnyPath) -> None:
        if _rights_of_others(path) & (_READ_RIGHTS | _WRITE_RIGHTS):
            with _private_descriptor() as descriptor:
                parts = wintypes.DWORD(_DACL | _PROTECTED_DACL)
                arguments = (_SE_FILE_OBJECT, parts, None, None, _acl(descriptor), None)
                if code := _security.SetNamedSecurityInfoW(os.fspath(path), *arguments):
                    raise _error(code, path)

    def copy_permissions(source: AnyPath, target: AnyPath) -> None:
        with _descriptor_of(source) as descriptor:
            if _acl(descriptor):
                _check(_security.SetFileSecurityW(os.fspath(target), _DACL, descriptor), target)

    def _open_directory(path: AnyPath) -> int:
        # Only a handle with write access can be flushed.
        arguments = (_GENERIC_WRITE, _FILE_SHARE_ALL, None, _OPEN_EXISTING, _FILE_FLAG_BACKUP_SEMANTICS, None)
        handle = _kernel.CreateFileW(os.fspath(path), *arguments)
        _check(handle != -1, path)
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

    def user_data() -> str:
        return os.environ.get("LOCALAPPDATA", "")

    def open_shared(path: str) -> int:
        """Opens a file for reading, and lets a node that is starting replace it meanwhile."""
        handle = _kernel.CreateFileW(path, _GENERIC_READ, _FILE_SHARE_ALL, None, _OPEN_EXISTING, 0, None)
        _check(handle != -1, path)
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

    def is_locked(descriptor: int) -> bool:
        """Whether a node has locked the byte at offset 2^62. Closing the file releases the lock of this test."""
        start = ctypes.create_string_buffer(struct.pack("PPIIP", 0, 0, 0, 1 << 30, 0))
        handle = c_void_p(msvcrt.get_osfhandle(descriptor))
        is_free = _kernel.LockFileEx(handle, _LOCKFILE_FAIL_IMMEDIATELY, 0, 1, 0, start)
        return not is_free and ctypes.get_last_error() == _ERROR_LOCK_VIOLATION

    def find_on_path() -> str | None:
        """For a bare name, `shutil.which` would search the working directory first."""
        found = (shutil.which(os.path.join(directory, BINARY_NAME)) for directory in os.get_exec_path() if directory)
        return next(filter(None, found), None)

    def boot_time() -> float:
        """Seconds by a clock that runs through a suspend."""
        return int(_kernel.GetTickCount64()) / 1000

    def new_event_loop() -> asyncio.AbstractEventLoop:
        """A loop for another thread. Created on the main thread, it would take the signals of the program's own loop."""
        if threading.current_thread() is not threading.main_thread():
            return asyncio.new_event_loop()
        wakeup = signal.set_wakeup_fd(-1)
        try:
            return asyncio.new_event_loop()
        finally:
            signal.set_wakeup_fd(wakeup)

    class Control:
        """A child's standard input: a pipe, which no other child inherits."""

        def __init__(self) -> None:
            reading, writing = os.pipe()
            self.theirs = open(reading, "rb", buffering=0)  # noqa: SIM115
            self._ours = open(writing, "wb", buffering=0)  # noqa: SIM115

        def send(self, data: bytes) -> None:
            if not self._ours.closed:
                self._ours.write(data)

        def hang_up(self) -> None:
            self.close()

        def close(self) -> None:
            self._ours.close()

else:
    import fcntl

    BINARY_NAME = "kvdb"
    # The terminal sends Ctrl-C only to the program's own process group.
    DETACHED: dict[str, Any] = {"process_group": 0}
    PRIVATE_FILES: dict[str, Any] = {"umask": 0o077}

    def create_private_directory(path: Path) -> None:
        path.mkdir(0o700)

    def others_can_write(directory: Path) -> bool:
        """Whether users other than root and the program's primary group can."""
        found = directory.stat()
        others = stat.S_IWOTH | (0 if found.st_gid == os.getegid() else stat.S_IWGRP)
        return bool(found.st_mode & others) or found.st_uid not in (0, os.geteuid())

    def others_can_move_entries(directory: Path) -> bool:
        return others_can_write(directory) and not directory.stat().st_mode & stat.S_ISVTX

    def others_can_read_new_files(directory: Path) -> bool:
        """The umask of `PRIVATE_FILES` prevents that."""
        return False

    def make_private(path: AnyPath) -> None:
        if (mode := os.stat(path).st_mode) & 0o077:
            os.chmod(path, mode & 0o700)

    def copy_permissions(source: AnyPath, target: AnyPath) -> None:
        os.chmod(target, os.stat(source).st_mode & 0o777)

    def _open_directory(path: AnyPath) -> int:
        return os.open(path, os.O_RDONLY)

    def user_data() -> str:
        return os.path.join(os.environ.get("HOME", ""), ".local", "share")

    def open_shared(path: str) -> int:
        return os.open(path, os.O_RDONLY)

    def is_locked(descriptor: int) -> bool:
        """Whether a node has locked the file. Closing it releases the lock of this test."""
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False

    def find_on_path() -> str | None:
        return shutil.which(BINARY_NAME)

    def boot_time() -> float:
        """Seconds by a clock that runs through a suspend. Outside Linux it is the wall clock, which can be set back."""
        if sys.platform == "linux":
            return time.clock_gettime(time.CLOCK_BOOTTIME)
        else:
            return time.time()

    def new_event_loop() -> asyncio.AbstractEventLoop:
        return asyncio.new_event_loop()

    class Control:
        """A child's standard input: a socket, which raises no SIGPIPE, and can be shut down while a fork has it open."""

        def __init__(self) -> None:
            self._ours, self.theirs = socket.socketpair()
            # The program may have set a default timeout.
            os.set_blocking(self.theirs.fileno(), True)

        def send(self, data: bytes) -> None:
            self._ours.send(data, getattr(socket, "MSG_NOSIGNAL", 0))

        def hang_up(self) -> None:
            self._ours.shutdown(socket.SHUT_RDWR)

        def close(self) -> None:
            self._ours.close()


def on_fork(before: Callable[[], object], in_parent: Callable[[], object], in_child: Callable[[], object]) -> None:
    if sys.platform != "win32":
        os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)


def sync_directory(path: AnyPath) -> None:
    descriptor = _open_directory(path)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
