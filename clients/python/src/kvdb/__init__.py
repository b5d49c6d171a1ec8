"""Clients for kvdb: `Client` blocks, and `AsyncClient` is for asyncio.

with kvdb.Client("http://127.0.0.1:7070") as db:
    db.put("/rack/7", "up")

`start`, `start_peer` and `start_replica` run a node for this program, and return its client. `Cluster` runs several
for a test. `clients/README.md` in the repository has the rules for failover, leases, errors, slow networks and forks.
"""

import logging

from ._async import AsyncClient
from ._blocking import Client, DatabasesWatch, Lease, LocalMap, Registration, Watch
from ._cluster import Cluster
from ._databases import AsyncDatabasesWatch, DatabaseEvent
from ._errors import ConditionFailed, Error, LeaseLost, MaybeWritten, Outcome
from ._files import FileInfo, RemovedFile, UnfinishedUpload
from ._groups import IssuedTicket, RemainingAccess, Subscriber, Subscription, Ticket
from ._lease import AsyncLease, AsyncRegistration
from ._map import AsyncLocalMap
from ._model import Backlog, Delete, Entry, Event, Put, Written
from ._node import NodeClient, start, start_peer, start_replica
from ._salvage import SalvageFile
from ._transfer import FileVersion, Uploaded
from ._trash import LostValue, SkippedKey, Undone
from ._watch import AsyncWatch

__version__ = "0.9.0"

# Without a handler, Python would print warnings in a program that has not set up logging.
logging.getLogger("kvdb").addHandler(logging.NullHandler())

__all__ = [
    "AsyncClient",
    "AsyncDatabasesWatch",
    "AsyncLease",
    "AsyncLocalMap",
    "AsyncRegistration",
    "AsyncWatch",
    "Backlog",
    "Client",
    "Cluster",
    "ConditionFailed",
    "DatabaseEvent",
    "DatabasesWatch",
    "Delete",
    "Entry",
    "Error",
    "Event",
    "FileInfo",
    "FileVersion",
    "IssuedTicket",
    "Lease",
    "LeaseLost",
    "LocalMap",
    "LostValue",
    "MaybeWritten",
    "NodeClient",
    "Outcome",
    "Put",
    "Registration",
    "RemainingAccess",
    "RemovedFile",
    "SalvageFile",
    "SkippedKey",
    "Subscriber",
    "Subscription",
    "Ticket",
    "Undone",
    "UnfinishedUpload",
    "Uploaded",
    "Watch",
    "Written",
    "start",
    "start_peer",
    "start_replica",
]
