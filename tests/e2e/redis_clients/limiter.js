// Asks a rate limiter once for each line of input, and prints the number of attempts. The argument is the port.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { Redis } from "ioredis";
import { RateLimiterRedis, RateLimiterRes } from "rate-limiter-flexible";

const POINTS = 3;
const storeClient = new Redis(Number(process.argv[2]), "127.0.0.1");
const limiter = new RateLimiterRedis({ storeClient, points: POINTS, duration: 3600 });

for await (const _ of createInterface({ input: process.stdin })) {
  const [outcome] = await Promise.allSettled([limiter.consume("login")]);
  const result = outcome.status === "fulfilled" ? outcome.value : outcome.reason;
  assert(result instanceof RateLimiterRes, result);
  assert.equal(outcome.status === "fulfilled", result.consumedPoints <= POINTS);
  assert(result.msBeforeNext > 0);
  console.log(String(result.consumedPoints));
}
storeClient.disconnect();
