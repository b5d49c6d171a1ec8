// Cases that need an exact order of events, against a mock of `fetch`. tests/e2e/test_javascript_node.py runs them.

import assert from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { connect } from "kvdb-client";

const { ReadableStream, Response, TextEncoder, URL } = globalThis;

/** A server whose watch sends what the test tells it to. */
class Mock {
  watches = [];
  large = new Map();
  gets = 0;

  constructor(t) {
    this.db = connect("http://127.0.0.1:7070", { fetch: async (url) => this.respond(new URL(url)) });
    t.after(() => this.db.close());
  }

  respond({ pathname, searchParams }) {
    if (pathname.endsWith("/keys")) {
      const dot = this.large.get(searchParams.get("key"));
      this.gets++;
      return new Response(dot, { headers: { "kvdb-dot": dot } });
    }
    if (!pathname.endsWith("/watch")) return new Response("");
    const body = new ReadableStream({
      start: (stream) => this.watches.push({ from: searchParams.get("from"), stream }),
    });
    return new Response(body, { headers: { "content-type": "text/event-stream" } });
  }

  send(event, data = {}, id = "cursor") {
    const text = `event: ${event}\ndata: ${JSON.stringify(data)}\n${id ? `id: ${id}\n` : ""}\n`;
    this.watches.at(-1).stream.enqueue(new TextEncoder().encode(text));
  }

  put(key, value, batchEnd, id) {
    this.send("put", { key, value, encoding: "utf8", dot: "a-1", batch_end: batchEnd }, id);
  }

  /** Returns the contents that the map has shown, from its empty listing on. */
  async follow() {
    const opening = this.db.localMap();
    await until(() => this.watches.length);
    this.send("listed");
    const shown = [];
    (await opening).subscribe((entries) => {
      const contents = [...entries.values()].map((entry) => `${entry.key}=${entry.text}`).join();
      if (contents !== shown.at(-1)) shown.push(contents);
    });
    return shown;
  }
}

async function until(condition) {
  while (!condition()) await setImmediate();
}

test("a map keeps half a batch pending across a reconnection", async (t) => {
  const mock = new Mock(t);
  const shown = await mock.follow();
  mock.put("/a", "1", false, "half");
  mock.send("end");
  await until(() => mock.watches.length === 2);
  mock.put("/b", "1", true);
  await until(() => shown.length > 1);
  assert.deepEqual([shown, mock.watches[1].from], [["", "/a=1,/b=1"], "half"]);
});

test("a reset discards pending events, and a listing replaces the contents", async (t) => {
  const mock = new Mock(t);
  const shown = await mock.follow();
  mock.put("/old", "1", true);
  mock.put("/half", "1", false);
  mock.send("reset");
  await until(() => mock.watches.length === 2);
  // An older server marks no batch.
  mock.put("/b", "1", undefined, null);
  mock.put("/c", "1", undefined, null);
  mock.send("listed");
  mock.put("/a", "1", undefined);
  await until(() => shown.length > 3);
  assert.deepEqual(shown, ["", "/old=1", "/b=1,/c=1", "/a=1,/b=1,/c=1"]);
});

test("a batch waits for the next one if that has replaced its large value", async (t) => {
  const mock = new Mock(t);
  const shown = await mock.follow();
  mock.large.set("/large", "a-2");
  for (const dot of ["a-1", "a-2"]) {
    mock.put("/small", dot, false);
    mock.send("put", { key: "/large", dot, length: 70_000, batch_end: true });
  }
  await until(() => shown.length > 1);
  assert.deepEqual([shown, mock.gets], [["", "/large=a-2,/small=a-2"], 1]);
});

test("a map lists again if no batch ends", async (t) => {
  const mock = new Mock(t);
  const shown = await mock.follow();
  for (let count = 0; count <= 32_768; count++) mock.put("/a", "1", false);
  await until(() => mock.watches.length === 2);
  assert.deepEqual([shown, mock.watches[1].from], [[""], "list"]);
});

test("a download is checked at every length of the last block", async () => {
  for (let length = 0; length < 200; length++) {
    const content = randomBytes(length);
    const sha256 = createHash("sha256").update(content).digest("hex");
    const headers = { "kvdb-length": length, "kvdb-sha256": sha256, "kvdb-version": "v", "kvdb-modified-ms": 1 };
    const db = connect("127.0.0.1:7070", { fetch: async () => new Response(content, { headers }) });
    assert.equal((await db.getFile("/file")).size, length);
    await db.close();
  }
});

