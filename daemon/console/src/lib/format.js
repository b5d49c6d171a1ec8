// Formats numbers, times and identifiers for display.

const INTEGER = new Intl.NumberFormat("en");
const ROUNDED = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const DATE = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
const MAX_DATE_MS = 8.64e15;

export const NONE = "–";
export const integer = INTEGER.format;
export const rounded = ROUNDED.format;

/** @type {(count: number, noun: string) => string} */
export const plural = (count, noun) => `${integer(count)} ${noun}${count === 1 ? "" : "s"}`;

/** @param {number} bytes */
export function size(bytes) {
  if (bytes < 1024) return `${bytes} B`;
  if (bytes >= 2 ** 30) return `${rounded(bytes / 2 ** 30)} GiB`;
  return bytes < 2 ** 20 ? `${rounded(bytes / 1024)} KiB` : `${rounded(bytes / 2 ** 20)} MiB`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 1) return `${rounded(seconds * 1000)} ms`;
  if (seconds < 120) return `${rounded(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

/** @param {number} unixMs */
export const date = (unixMs) => DATE.format(Math.min(unixMs, MAX_DATE_MS));

/** @param {string} stamp */
export const stampDate = (stamp) => date(Number.parseInt(stamp, 10));

/** @param {string} dot */
export const shortDot = (dot) => `${dot.slice(0, 6)}…${dot.slice(dot.indexOf("-"))}`;

/**
 * Escapes the characters by which a key could pass for another: controls, bidirectional overrides and outer spaces.
 * @param {string} key
 */
export const printable = (key) =>
  key.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]|^ | $/gu, (found) => `\\u{${found.codePointAt(0)?.toString(16)}}`);
