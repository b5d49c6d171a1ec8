"""Starts a private node, a standalone peer or an edge replica for this program."""

import base64
import hashlib
import ipaddress
import json
import logging
import math
import os
import re
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from itertools import accumulate, islice
from pathlib import Path

from . import _system
from ._async import AsyncClient
from ._blocking import Client
from ._dag import Dag
from ._errors import Error, from_response
from ._model import MAX_TTL, Duration, seconds
from ._process import OWNER_TOKEN, Process, find_binary, log
from ._settings import checked_keys

# The node's exit status for a cause that may pass, such as a directory that a killed node has yet to release.
EXIT_RETRY = 3
RETRY_WINDOW = 2
# The longest start with an invitation, if the replica has a saved grant. The node itself would give up after 30 s.
REJOIN_TIMEOUT = 20
POLL_INTERVAL = 0.05
REPLICA_FILE = "replica.state"
MEMBER_FILES = ("fleet.state", "fleet.roster")
# The node's entries in its directory (docs/design/formats.md), and their drafts.
OWN_FILES = (
    r"(store|identity|peers|holders|purges|shards|drops|(fleet|watch)-time|replica|rebase|excluded|salvage|backup-view"
    r"|token|running|pid|owners)(\.(key|state|past|new|old))?"
)
# With such an invitation, `kvdb up` would add a member to the fleet. The CBOR array of hoarder/proto/src/join/token.rs
# begins with the secret, the issuer and the role.
MEMBER_INVITATION = rb"\x84\x50.{16}\x58\x26.{38}\x00"
# These bound the search for an invitation in a text.
MAX_INVITATION_PREFIXES = 8
MAX_INVITATION_CHARS = 1 << 16


class NodeClient(Client):
    """A client that owns a node; the `start` functions create it. The node runs until `close` or the program's end.

    When the node stops:
        After `close`, a `with` block or the program's exit, it shuts down cleanly, and the program waits for that. If the
        program is killed or crashes, the node kills itself; acknowledged writes survive. It ignores SIGINT and SIGTERM,
        so cleanup code can still use it, and it outlives the thread that started it and a garbage-collected client. If
        it dies, the logger `kvdb.node` reports an error and the client is closed; the node is not restarted.

    Several processes:
        The processes that call `start_peer` on one directory share one node. `close`, an exit or a kill then ends only that
        process's use of it, and the node stops with its last user. Only the process that started the node gets its log
        and reserves its port. If the node dies, every client is closed, and `start_peer` starts a new node.

    Forks:
        A child can use the client, but neither stops the node nor keeps it alive, so a program that daemonizes must start
        the node after it has forked. If C code forks without Python's fork handlers and without `exec`, and the program
        is then killed, the node runs until that child exits too.

    Other local users:
        The HTTP API listens on a random loopback port. Without the token, it serves only the health probes and the
        console's static files. On Linux, the port stays reserved while `url` is valid, even if the node dies; elsewhere,
        it is free as soon as the node dies. Another user can then take it and receive requests, so close further clients
        first. The token, the invitation and the settings are passed in the node's environment, which only the same user
        and root can read. By default, only `start_peer` opens a peer port and uses mDNS.

    Attributes:
        url: The node's URL, for further clients. It changes whenever the node starts, and is valid until `close`, or the
            end of the program and its forked children.
        token: The secret that they need. It has all scopes, and changes whenever the node starts.
    """

    def __init__(self, process: Process, url: str, token: str, database: str) -> None:
        super().__init__(url, database=database, token=token)
        self._process = process
        # Calls then fail at once. Except on Linux, another user could also take the port of a dead node.
        process.on_death = self._close_after_death
        self.url = url
        self.token = token
        self._node_database = database

    def _close_after_death(self, ending: str) -> None:
        self._inner._transport.shared.failure = f"{ending}; start the node again"
        super().close()

    def _dag(self) -> Dag:
        # Another user may have taken the port of a node that has stopped.
        if self._runner.closed or self._process.status is not None:
            raise Error(self._inner._transport.closed_message)
        return Dag(self.url, self.token, self._node_database)

    def block(self, cid: str) -> bytes | None:
        """Returns the DAG-CBOR bytes of a block, or None if the node does not retain it."""
        return self._dag().block(cid)

    def version(self) -> str:
        """Names the blocks that this node has, for `export_car` on any node."""
        return self._dag().version()

    def export_car(self, path: str | os.PathLike[str], since: str | None = None) -> None:
        """Writes a CAR file with the blocks that a `version` lacks, and fails if some are no longer retained.

        The empty version lacks all blocks. Without `since`, the file has whatever is retained.
        """
        self._dag().export_car(Path(path), since)

    def import_car(self, path: str | os.PathLike[str]) -> int:
        """Merges the blocks of a CAR file, and returns how many were new. An edge replica refuses that.

        A file that is refused changes nothing. After `MaybeWritten`, repeat the import.
        """
        return self._dag().import_car(Path(path))

    def close(self) -> None:
        """Closes the client, and stops the node unless it has other users. In a forked child, it closes only the client."""
        try:
            super().close()
        finally:
            self._process.stop()


