// Repeats a task while the tab is visible. Runs never overlap.

/** @type {(task: () => Promise<void>, pauseMs: number, signal: AbortSignal) => Promise<void>} */
export async function poll(task, pauseMs, signal) {
  while (!signal.aborted) {
    if (!document.hidden) await task();
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
  }
}
