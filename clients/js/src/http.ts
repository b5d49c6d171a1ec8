/**
 * Under Node, sends requests through `node:http` and `node:https`. The global `fetch` has no option against two faults:
 *
 * - Over TLS it negotiates HTTP/2, where an abort resets only one stream. Retries would then reuse a dead connection.
 * - With `NODE_USE_ENV_PROXY`, it gives a request to this machine, and its token, to the web proxy.
 */

import type { Agent, IncomingMessage } from "node:http";

import { builtin } from "./builtin.js";

const LOOPBACK = /^http:\/\/(localhost|127(\.\d+){3}|\[::1\])(:\d+)?(\/|$)/i;
/** A server closes idle connections after 30 s. */
const MAX_IDLE_MS = 4000;
const STATUSES_WITHOUT_BODY = [204, 205, 304];

let directAgent: Agent | undefined;

/** Whether {@link defaultFetch} reaches a URL on this machine, and never through a web proxy. */
export function isDirect(url: string): boolean {
  return LOOPBACK.test(url) && builtin("node:http") !== undefined;
}

/** As `fetch`, for the options that this client uses. Under Node, it follows no redirect. */
export function defaultFetch(url: string, init: RequestInit): Promise<Response> {
  const http = builtin(/^https:/i.test(url) ? "node:https" : "node:http");
  const stream = builtin("node:stream");
  if (!http || !stream) return fetch(url, init);
  // Other requests use Node's global agents, which have the proxy settings and close idle connections after 5 s.
  const agent = isDirect(url) ? (directAgent ??= new http.Agent({ keepAlive: true, timeout: MAX_IDLE_MS })) : undefined;
  const { method, body } = init;
  const signal = init.signal ?? undefined;
  // The server stops a deletion whose client has gone only if it names itself.
  const headers: Record<string, string> = { "user-agent": "kvdb-js", ...(init.headers as Record<string, string>) };
  if (body instanceof Blob) headers["content-length"] = String(body.size);
  if (body instanceof Uint8Array) headers["content-length"] = String(body.length);
  return new Promise<IncomingMessage>((resolve, reject) => {
    signal?.throwIfAborted();
    const request = http.request(url, { method, headers, agent }, resolve).on("error", reject);
    const abort = () => {
      const error = new Error("the request was aborted");
      request.destroy(error);
      // A request that waits for a proxy's tunnel has no socket yet, so it would report the error only after that wait.
      reject(error);
    };
    signal?.addEventListener("abort", abort);
    request.on("close", () => signal?.removeEventListener("abort", abort));
    if (body instanceof Blob || body instanceof ReadableStream) {
      const pieces = (body instanceof Blob ? body.stream() : body) as AsyncIterable<Uint8Array>;
      // A server that refuses an upload does not read the rest.
      request.on("response", (response) => response.on("end", () => request.writableEnded || abort()));
      stream.pipeline(pieces, request, (error) => error && reject(error));
    } else {
      request.end(body ?? undefined);
    }
  }).then((response) => {
    const status = response.statusCode ?? 0;
    const isEmpty = method === "HEAD" || STATUSES_WITHOUT_BODY.includes(status);
    if (isEmpty) response.resume();
    const content = isEmpty ? null : (stream.Readable.toWeb(response) as ReadableStream<Uint8Array>);
    return new Response(content, { status, headers: response.headers as Record<string, string> });
  });
}
