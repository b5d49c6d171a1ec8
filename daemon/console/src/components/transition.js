// Replaces the page without flicker, and carries focus and scroll position over to its list.

/** How long the old page stays while the new one loads. */
const HOLD_MS = 300;

/** @type {(container: HTMLElement, page: HTMLElement, signal: AbortSignal) => void} */
export function transition(container, page, signal) {
  const scrollTop = container.querySelector(".entries")?.scrollTop ?? 0;
  if (container.contains(document.activeElement)) container.focus({ preventScroll: true });
  container.firstElementChild?.setAttribute("inert", "");

  function show() {
    if (!signal.aborted && !page.isConnected) container.replaceChildren(page);
  }

  function showLoaded() {
    show();
    const entry = page.querySelector(".entries [tabindex='0']");
    if (!(entry instanceof HTMLElement)) return;
    entry.parentElement?.scrollTo(0, scrollTop);
    entry.scrollIntoView({ block: "nearest" });
    if (document.activeElement === container) entry.focus();
  }

  setTimeout(show, HOLD_MS);
  page.addEventListener("loaded", showLoaded, { once: true, signal });
}