test("a mistake is named before anything is sent", async () => {
  const db = connect("127.0.0.1:7070", { fetch: () => assert.fail("sent"), retryForMs: 0 });
  await assert.rejects(db.put("/a", "", { if_match: "a-1" }), /unknown option if_match/);
  await assert.rejects(db.batch([{ put: "/a", value: "", ifabsent: true }]), /unknown option ifabsent/);
  await assert.rejects(db.batch([["/a", ""]]), /an op must be/);
  await assert.rejects(db.put("/a", { done: true }), /JSON.stringify/);
  await assert.rejects(db.put("/a", "", { seen: "a-1" }), /seen must be an array/);
  await assert.rejects(db.put("/a", "", { ifMatch: null }), /not a dot/);
  await assert.rejects(db.get("/\ud800"), /surrogate/);
  await assert.rejects(db.deletePrefix(), /must be a string/);
  await assert.rejects(db.touch("/a"), /TTL must be/);
  await assert.rejects(db.subscribe({ ticket: "" }), /must be a string/);
  await assert.rejects(db.removeSubscriber(".."), /peer id or name/);
});

/** A client whose node is wherever `node` says. Every other URL refuses connections. */
function located(t, node, locate = () => node, options = {}) {
  const requests = [];
  const fetch = async (url, { headers }) => {
    const { origin } = new URL(url);
    requests.push(`${origin} ${headers.authorization}`);
    if (origin !== node.url)
      throw new TypeError("fetch failed", { cause: Object.assign(new Error(), { code: "ECONNREFUSED" }) });
    if (headers.authorization === `Bearer ${node.token}`) return Response.json({ deleted: 1, tickets: [] });
    const problem = {
      status: 401,
      code: "unauthorized",
      detail: "unknown token",
      outcome: "not_written",
      retry: false,
    };
    return Response.json(problem, { status: 401 });
  };
  const db = connect(locate, { fetch, ...options });
  t.after(() => db.close());
  return { db, requests };
}

test("a client follows a new URL or token, and sends neither with the other's old value", async (t) => {
  const node = { url: "http://127.0.0.1:1", token: "first" };
  const locate = t.mock.fn(() => node);
  const { db, requests } = located(t, node, locate);
  await Promise.all([db.tickets(), db.tickets()]);
  Object.assign(node, { url: "http://127.0.0.1:2", token: "second" });
  await db.tickets();
  node.token = "third";
  await db.deletePrefix("/");
  await db.database("other").tickets();
  const pairs = ["1 Bearer first", "2 Bearer second", "2 Bearer third"].map((pair) => `http://127.0.0.1:${pair}`);
  assert.deepEqual([[...new Set(requests)], locate.mock.callCount()], [pairs, 4]);
});

test("a refused token is final if the function returns it again", async (t) => {
  const node = { url: "http://127.0.0.1:1", token: "right" };
  const { db, requests } = located(t, node, () => ({ ...node, token: "wrong" }));
  await assert.rejects(db.get("/a"), { code: "unauthorized", retry: false });
  assert.equal(requests.length, 1);
});

test("nothing is sent to a lost address while the function fails", async (t) => {
  const node = { url: "http://127.0.0.1:1", token: "first" };
  const locate = t.mock.fn(() => assert.fail("the application is restarting"));
  locate.mock.mockImplementationOnce(() => ({ ...node, url: "http://127.0.0.1:2" }));
  const { db, requests } = located(t, node, locate, { retryForMs: 300 });
  await assert.rejects(db.put("/a", ""), { message: /is restarting/, outcome: "not_written", retry: true });
  assert.equal(requests.length, 1);
  locate.mock.mockImplementation(() => node.url);
  await assert.rejects(db.get("/a"), /must return { url, token }/);
  locate.mock.mockImplementation(() => node);
  assert.deepEqual(await db.tickets(), []);
});

test("a function that hangs outlasts no deadline, and is called again", async (t) => {
  const node = { url: "http://127.0.0.1:1", token: "first" };
  const locate = t.mock.fn(() => node);
  locate.mock.mockImplementationOnce(() => new Promise(() => undefined));
  const { db } = located(t, node, locate, { retryForMs: 60_000 });
  await assert.rejects(db.get("/a", { deadlineMs: 100 }), /waiting for the server's address/);
  assert.deepEqual(await db.tickets(), []);
  assert.throws(() => connect(locate, { token: "first" }), /remove the option token/);
});
