"""Counts with django-redis or redis-py, once for each line of input. The arguments are the method and the port."""

import sys
from typing import Any

from django.conf import settings
from django.core.cache import caches
from redis import Redis

NAME, PORT = sys.argv[1:]
URL = f"redis://127.0.0.1:{PORT}"
settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}})
cache: Any = caches["default"]
client = Redis.from_url(URL)


def incr() -> int:
    if NAME not in cache:
        cache.add(NAME, 0)
    return int(cache.incr(NAME))


def locked(store: Any) -> int:
    with store.lock(f"{NAME}:lock", timeout=60, sleep=0.01) as lock:
        count = int(store.get(NAME) or 0) + 1
        lock.extend(1)
        store.set(NAME, count)
        return count


def watched(pipeline: Any) -> Any:
    count = int(pipeline.get(NAME) or 0) + 1
    pipeline.multi()
    pipeline.set(NAME, count)
    return count


for _ in sys.stdin:
    if NAME == "transaction":
        print(client.transaction(watched, NAME, value_from_callable=True), flush=True)
    else:
        print(incr() if NAME == "django-incr" else locked(cache if NAME == "django-lock" else client), flush=True)
