"""Finds the token of the user's own node in its data directory.

A node locks the file `running` for as long as it listens. Without that lock, any user may have taken its port.
"""

import os
import re
from contextlib import suppress

from . import _system


def data_directories() -> list[str]:
    """The directory in `KVDB_DATA_DIR`, and the default one of `kvdb peer` and `kvdb up`."""
    named = os.environ.get("KVDB_DATA_DIR")
    bases = [base for base in (os.environ.get("XDG_DATA_HOME", ""), _system.user_data()) if os.path.isabs(base)]
    return ([named] if named else []) + [os.path.join(base, "kvdb") for base in bases[:1]]


def find_token(directories: list[str], url: str) -> str | None:
    """The token of the node that listens at the URL now."""
    for directory in directories:
        with suppress(OSError), open(_system.open_shared(os.path.join(directory, "running")), "rb", 0) as running:
            if running.read().split()[:1] != [url.encode()]:
                continue
            with open(_system.open_shared(os.path.join(directory, "token")), "rb", 0) as file:
                token = re.fullmatch(rb"([!-~]+)\n", file.read())
            # Checked last, so that the token cannot be that of a later run.
            if token and _system.is_locked(running.fileno()):
                return token[1].decode()
    return None
