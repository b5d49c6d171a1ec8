"""Uses the Python clients across a fork, as a preloading web server does. Its argument is a node's URL."""

import asyncio
import os
import signal
import sys

import kvdb
import pytest

from cluster import TIMEOUT, wait_until

loop, async_db = asyncio.new_event_loop(), kvdb.AsyncClient(sys.argv[1])
async_map = loop.run_until_complete(async_db.local_map("/config"))

with (
    kvdb.Client(sys.argv[1]) as db,
    db.database("default") as derived,
    derived.local_map("/config") as derived_config,
    db.local_map("/config") as config,
    db.watch("/config", start="now") as watch,
    db.lock("/lock", ttl=3600) as lease,
    db.register("/service", "", ttl=3600) as service,
):
    child = os.fork()
    signal.alarm(TIMEOUT)
    if child == 0:
        assert (lease.held, service.registered, dict(config)) == (False, False, {})
        db.put("/config/child", "")
        wait_until(lambda: "/config/child" in config and "/config/child" in derived_config)
        assert derived.get("/config/child")
        for call in [watch.__next__, lease.release, async_map.snapshot]:
            with pytest.raises(kvdb.Error, match="forked"):
                call()
        with pytest.raises(kvdb.Error, match="forked"):
            asyncio.run(async_db.get("/k"))
        # Closes every inherited object, and runs the finalizers.
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
    db.batch([lease.fence, kvdb.Put("/config/parent", "")])
    assert db.get("/service")
    assert [next(watch).key, next(watch).key] == ["/config/child", "/config/parent"]
    wait_until(lambda: loop.run_until_complete(asyncio.sleep(0.01)) or len(config) == len(async_map) == 2)
loop.run_until_complete(async_db.close())