def start(
    directory: str | os.PathLike[str],
    *,
    database: str = "default",
    history_age: Duration | None = None,
    history_mib: int | None = None,
    settings: str = "",
    timeout: Duration = 60,
) -> NodeClient:
    """Starts a private node, which has no peers, and returns its client. The directory and database are created if missing.

    The node runs the wheel's binary, or `kvdb` from `PATH` if the client was installed from git. It ignores `KVDB_`
    variables and configuration files, and logs to the logger `kvdb.node`. See `NodeClient` for when it stops.

    Raises `Error`, with the directory, the cause and the node's own message, if the node fails to start or takes longer
    than `timeout`. The directory of a fleet member, an edge replica or a running node is refused.

    Only the owner can read the node's files. A new directory gets the mode 0700, and an existing one keeps its mode. One
    that other users can write to, such as /tmp itself, is refused; write access for your primary group is allowed. If
    other users can write to a parent that is not sticky, they can move the directory away, so the start logs a warning.

    On Windows, a new directory gets an access control list for you and the system alone, which the node's files inherit.
    Other users are those of a built-in group such as Everyone or Users. If they can read an existing directory, the start
    logs a warning. FAT and exFAT have no such lists, so their directories are refused.

    `settings` is text in the format of kvdb.toml, which the other arguments override. Its paths are relative to the
    working directory. It cannot set the node's directory, databases, role or log format, or the address, tokens and TLS
    of its HTTP API.

    The node keeps blocks for `export_car` until they are older than `history_age`, or a database has more than
    `history_mib` of them.
    """
    arguments = ["run", "--p2p-enabled=false", *history_flags(history_age, history_mib)]
    return Launch(directory, database, timeout, settings).standalone(arguments)


def start_peer(
    directory: str | os.PathLike[str],
    *,
    database: str = "default",
    listen: str | None = None,
    relay: str | None = None,
    upnp: bool = False,
    name: str | None = None,
    durability: str | None = None,
    history_age: Duration | None = None,
    history_mib: int | None = None,
    settings: str = "",
    timeout: Duration = 60,
) -> NodeClient:
    """Starts a standalone peer, which admits no node without a ticket, and returns its client. Otherwise it is like `start`.

    `listen` is the IP address and port for other peers; by default port 7071 on all interfaces, or another port if that
    is in use. Peers on other networks connect through `relay`, the address that `kvdb relay` prints, or through a port
    that `upnp` maps on the router.
    `name` is what they call this peer; by default the host name.
    `durability` is the default of all writes. With `require(2)`, a write waits until a second subscriber has it on disk.

    If another call of `start_peer`, in any process, already runs a peer in the directory, this call attaches to that node,
    and creates `database` there. The node keeps the options of the call that started it, and stops with its last user.
    A call with another `durability` fails, since its writes would not get the guarantee that it has asked for.
    """
    if "p2p.listen" in checked_keys(settings):
        raise ValueError("remove p2p.listen from settings, and use the argument `listen`")
    arguments = ["peer", *history_flags(history_age, history_mib)]
    if listen is not None:
        arguments.append(f"--p2p-listen={multiaddrs(listen)}")
    if upnp:
        arguments.append("--upnp")
    launch = Launch(directory, database, timeout, settings, name=name, durability=durability)
    return launch.standalone(arguments, {"KVDB_P2P_RELAY_ADDRESS": relay} if relay else None, is_shared=True)


def history_flags(age: Duration | None, mib: int | None) -> list[str]:
    flags = [] if mib is None else [f"--history-max-mib={mib}"]
    if age is not None:
        flags.append(f"--history-min-age-seconds={math.ceil(seconds('history_age', age, 0, MAX_TTL))}")
    return flags


