"""Client libraries and redis-cli with their default settings."""

import signal
from pathlib import Path

import pytest
import redis

from cluster import ADMIN_TOKEN, ROOT, TIMEOUT, Cluster, Node, program, run

CLIENTS = ROOT / "tests/e2e/redis_clients"


@pytest.fixture
def member(cluster: Cluster) -> Node:
    return cluster.fleet(1, ADMIN_TOKEN)[0]


def test_redis_cli(member: Node) -> None:
    def cli(*arguments: str) -> str:
        port = str(member.redis_port)
        return run(program("redis-cli"), "-h", "127.0.0.1", "-p", port, *arguments, REDISCLI_AUTH=ADMIN_TOKEN).strip()

    assert cli("set", "config/greeting", "hello world", "ex", "3600") == "OK"
    assert member.cli("get", "/config/greeting") == "hello world"
    assert cli("-3", "get", "config/greeting") == "hello world"
    assert cli("--scan", "--pattern", "config/*") == "config/greeting"
    assert "unsupported" in cli("sadd", "a", "b", "c")


def test_redis_py(member: Node) -> None:
    with redis.Redis.from_url(member.redis_url) as client, client.pubsub() as subscriber:
        subscriber.psubscribe("__keyspace@0__:lock")
        assert subscriber.get_message(timeout=TIMEOUT)["type"] == "psubscribe"
        assert [client.set("lock", "a", nx=True, ex=3600), client.set("lock", "b", nx=True)] == [True, None]
        assert subscriber.get_message(timeout=TIMEOUT)["data"] == b"set"
        assert client.pipeline().incr("n").expire("n", 3600).mget("n", "none").execute() == [1, True, [b"1", None]]
        keys = {b"key:\xff%d" % n for n in range(2000)}
        pipeline = client.pipeline(transaction=False)
        for key in keys:
            pipeline.set(key, key)
        assert pipeline.execute() == [True] * len(keys)
        assert set(client.scan_iter("key:*")) == keys
        with pytest.raises(redis.ResponseError, match="'SADD': unsupported"):
            client.sadd("tags", "a")
    with pytest.raises(redis.AuthenticationError):
        redis.Redis("127.0.0.1", member.redis_port, password="wrong").ping()


def test_ioredis(member: Node) -> None:
    assert run(program("node"), CLIENTS / "ioredis.js", REDIS_URL=member.redis_url) == "done\n"


def test_go_redis(member: Node) -> None:
    assert run(program("gofmt"), "-d", CLIENTS / "go") == ""
    run("go", "vet", ".", cwd=CLIENTS / "go")
    assert run("go", "run", ".", cwd=CLIENTS / "go", REDIS_URL=member.redis_url) == "done\n"


def test_tls_with_client_certificates(cluster: Cluster, tmp_path: Path) -> None:
    def create(name: str) -> tuple[str, str]:
        files = str(tmp_path / f"{name}.pem"), str(tmp_path / f"{name}.key")
        request = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}"
        extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE"
        run(program("openssl"), *request.split(), *extensions.split(), "-out", files[0], "-keyout", files[1])
        return files

    (certificate, key), (own, own_key), (other, _) = map(create, ["server", "client", "other"])
    trusted = tmp_path / "trusted.pem"
    trusted.write_bytes(Path(own).read_bytes())
    node = cluster.add()
    node.flags += ["--http-tls-cert", certificate, "--http-tls-key", key, "--http-tls-client-ca", str(trusted)]
    node.start()
    url = f"rediss://127.0.0.1:{node.redis_port}?ssl_ca_certs={certificate}"
    with pytest.raises(redis.RedisError, match="requires TLS"):
        redis.Redis.from_url(node.redis_url).ping()
    with pytest.raises(redis.ConnectionError):
        redis.Redis.from_url(url).ping()
    with redis.Redis.from_url(f"{url}&ssl_certfile={own}&ssl_keyfile={own_key}") as client:
        value = bytes(range(256)) * 4096
        assert client.pipeline(transaction=False).set("k", value).get("k").execute() == [True, value]
        subscriber = client.pubsub()
        subscriber.subscribe("__keyspace@0__:k")
        assert subscriber.get_message(timeout=TIMEOUT)["type"] == "subscribe"
        trusted.write_bytes(Path(other).read_bytes())
        assert node.process
        node.process.send_signal(signal.SIGHUP)
        with pytest.raises(redis.ConnectionError):
            subscriber.get_message(timeout=TIMEOUT)
