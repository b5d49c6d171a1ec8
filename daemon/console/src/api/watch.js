// Uses a watch as a change signal. The watch closes at its first event, so a busy database cannot flood the browser.

/** @import { Database } from "./database.js" */

/** A watch does not report losing siblings. This also frees the connection of a hidden tab. */
const MAX_WAIT_MS = 5000;

/**
 * Runs `load`, then waits until something under the folder may have changed since `load` began.
 * @type {(database: Database, folder: string, load: () => Promise<void>, signal: AbortSignal) => Promise<void>}
 */
export async function loadAndAwaitChange(database, folder, load, signal) {
  const done = new AbortController();
  const watching = AbortSignal.any([signal, done.signal]);
  // If the watch fails, the caller falls back to polling, and `load` reports any lasting error.
  const watch = await database.read("watch", { prefix: folder, keys_only: true }, watching).catch(() => null);
  const changed = watch?.body && firstEvent(watch.body).catch(() => null);
  const timer = setTimeout(() => done.abort(), MAX_WAIT_MS);
  try {
    await load();
    await changed;
  } finally {
    clearTimeout(timer);
    done.abort();
  }
}

/** @param {ReadableStream<BufferSource>} body */
async function firstEvent(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let received = "";
  while (!/^event:/m.test(received)) {
    const { done, value } = await reader.read();
    if (done) return;
    received += value;
  }
  await reader.cancel();
}