def multiaddrs(listen: str) -> str:
    """The TCP and QUIC addresses of `IP:PORT`."""
    host, _, port = listen.rpartition(":")
    with suppress(ValueError):
        address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
        if 0 <= (number := int(port)) < 1 << 16:
            base = f"/ip{address.version}/{address}"
            return f"{base}/tcp/{number},{base}/udp/{number}/quic-v1"
    raise ValueError(f"listen must be an IP address and a port, such as 0.0.0.0:7071, not {listen!r}")


def start_replica(
    directory: str | os.PathLike[str],
    invitation: str | None = None,
    *,
    database: str = "default",
    name: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    durability: str | None = None,
    settings: str = "",
    timeout: Duration = 60,
) -> NodeClient:
    """Starts an edge replica, and returns its client. Otherwise it is like `start`.

    The first start needs an invitation from `kvdb invite --replica`, and waits until the replica has all its databases.
    Only `database` is required: if another is still arriving at the timeout, the start logs a warning.

    Later starts with the same invitation or none work offline, with the data of the last sync. A new invitation gives the
    replica a new grant; if the link fails before that arrives, starts take 10 s longer until it does. If its issuer does
    not respond within 20 s or half of `timeout`, the replica starts with its saved grant and logs a warning, and the next
    start tries again. An invalid or refused invitation, or one for a member, is an error; repeat the start without it.

    Writes that are unsent when the node stops are sent after its next start. If the directory belonged to a private node,
    a database with the name of a granted one is merged into the fleet's. A replica that knows of its removal does not
    start; run `kvdb up` on its directory to save its data with `kvdb export`.

    The replica uses `HTTPS_PROXY`, `NO_PROXY`, `SSL_CERT_FILE` and `SSL_CERT_DIR`. It only makes outbound connections, so
    the other replicas of its site cannot connect to it unless `settings` has `p2p.listen`.

    `durability` is the default of all writes. With `require(2)`, a write waits until a member has it on disk too.
    `name` is what the fleet calls a replica that joins; by default the host name. `ca_file` has further certificate
    authorities for `/tls/ws` addresses, in PEM format.
    """
    authorities = None if ca_file is None else os.fspath(ca_file)
    launch = Launch(
        directory, database, timeout, settings, fleet_name=name, durability=durability, p2p_ca_file=authorities
    )
    invitation = " ".join((invitation or "").split())
    try:
        launch.refuse_member()
        token = decode_invitation(invitation)
        if token and re.match(MEMBER_INVITATION, token, re.DOTALL):
            raise launch.error("the invitation is for a member; create one with `kvdb invite --replica DATABASE`")
        is_enrolled = launch.has(REPLICA_FILE)
        if not is_enrolled and not invitation:
            raise launch.error("the first start of an edge replica needs an invitation from `kvdb invite --replica`")
        # A node that has joined already would only log a warning.
        if is_enrolled and invitation and not token:
            raise launch.error("the invitation is truncated or mistyped; copy the whole line from `kvdb invite`")
        launch.prepare_directory()
        if is_enrolled and invitation:
            return launch.rejoin(invitation)
        return launch.synced(launch.up(invitation), is_first=not is_enrolled)
    except OSError as error:
        raise launch.error(str(error)) from error


def decode_invitation(text: str) -> bytes | None:
    """Returns the body of the first whole invitation in a text, by the rule of kvdb/proto/src/admission/text.rs."""
    words = [word for word in re.split("(?=[^A-Za-z0-9])", text) if word]
    words = [re.sub("[^A-Za-z0-9_-]", "", word) for word in words]
    letters, ends = "".join(words), list(accumulate(map(len, words)))
    for prefix in islice(re.finditer("kvdb1_", letters, re.IGNORECASE), MAX_INVITATION_PREFIXES):
        for end in (end for end in ends if prefix.end() < end <= prefix.end() + MAX_INVITATION_CHARS):
            with suppress(ValueError):
                data = base64.urlsafe_b64decode(letters[prefix.end() : end] + "==")
                if hashlib.sha256(data[:-4]).digest()[:4] == data[-4:]:
                    return data[:-4]
    return None


