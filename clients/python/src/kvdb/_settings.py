"""Checks that a program's settings leave its node usable by the client. The node validates all else."""

import re
import tomllib

# These decide the node's role, and how the client reaches it and reads its log.
RESERVED = (
    r"data_dir|databases|log_format|http\.(listen|tokens|tls_.*)|p2p\.enabled"
    r"|fleet\.((join|secret)(_file)?|members|single)"
)


def checked_keys(settings: str) -> set[str]:
    """Returns keys such as `p2p.listen`."""
    if not isinstance(settings, str):
        raise TypeError("settings must be text in the format of kvdb.toml, such as 'store.block_cache_mib = 8'")
    try:
        table = tomllib.loads(settings.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"settings must be in the format of kvdb.toml: {error}") from None
    keys: set[str] = set()
    for name, value in table.items():
        keys |= {f"{name}.{key}" for key in value} if isinstance(value, dict) else {name}
    if reserved := sorted(key for key in keys if re.fullmatch(RESERVED, key)):
        raise ValueError(f"remove {', '.join(reserved)} from settings; the client controls that for its node")
    return keys
