/** Independent reads and writes that share requests. Each write has its own request id, retries and outcome. */

import { type ChangeOptions, changing, jsonBody, newRequest, reading, type ReadOptions } from "./call.js";
import { encodeText } from "./encoding.js";
import {
  conclude,
  ConditionFailed,
  fromProblem,
  isTemporary,
  KvdbError,
  MaybeWritten,
  type Problem,
} from "./errors.js";
import {
  checkedKey,
  checkedList,
  decodeWritten,
  encodeOp,
  Entry,
  type EntryRecord,
  normalKey,
  type Op,
  required,
  type Written,
  type WrittenRecord,
} from "./model.js";
import type { Reply, Server } from "./server.js";
import type { Transport } from "./transport.js";

const MAX_PAGE_ITEMS = 256;
/** A larger write gets a request of its own. */
const MAX_PAGE_BYTES = 1 << 20;

export async function getMany(
  transport: Transport,
  keys: Iterable<string>,
  options: ReadOptions,
): Promise<(Entry | null)[]> {
  const names = checkedList(keys, "the keys").map(checkedKey);
  const call = { method: "POST", route: "get-many", ...reading(options, {}) };
  const entries: (Entry | null)[] = [];
  while (entries.length < names.length) {
    const page = names.slice(entries.length, entries.length + MAX_PAGE_ITEMS);
    const found = await transport.send({ ...call, body: jsonBody({ keys: page }) }, async (reply) => {
      const { results } = await reply.json<{ results: { found?: EntryRecord; error?: Problem }[] }>();
      // Large values end the results early.
      required(results[0], "results");
      return results.map((result, index) => {
        if (result.error) throw fromProblem(result.error);
        return result.found ? new Entry(normalKey(required(page[index], "key")), result.found) : null;
      });
    });
    entries.push(...found);
  }
  return entries;
}

class Write {
  readonly #request = newRequest();
  readonly json: string;
  result: Written | KvdbError = new KvdbError("not sent, because earlier writes failed or took too long", {
    retry: true,
  });
  #isUnknown = false;

  constructor(op: Op) {
    this.json = JSON.stringify({ op: encodeOp(op), request: this.#request });
  }

  record(result: Written | KvdbError): void {
    if (result instanceof KvdbError) this.#isUnknown ||= result.outcome !== "not_written";
    this.result = result instanceof KvdbError ? conclude(result, this.#request, this.#isUnknown) : result;
  }
}

function* pages(writes: Write[]): Generator<Write[]> {
  let page: Write[] = [];
  let size = 0;
  for (const write of writes) {
    if (page.length === MAX_PAGE_ITEMS || (page.length && size + write.json.length > MAX_PAGE_BYTES)) {
      yield page;
      page = [];
      size = 0;
    }
    page.push(write);
    size += write.json.length;
  }
  if (page.length) yield page;
}

/** Throws if any write has failed. The error's outcome covers all writes. */
function checkWrites(results: (Written | KvdbError)[]): Written[] {
  const errors = results.filter((result) => result instanceof KvdbError);
  const [first] = errors;
  if (!first) return results as Written[];
  const total = results.length;
  const absent = errors.filter((error) => error.outcome === "not_written").length;
  const unknown = errors.filter((error) => error.outcome === "maybe_written").length;
  const written = total - absent - unknown;
  const counts = `${written} written, ${unknown} maybe written, ${absent} not written`;
  const cause = first.message.replace("; nothing was written", "");
  const message = `${errors.length} of ${total} writes failed (${counts}); first error: ${cause}`;
  const code = errors.every((error) => error.code === first.code) ? first.code : null;
  const retry = errors.every((error) => error.retry);
  if (absent < total) {
    const outcome = written === total ? "written" : "maybe_written";
    throw Object.assign(new MaybeWritten(message, { code, outcome, retry }), { results });
  }
  if (code && first instanceof ConditionFailed) {
    const { key, reason, current } = first;
    throw Object.assign(new ConditionFailed(message, { code, retry }), { key, reason, current, results });
  }
  throw Object.assign(new KvdbError(message, { code, retry }), { results });
}

export async function writeMany(transport: Transport, ops: Iterable<Op>, options: ChangeOptions): Promise<Written[]> {
  const writes = checkedList(ops, "the ops").map((op) => new Write(op));
  const shared = changing(options, {});
  for (let pending of pages(writes)) {
    const headers = transport.current.processHeader;
    const call = () => {
      const body = encodeText(`{"writes":[${pending.map((write) => write.json).join()}]}`);
      return { method: "POST", route: "write-many", ...shared, headers, body };
    };
    const read = async (reply: Reply) => {
      const { results } = await reply.json<{ results: { written?: WrittenRecord; error?: Problem }[] }>();
      if (results.length !== pending.length) throw new RangeError("it has the wrong number of results");
      transport.observe(reply.server, results.find((result) => result.written?.served_by)?.written?.served_by);
      return results.map(({ written, error }) =>
        error ? fromProblem(error) : decodeWritten(required(written, "result")),
      );
    };
    const attempt = async (server: Server) => {
      const results = await transport.attempt(server, call(), read).catch((error: unknown) => {
        if (!(error instanceof KvdbError)) throw error;
        return pending.map(() => error);
      });
      pending.forEach((write, index) => write.record(required(results[index], "result")));
      pending = pending.filter((_, index) => isTemporary(results[index]));
      const failure = results.find(isTemporary);
      if (failure instanceof KvdbError) throw failure;
    };
    try {
      await transport.retry(call(), attempt);
    } catch (error) {
      // Each write has recorded its own error.
      if (error instanceof KvdbError) break;
      throw error;
    }
  }
  return checkWrites(writes.map((write) => write.result));
}