class Launch:
    """One start of a node, within a deadline."""

    def __init__(
        self, directory: str | os.PathLike[str], database: str, timeout: Duration, settings: str, **flags: str | None
    ) -> None:
        if not os.fspath(directory):
            raise ValueError("the directory must not be empty")
        # Validates the name before anything is created.
        AsyncClient("http://127.0.0.1", database=database)
        self.directory = Path(directory).absolute()
        self._database = database
        self._settings = settings
        self._keys = checked_keys(settings)
        self._flags = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items() if value is not None]
        self._timeout = seconds("timeout", timeout, 0, MAX_TTL)
        self._began = time.monotonic()
        self._binary = find_binary()

    @property
    def _elapsed(self) -> float:
        return time.monotonic() - self._began

    def error(self, cause: str, retry: bool = False) -> Error:
        return Error(f"cannot start a node in {self.directory}: {cause}", retry=retry)

    def has(self, name: str) -> bool:
        return (self.directory / name).exists()

    def refuse_member(self) -> None:
        if not self.has(REPLICA_FILE) and any(map(self.has, MEMBER_FILES)):
            raise self.error("the directory belongs to a member of a fleet; start that with `kvdb up`")

    def prepare_directory(self) -> None:
        """Leaves the mode of an existing directory alone, since it may have other uses."""
        for path in (*reversed(self.directory.parents), self.directory):
            try:
                if not path.is_dir():
                    _system.create_private_directory(path)
            except FileExistsError:
                # Another process may have created it.
                if not path.is_dir():
                    raise
        if _system.others_can_write(self.directory):
            raise self.error("other users can write to the directory; use a new subdirectory, or one of your own")
        if _system.others_can_read_new_files(self.directory):
            log(logging.WARNING, f"other users can read the files in {self.directory}; use a new subdirectory")
        # Not an error, because Kubernetes creates emptyDir volumes with the mode 0777.
        for path in sorted({*self.directory.parents, *self.directory.resolve().parents}):
            if _system.others_can_move_entries(path):
                log(logging.WARNING, f"other users can write to {path}, and so can move or replace {self.directory}")
        # A copy of a data directory may have lost its modes.
        for path in self.directory.iterdir() if self.has("store/kvdb.format") else []:
            if re.fullmatch(OWN_FILES, path.name):
                # A running peer renames its drafts.
                with suppress(FileNotFoundError):
                    _system.make_private(path)

    def run(
        self,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        timeout: float | None = None,
        is_shared: bool = False,
    ) -> NodeClient:
        timeout = timeout or self._timeout
        token = secrets.token_hex(32)
        # Without `--config`, the node would read kvdb.toml in its directory.
        flags = [f"--data-dir={self.directory}", f"--config={os.devnull}", *self._flags]
        # Through NOTIFY_SOCKET, the node would report to systemd in the program's name.
        inherited = {name: value for name, value in os.environ.items() if not re.match("KVDB_|NOTIFY_SOCKET$", name)}
        # Other users can read a process's arguments, but not its environment.
        environment = {**inherited, **variables, "KVDB_HTTP_TOKENS": f"read+write+admin={token}"}
        if self._settings:
            environment["KVDB_OWNER_SETTINGS"] = self._settings
        if is_shared:
            environment[OWNER_TOKEN] = token
        # A shared start first waits for a node that is starting or stopping, so its retries count from its first failure.
        retry_until = math.inf if is_shared else RETRY_WINDOW
        while True:
            process = Process([self._binary, *arguments, *flags], environment)
            try:
                process.wait_started(timeout - self._elapsed)
                if process.url:
                    return NodeClient(process, process.url, process.attached_token or token, self._database)
                retry_until = min(retry_until, self._elapsed + RETRY_WINDOW, timeout / 2)
                if process.status not in (EXIT_RETRY, 0) or self._elapsed > retry_until:
                    raise self._failure(process, f"it has not started after the timeout of {timeout:g} s")
            except BaseException:
                process.stop()
                raise
            process.stop()
            time.sleep(4 * POLL_INTERVAL)

    def standalone(
        self, arguments: Sequence[str], variables: Mapping[str, str] | None = None, is_shared: bool = False
    ) -> NodeClient:
        try:
            self.refuse_member()
            if self.has(REPLICA_FILE):
                raise self.error("the directory belongs to an edge replica; use kvdb.start_replica")
            self.prepare_directory()
            return self.run([*arguments, f"--databases={self._database}"], variables or {}, is_shared=is_shared)
        except OSError as error:
            raise self.error(str(error)) from error

    def up(self, invitation: str, timeout: float | None = None) -> NodeClient:
        arguments = ["up"] if "p2p.listen" in self._keys else ["up", "--p2p-listen="]
        return self.run(arguments, {"KVDB_FLEET_JOIN": invitation} if invitation else {}, timeout)

    def rejoin(self, invitation: str) -> NodeClient:
        """Falls back on the saved grant if the invitation's issuer does not respond."""
        try:
            client = self.up(invitation, min(REJOIN_TIMEOUT, self._timeout / 2))
        except Error as error:
            if not error.retry:
                raise
            try:
                client = self.synced(self.up(""))
            except Error as cause:
                raise error from cause
            message = "the invitation was not redeemed, so the replica has started with its saved grant"
            log(logging.WARNING, f"{message}; the next start tries it again. The attempt failed with: {error}")
            return client
        return self.synced(client)

    def synced(self, client: NodeClient, is_first: bool = False) -> NodeClient:
        try:
            self._wait_synced(client, is_first)
        except BaseException:
            client.close()
            raise
        return client

    def _wait_synced(self, client: NodeClient, is_first: bool) -> None:
        # Slow to import, and most programs start no replica.
        from http.client import HTTPConnection, HTTPException

        def get(path: str) -> tuple[str | None, bytes]:
            connection = HTTPConnection(client.url.removeprefix("http://"), timeout=left)
            with closing(connection):
                connection.request("GET", path, headers={"authorization": f"Bearer {client.token}"})
                response = connection.getresponse()
                body = response.read()
            return None if response.status == 200 else str(from_response(client.url, response.status, body)), body

        process, cause, is_usable = client._process, "no response", False
        while process.status is None and (left := self._timeout - self._elapsed) > 0:
            with suppress(ConnectionError, TimeoutError, HTTPException):
                is_usable = (found := self._obstacle(get)) is None
                found, is_online = (found, True) if found else self._other_download(get)
                if found is None:
                    return
                cause = found
                if not is_online and not is_first:
                    break
            time.sleep(POLL_INTERVAL)
        if not is_usable or process.status is not None:
            raise self._failure(process, f"it is not ready ({cause}) after the timeout of {self._timeout:g} s")
        log(logging.WARNING, f"the replica has started with {self._database}, but other keys may seem absent: {cause}")

    def _other_download(self, get: Callable[[str], tuple[str | None, bytes]]) -> tuple[str | None, bool]:
        """What the other granted databases lack, and whether a member is connected."""
        cause, body = get("/v1/replica")
        if cause:
            return cause, True
        replica = json.loads(body)
        if not replica["grant"] or not set(replica["grant"]["databases"]) <= set(replica["downloaded"]):
            # Unlike the grant, this leaves out databases that the fleet has yet to create.
            cause, body = get("/v1/status")
            cause = cause or json.loads(body)["replica"].get("not_ready")
        return cause, replica["offline_seconds"] is None

    def _obstacle(self, get: Callable[[str], tuple[str | None, bytes]]) -> str | None:
        """A replica must have downloaded the client's database whole."""
        cause, body = get("/v1/replica")
        if cause:
            return cause
        replica = json.loads(body)
        is_online = replica["offline_seconds"] is None
        if self._database in replica["downloaded"]:
            # Otherwise a short first run could leave it unable to write TTLs offline.
            needs_time = is_online and not replica["knows_time"] and self._elapsed < self._timeout / 2
            return "it does not know the fleet's time" if needs_time else None
        # Members of 0.4.0 do not report the grant.
        if replica["grant"] and self._database not in (granted := replica["grant"]["databases"]):
            cause = f"the database {self._database} is not in its grant"
            if is_online:
                raise self.error(f"{cause}; set `database` to one of {', '.join(granted)}")
            # A member may have added it since the grant was saved.
            return cause
        cause, body = get("/v1/status")
        if not cause and (status := json.loads(body)["replica"])["removed"]:
            raise self.error(status["not_ready"])
        return cause or f"the database {self._database} is not downloaded yet, or does not exist in the fleet"

    def _failure(self, process: Process, state: str) -> Error:
        if process.status is None:
            return self.error(process.explain(state), retry=True)
        return self.error(process.explain(f"it {process.ending}"), retry=process.status == EXIT_RETRY)
