"""Sends the same commands to kvdb and to a real Redis server, and compares the replies. COMMANDS and SEED extend the run."""

import os
import random
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from cluster import Cluster
from resp import Command, Connection, Reply, redis_server

COMMANDS = int(os.environ.get("COMMANDS", "3000"))
SEED = int(os.environ.get("SEED", "1"))
KEYS = [b"a", b"a/", b"/a", b"a//b", b"a/b", b"ab", b"", b"..", b"%", b"a%guard", b"\xff\x00\r\n", "é*".encode()]
NUMBERS = [b"0", b"1", b"-1", b"41", b"9223372036854775807", b"-9223372036854775808"]
VALUES = [*NUMBERS, b"", b"007", b"+1", b"text", b"\x00\xff\r\n", b"long" * 200]
MISTAKES = [b"", b"abc", b"1.5", b"-1", b"0", b" 1", b"9223372036854775808", b"nx", b"XX", b"EX", b"GT", b"KEEPTTL"]
PATTERN_PARTS = [b"*", b"*", b"?", b"a", b"b", b"/", b".", b"%", b"[a/]", b"[^a]", b"[b-a]", b"\\*", b"\xc3", b"[a"]
# Expiry times lie so many seconds apart that the duration of the test cannot change their order or their rounding.
STEP = 10_000
# The unit in seconds of each command that returns a time, and whether that time is absolute.
TIMES = {b"TTL": (1, False), b"PTTL": (0.001, False), b"EXPIRETIME": (1, True), b"PEXPIRETIME": (0.001, True)}
FIELDS = [b"f", b"g", b"", b"\xff"]
RELAY = b"return redis.pcall(unpack(ARGV))"
# Checked in another order, or with results beyond the precision of Lua.
UNSCRIPTED = [b"GETEX", b"INCR", b"DECR", b"INCRBY", b"DECRBY", b"HINCRBY"]
SCRIPTS = [
    "return {1, 2.9, -2.9, 'a', true, false, {KEYS[1], ARGV}, {ok = 'fine'}, {err = 'MY error'}, nil, 1}",
    "return {redis.status_reply('A'), redis.error_reply('B c'), redis.error_reply('d'), redis.sha1hex('')}",
    "redis.call('set', KEYS[1], 0.1) return {redis.call('get', KEYS[1]), redis.call('set', KEYS[1], 2^53).ok}",
    "redis.call('set', KEYS[1], 'kept') redis.call('incr', KEYS[1]) redis.call('del', KEYS[1])",
    "return {pcall(redis.call, 'hget', KEYS[1], 'f')}",
    "redis.call('set', KEYS[1], #redis.call('time')) error('stop')",
    "return redis.call('set', KEYS[1], {})",
    "return redis.pcall('get').err ~= nil",
    "global = 1",
    "\n\nstring.format('%d', nil)",
    "\n\ntable.insert(nil, 1)",
    "\n\ntable.insert({}, 'x', 1)",
    "\n\ntable.concat(nil)",
    "\n\nunpack(nil)",
    "\n\nstring.find(nil, 'a')",
    "\n\nstring.match('a', '[')",
    "\n\nmath.random(2, 1)",
    "type(1)\n\nreturn 1 + nil",
    "local function count()\nreturn redis.call('incr', KEYS[1])\nend\nredis.call('set', KEYS[1], 'x') count()",
    "return {pcall(function()\nmath.max(1, {})\nend)}",
    "error({err = 'MY error'})",
    "return {type(redis.setresp), type(table.foreach), type(redis.nothing), redis.setresp(2)}",
    "return {redis.REDIS_VERSION:sub(1, 2), math.floor(redis.REDIS_VERSION_NUM / 65536)}",
    "return {redis.call('ping'), redis.call('ping', 'a'), redis.call('echo', 'b')}",
    "math.randomseed(-7) return {math.random(1000), math.random(5, 5000), tostring(math.random())}",
    "return {tostring(math.sinh(1) + math.cosh(1) + math.tanh(1)), collectgarbage(), type(collectgarbage('count'))}",
    "local t = {} for i = 1, 7999 do t[i] = KEYS[1] end return redis.call('exists', unpack(t))",
    "return (",
    "local t = {3, 1, 2} table.sort(t) table.insert(t, 1, 9) table.insert(t, 7) return {table.remove(t, 2), t}",
    "local t = {3, 1, 2} table.sort(t, function(a, b) return a > b end) table.remove(t) return table.concat(t, '-')",
    "return {('%5.2f %s'):format(1, 'a'), math.max(1, '3'), ('ab'):rep(2), string.char(65), unpack({1, 2, 3}, 2)}",
    "local t = {} for k, v in ('a=1, b=2'):gmatch('(%w+)=(%w+)') do t[#t + 1] = v .. k end return t",
    "return {('abc'):gsub('%w', {a = 1}), ('abc'):gsub('.', string.upper, 2), ('abc'):gsub('', '%0-')}",
    "return {{('a.b'):find('.', 1, true)}, {('abab'):find('(a)b', -2)}, (' a '):match('^%s*(.-)%s*$')}",
]


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.began = int(time.time())
        self.steps = self.random.sample(range(1, 300_000), 299_999)

    def time(self, option: bytes) -> bytes:
        seconds = self.steps.pop() * STEP * (-1 if self.random.random() < 0.1 else 1)
        seconds = max(seconds + self.began, 1) if option.endswith(b"AT") else seconds
        return b"%d" % (seconds * 1000 if option.startswith(b"P") else seconds)

    def command(self) -> list[bytes]:
        choose = self.random.choice
        key, value, keys = choose(KEYS), choose(VALUES), self.random.choices(KEYS, k=self.random.randint(1, 4))
        unit = choose([b"EX", b"PX", b"EXAT", b"PXAT"])
        lifetime = choose([[], [unit, self.time(unit)], [unit, self.time(unit)], [choose([b"KEEPTTL", b"PERSIST"])]])
        expire = choose([b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT"])
        setex = choose([b"SETEX", b"PSETEX"])
        fields = self.random.choices(FIELDS, k=len(keys))
        words = choose(
            [
                [b"SET", key, value, *lifetime],
                [b"set", key, value, *self.random.sample([b"NX", b"xx", b"GET"], choose([1, 1, 2])), *lifetime],
                [setex, key, self.time(setex), value],
                [choose([b"SETNX", b"GETSET"]), key, value],
                [choose([b"MSET", b"MSETNX"]), *(word for key in keys for word in (key, choose(VALUES)))],
                [choose([b"GET", b"GET", b"GETDEL", b"STRLEN", b"TYPE", b"PERSIST"]), key],
                [choose([b"MGET", b"MGET", b"EXISTS", b"DEL", b"UNLINK"]), *keys],
                [b"GETEX", key, *lifetime],
                [choose([b"INCR", b"DECR"]), key],
                [choose([b"INCRBY", b"DECRBY"]), key, choose(NUMBERS)],
                [
                    expire,
                    key,
                    self.time(expire),
                    *self.random.sample([b"NX", b"XX", b"GT", b"lt"], choose([0, 1, 1, 2])),
                ],
                [choose(list(TIMES)), key],
                [choose([b"RENAME", b"RENAMENX"]), key, choose(KEYS)],
                [b"GETRANGE", key, *self.random.choices([*NUMBERS, b"-3", b"-50"], k=2)],
                [choose([b"HSET", b"HMSET"]), key, *(word for name in fields for word in (name, choose(VALUES[:-1])))],
                [choose([b"HSETNX", b"HINCRBY"]), key, fields[0], choose(NUMBERS)],
                [choose([b"HGET", b"HEXISTS"]), key, fields[0]],
                [choose([b"HMGET", b"HDEL"]), key, *fields],
                [choose([b"HGETALL", b"HLEN", b"HKEYS", b"HVALS", b"DEL", b"DEL"]), key],
                choose([[b"PING"], [b"ECHO", value], [b"PING", value], [b"GET", key], [b"GET", key]]),
            ]
        )
        if self.random.random() < 0.1:
            at = self.random.randint(1, len(words))
            words[at : at + choose([0, 1])] = choose([[], [choose(MISTAKES)]])
        elif self.random.random() < 0.15 and words[0] not in [*TIMES, *UNSCRIPTED]:
            return [b"EVAL", RELAY, b"%d" % len(KEYS), *KEYS, *words]
        return words

    def pipeline(self) -> list[Command]:
        commands: list[Command] = []
        for _ in range(self.random.choice([1, 1, 3, 10])):
            chance = self.random.random()
            if chance < 0.1:
                queued = [self.command() for _ in range(self.random.randint(0, 5))]
                if chance < 0.05:
                    commands += [[b"EXISTS", *KEYS], [b"WATCH", *self.random.sample(KEYS, 4)], self.command()]
                commands += [[b"MULTI"], *queued, [self.random.choice([b"EXEC"] * 5 + [b"DISCARD"])]]
            elif chance < 0.2:
                pattern = b"".join(self.random.choices(PATTERN_PARTS, k=self.random.randint(1, 3)))
                # Redis versions disagree on whether several stars match the empty key.
                pattern = pattern.replace(b"**", b"*?")
                scan = [b"SCAN", b"0", b"MATCH", pattern, b"COUNT", b"1000"]
                # Redis counts an expired key until it is read.
                commands.append([b"EXISTS", *KEYS])
                commands.append(self.random.choice([[b"KEYS", pattern], scan, [b"DBSIZE"]]))
            else:
                commands.append(self.command())
        return commands

    def normalize(self, name: bytes, reply: Reply, queued: list[bytes]) -> Reply:
        """Rounds times, and sorts listings."""
        kind, content = reply
        if isinstance(content, bytes):
            if name in TIMES and kind == b":" and int(content) >= 0:
                unit, absolute = TIMES[name]
                return kind, b"%d steps" % round((int(content) * unit - self.began * absolute) / STEP)
            return reply
        if name == b"EXEC":
            return kind, [self.normalize(name, item, []) for name, item in zip(queued, content, strict=True)]
        if name == b"SCAN":
            return kind, [content[0], self.normalize(b"KEYS", content[1], [])]
        return kind, sorted(content) if name == b"KEYS" else content


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def pair(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[tuple[int, int, int]]:
    """The protocol version and the ports of kvdb and Redis. RESP2 gets a standalone peer, and RESP3 a fleet."""
    if request.param == 2:
        node = cluster.add()
        node.flags += ["--redis-local-conditions", "true"]
        node.start()
    else:
        node = cluster.fleet(3)[0]
    with redis_server("--notify-keyspace-events", "KE$g") as port:
        yield request.param, node.redis_port, port


def connect(protocol: int, port: int) -> closing[Connection]:
    connection = Connection(port)
    assert connection.call(f"HELLO {protocol}")[0] == (b"%" if protocol == 3 else b"*")
    return closing(connection)


def has_no_string(reply: Reply) -> bool:
    return reply[0] in b"$_" or reply[1][:9] == b"WRONGTYPE"


def test_random_commands_get_the_replies_of_redis(pair: tuple[int, int, int]) -> None:
    protocol, *ports = pair
    generator, sent, kinds = Generator(SEED * 10 + protocol), 0, set()
    with connect(protocol, ports[0]) as kvdb, connect(protocol, ports[1]) as redis:
        while sent < COMMANDS:
            commands = generator.pipeline()
            queued: list[bytes] = []
            for words, ours, theirs in zip(commands, kvdb.pipeline(commands), redis.pipeline(commands), strict=True):
                name = words[0].upper()
                sent += 1
                kinds.add(theirs[0])
                # Redis checks the time of GETEX only if the key has a string.
                if name == b"GETEX" and ours[0] == b"-" and has_no_string(theirs):
                    continue
                if name == b"EXEC" and isinstance(ours[1], list) and isinstance(theirs[1], list):
                    for at, (queued_name, item) in enumerate(zip(queued, theirs[1], strict=True)):
                        if queued_name == b"GETEX" and has_no_string(item) and ours[1][at][0] == b"-":
                            ours[1][at] = item
                expected = generator.normalize(name, theirs, queued)
                assert generator.normalize(name, ours, queued) == expected, f"command {sent}: {words!r:.300}"
                queued = [*queued, name] if theirs == (b"+", b"QUEUED") else [] if name == b"MULTI" else queued
    assert kinds == {b"+", b"-", b":", b"*", b"bulk", *([b"_", b"%"] if protocol == 3 else [b"$"])}


def test_connection_commands_and_notifications_match_redis(pair: tuple[int, int, int]) -> None:
    protocol, *ports = pair
    later = (int(time.time()) + 100 * STEP) * 1000
    script = (
        "EXEC; DISCARD; MULTI; EXEC; SELECT x; SELECT 0; HELLO 4; HELLO x; HELLO 3 x; CLIENT GETNAME;"
        "CLIENT SETNAME app; CLIENT GETNAME; CLIENT SETNAME é; CLIENT SETNAME; SCAN x; SCAN 0 COUNT 0; SCAN 0 MATCH;"
        f"SET t 1 PXAT {later + 499}; EXPIRETIME t; PEXPIREAT t {later + 500}; EXPIRETIME t; INCR t; PEXPIRETIME t;"
        "HSET h f 1; SCAN 0 TYPE hash; WATCH h; DEL h; UNWATCH; MULTI; WATCH h; UNWATCH; EXEC; CONFIG GET maxmemory;"
        "SET w 1; WATCH w; GETEX w PERSIST; MULTI; DEL w; EXEC;"
        "SCRIPT LOAD return(1); SCRIPT EXISTS 00; EVALSHA 00 0; EVAL return(1) 1; EVAL return(1) -1; SCRIPT LOAD;"
        "SCAN 0 TYPE list; SCAN 0 TYPE string; FLUSHDB x; FLUSHDB ASYNC; DBSIZE; UNSUBSCRIBE; PUNSUBSCRIBE x"
    )

    def transcript(port: int) -> list[Reply]:
        with connect(protocol, port) as client, connect(protocol, port) as subscriber:
            replies = [client.call(line) for line in script.split(";")]
            client.socket.sendall(rb"""MSET a "b c\x41\n\"" 'd\'' e"f" """ + b"\r\n")
            replies += [client.receive(), client.call("MGET a d'"), client.call("RESET"), client.call("CLIENT GETNAME")]
            for line in ["SUBSCRIBE __keyspace@0__:n/1", "PSUBSCRIBE __key*@0__:[nd]*", "PING", "PING text"]:
                replies.append(subscriber.call(line))
            for line, messages in [("SET n/1 1", 2), ("DEL n/1", 3)]:
                replies += [client.call(line), *(subscriber.receive() for _ in range(messages))]
            return replies + [subscriber.call(line) for line in ["UNSUBSCRIBE", "PUNSUBSCRIBE", "GET n/1", "QUIT"]]

    assert transcript(ports[0]) == transcript(ports[1])


def test_scripts_get_the_results_of_redis(pair: tuple[int, int, int]) -> None:
    protocol, *ports = pair
    with connect(protocol, ports[0]) as kvdb, connect(protocol, ports[1]) as redis:
        for source in SCRIPTS:
            commands = [[b"EVAL", source.encode(), b"1", b"k/", b"\xff"], [b"GET", b"k/"]]
            assert kvdb.pipeline(commands) == redis.pipeline(commands), source
