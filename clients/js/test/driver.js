// The driver of the conformance suite; see tests/e2e/conformance/driver.py.

import { Buffer } from "node:buffer";
import { createReadStream, openAsBlob, readFileSync } from "node:fs";
import { open, stat } from "node:fs/promises";
import { stdin, stdout } from "node:process";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { setImmediate } from "node:timers/promises";

import { Client, ConditionFailed, connect, downloadFile, KvdbError, MaybeWritten, uploadFile } from "kvdb-client/node";

const objects = [];
const agents = [];

const camelCase = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const snakeCase = (name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
const keep = (object) => ({ handle: objects.push(object) - 1 });
const entry = (found) =>
  found && { key: found.key, value: found.value, dot: found.dot, expiresMs: found.expiresMs, author: found.author };
const batchOp = ({ op, key, ...rest }) => ({ [op]: key, ...rest });

function decode(name, field) {
  if (name === "value") return Buffer.from(field, "base64");
  if (name === "amount") return BigInt(field);
  if (field?.constructor !== Object) return field;
  const given = Object.entries(field).filter(([, value]) => value !== null);
  return Object.fromEntries(given.map(([key, value]) => [camelCase(key), value]));
}

function encode(result) {
  if (result instanceof Error) return encode(describe(result));
  if (result instanceof Uint8Array) return JSON.stringify(Buffer.from(result).toString("base64"));
  if (Array.isArray(result)) return `[${result.map(encode).join()}]`;
  if (typeof result === "bigint") return String(result);
  if (result?.constructor !== Object) return JSON.stringify(result ?? null);
  const fields = Object.entries(result).map(([name, field]) => `${JSON.stringify(snakeCase(name))}:${encode(field)}`);
  return `{${fields.join()}}`;
}

function describe(error) {
  const { code, outcome, retry, final, request, message, reason, results } =
    error instanceof KvdbError ? error : new KvdbError(error.message);
  const condition = error instanceof ConditionFailed ? [error.key, error.reason, error.current] : null;
  const kind = condition ? "condition_failed" : error instanceof MaybeWritten ? "maybe_written" : "other";
  return { kind, code, outcome, retry, final, request, message, condition, reason, results };
}

/** Node's own `fetch` takes no certificates. */
async function fetchWithTls(ca, cert, key) {
  const { Agent, fetch } = await import("undici");
  const read = (path) => path && readFileSync(path);
  const dispatcher = new Agent({ allowH2: false, connect: { ca: read(ca), cert: read(cert), key: read(key) } });
  agents.push(dispatcher);
  return (url, init) => fetch(url, { ...init, dispatcher });
}

async function churn(db, key, limit) {
  for (let index = 0; index < limit; index++) {
    (await db.watch(key)).close();
    for (const call of ["get", "watch", "localMap"]) {
      const controller = new AbortController();
      const started = db[call](key, { signal: controller.signal }).catch(() => undefined);
      for (let step = 0; step < index; step++) await setImmediate();
      controller.abort();
      await started;
    }
  }
}

async function countSiblings(db, key) {
  const watch = await db.watch(key, { exact: true });
  const found = [await db.get(key), await db.head(key), ...(await db.getMany([key])), ...(await db.siblings(key))];
  found.push(...(await db.list().toArray()), (await watch.next()).value.entry);
  return found.filter((read) => read.key === key).map((read) => read.siblings);
}

async function nextEvent(watch) {
  const { value: event } = await watch.next();
  if (!event) return null;
  const { kind, key = "", cursor, entry } = event;
  const value = entry?.value.length === entry?.size ? entry?.value : null;
  return { kind, key, value, dot: entry?.dot, expiresMs: entry?.expiresMs, cursor };
}

async function execute(on, { op, key, value, ...options }) {
  const { ops, keys, ticket, peer, path, stream, ...rest } = options;
  switch (op) {
    case "connect": {
      const { servers, retryMs, ca, cert, certKey, ...others } = options;
      return keep(
        connect(servers, { retryForMs: retryMs, fetch: ca && (await fetchWithTls(ca, cert, certKey)), ...others }),
      );
    }
    case "reset":
      for (const object of objects.splice(0)) if (object instanceof Client) await object.close();
      for (const agent of agents.splice(0)) await agent.destroy();
      return null;
    case "database":
      return keep(on.database(options.database));
    case "get":
      return entry(await on.get(key, options));
    case "siblings":
      return (await on.siblings(key, options)).map(entry);
    case "get_many":
      return (await on.getMany(keys, rest)).map(entry);
    case "head": {
      const found = await on.head(key, options);
      return found && [found.dot, found.size, found.expiresMs];
    }
    case "list":
      return (await on.list(key, options).toArray()).map(entry);
    case "scan":
      return (await on.list(key, options).toArray()).map((found) => [found.key, found.size, found.text]);
    case "conflicts":
      return (await on.conflicts(key, options).toArray()).map((found) => [found.key, found.siblings]);
    case "put":
      return on.put(key, value, options);
    case "delete":
    case "counter":
    case "delete_prefix":
    case "delete_file":
    case "delete_uploads":
      return on[camelCase(op)](key, options);
    case "touch":
      return on.touch(key, options.ttlMs ?? null, options);
    case "add": {
      const { amount, ...others } = options;
      return on.add(key, amount, others);
    }
    case "batch":
    case "write_many":
      return on[camelCase(op)](ops.map(batchOp), rest);
    case "update":
      return { value: await on.update(key, (old) => Buffer.concat([old?.value ?? Buffer.of(), value]), options) };
    case "resolve": {
      const merged = await on.resolve(key, (all) => Buffer.concat(all.map((one) => one.value).sort(Buffer.compare)));
      return merged && { value: merged };
    }
    case "put_all":
      return Promise.all(keys.map((name) => on.put(name, name)));
    case "together":
      for (const request of options.unawaited ?? []) execute(on, request).catch(() => undefined);
      return Promise.all(ops.map((request) => execute(on, request)));
    case "cancelled_get":
      return on.get(key, { signal: AbortSignal.timeout(options.waitMs) }).then(
        () => true,
        (error) => (error.name === "TimeoutError" ? false : Promise.reject(error)),
      );
    case "churn":
      return churn(on, key, options.limit);
    case "count_siblings":
      return countSiblings(on, key);
    case "author_names":
      return (await on.siblings(key)).map((found) => found.authorName);
    case "watch":
    case "local_map":
      return keep(await on[camelCase(op)](key, options));
    case "next":
      return nextEvent(on);
    case "next_count": {
      const { value: event } = await on.next();
      return [event.key, event.entry.siblings];
    }
    case "snapshot":
      return [...on.snapshot().values()].map(entry);
    case "backlog":
      return "timeoutMs" in options ? on.waitSent(options.timeoutMs) : on.backlog();
    case "share":
      return (await on.share(options)).ticket;
    case "subscribe":
    case "revoke_ticket":
      return on[camelCase(op)](ticket, rest);
    case "make_read_only":
    case "remove_subscriber":
      return on[camelCase(op)](peer);
    case "close":
    case "pause":
    case "tickets":
    case "subscribers":
    case "unsubscribe":
    case "empty_trash":
      return on[camelCase(op)](options);
    case "trash":
      return (await on.trash(key, options).toArray()).map(({ key, value, loss, change, removerName }) => ({
        key,
        value,
        loss,
        change,
        removerName,
      }));
    case "undo":
    case "undo_prefix": {
      const { sinceMs, withinMs, ...others } = options;
      const since = sinceMs ? new Date(sinceMs) : withinMs;
      return on[camelCase(op)](key, { since, ...others });
    }
    case "put_file":
      if (!stream) return uploadFile(on, key, path, rest);
      return on.putFile(
        key,
        (await stat(path)).isFile() ? await openAsBlob(path) : Readable.toWeb(createReadStream(path)),
        rest,
      );
    case "get_file": {
      if (!stream) return downloadFile(on, key, path, rest);
      const file = await open(path, "w");
      return on.streamFile(key, (piece) => file.writeFile(piece), rest).finally(() => file.close());
    }
    case "files":
      return on.files(key).toArray();
    default:
      throw new Error(`the driver lacks the op ${op}`);
  }
}

for await (const line of createInterface(stdin)) {
  // JSON.parse would round a large amount.
  const { on, ...request } = JSON.parse(line.replace(/"amount": (-?\d+)/, '"amount": "$1"'), decode);
  const response = await execute(objects[on], request).then(
    (ok) => ({ ok }),
    (error) => ({ error }),
  );
  stdout.write(`${encode(response)}\n`);
}
