// Uses ioredis with its default settings against REDIS_URL.

import assert from "node:assert/strict";
import { once } from "node:events";
import { Redis } from "ioredis";

assert(process.env.REDIS_URL, "REDIS_URL is not set");
const client = new Redis(process.env.REDIS_URL);
const subscriber = client.duplicate();

await subscriber.subscribe("__keyspace@0__:lock");
const message = once(subscriber, "message");
assert.equal(await client.set("lock", "a", "EX", 3600, "NX"), "OK");
assert.equal(await client.set("lock", "b", "NX"), null);
assert.deepEqual(await message, ["__keyspace@0__:lock", "set"]);

assert.deepEqual(await client.multi().incr("n").expire("n", 3600).mget("n", "none").exec(), [
  [null, 1],
  [null, 1],
  [null, ["1", null]],
]);

const keys = Array.from({ length: 1000 }, (_, n) => `key:${n}`).sort();
await Promise.all(keys.map((key) => client.set(key, key)));
assert.deepEqual((await client.scanStream({ match: "key:*" }).toArray()).flat().sort(), keys);
await assert.rejects(client.lpush("list", "a"), /'lpush': unsupported/);

await Promise.all([client.quit(), subscriber.quit()]);
console.log("done");
