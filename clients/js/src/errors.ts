/** Errors of calls. An invalid argument throws a `TypeError` or `RangeError` instead, before anything is sent. */

import type { Written } from "./model.js";

export type Outcome = "not_written" | "maybe_written" | "written";

type Details = Partial<Pick<KvdbError, "code" | "outcome" | "retry" | "request" | "final" | "reason">>;

/** The server's messages name the flags of the CLI. */
const OPTIONS: Partial<Record<string, string>> = {
  "--force": "force: true",
  "--leave-group": "leaveGroup: true",
  "--leave-peers": "leavePeers: true",
  "--merge": "merge: true",
  "--new-group": "newGroup: true",
  "--peer": "peer",
  "--set-aside": "setAside: true",
  "--uses": "uses",
};

/** A failed call. */
export class KvdbError extends Error {
  override name = "KvdbError";
  /** The server's error code, such as `unauthorized`, or null if it sent none. */
  readonly code: string | null;
  /** Whether the call's write exists. */
  outcome: Outcome;
  /** Whether the same call may succeed later. */
  readonly retry: boolean;
  /** The request id of a write. Repeating the write with it takes effect at most once. */
  request: string | null;
  /** Whether a condition failed and no attempt with this request id can take effect, even an unanswered one. */
  readonly final: boolean;
  /** Why a sharing call was refused, such as `expired_ticket`, or null. See docs/reference/errors.md. */
  readonly reason: string | null;
  /** The result or error of each op of a failed `writeMany`, in order. Empty for other calls. */
  results: readonly (Written | KvdbError)[] = [];

  constructor(message: string, details: Details = {}) {
    super(message);
    this.code = details.code ?? null;
    this.outcome = details.outcome ?? "not_written";
    this.retry = details.retry ?? false;
    this.request = details.request ?? null;
    this.final = details.final ?? false;
    this.reason = details.reason ?? null;
  }
}

/** The condition did not hold, and no attempt of this call was written. */
export class ConditionFailed extends KvdbError {
  override name = "ConditionFailed";
  /** The key of the first op whose condition failed. */
  key: string | null = null;
  /** `absent` if that key has no value, or `changed` if it has one that the condition does not allow. */
  override reason: "absent" | "changed" | null = null;
  /** The dot of that value. */
  current: string | null = null;
}

/** The write may exist. With the outcome `written` it does, but the call failed afterwards. */
export class MaybeWritten extends KvdbError {
  override name = "MaybeWritten";

  constructor(message: string, details: Details) {
    super(message, { ...details, outcome: details.outcome === "written" ? "written" : "maybe_written" });
  }
}

/** An attempt that would fail again at this server until an operator acts. */
export class Misconfigured extends KvdbError {}

/** An attempt that the client has ended, which says nothing about its server. */
export class Expired extends KvdbError {}

export interface Problem {
  status: number;
  code: string;
  detail: string;
  outcome: Outcome;
  retry: boolean;
  final?: boolean;
  current?: string | null;
  reason?: string | null;
}

/** Replaces each flag that stands alone in backticks with this client's option. */
export function nameOptions(message: string): string {
  return message.replace(/`(--[a-z-]+)`/g, (_, flag: string) => `\`${OPTIONS[flag] ?? flag}\``);
}

export function fromProblem(problem: Problem): KvdbError {
  const { status, code, outcome, final, reason } = problem;
  const retry = problem.retry || (status >= 500 && status !== 501);
  const detail = problem.detail.replace(/with PUT \/v1\/databases\/[\w.-]+/, "with createDatabase()");
  if (/^unknown parameter "(siblings|sent)"$/.test(detail)) {
    // Another server may have been upgraded.
    return new Misconfigured(`${detail}; this call needs a server of release 0.7.0 or later`, { code, retry: true });
  }
  if (code !== "condition_failed") return new KvdbError(nameOptions(detail), { code, outcome, retry, reason });
  const error = new ConditionFailed(detail, { code, outcome, retry, final });
  // Servers name the key only in the text.
  error.key = /^the condition on (.*) does not hold: /s.exec(problem.detail)?.[1] ?? null;
  if (error.key !== null) {
    error.current = problem.current ?? null;
    error.reason = error.current ? "changed" : "absent";
  }
  return error;
}

export function fromResponse(server: string, status: number, body: string): KvdbError {
  try {
    return fromProblem(JSON.parse(body) as Problem);
  } catch {
    if ([413, 414, 431].includes(status)) {
      return new KvdbError(`${server} rejected the request with status ${status}; raise the proxy's size limit`);
    }
    // Some proxies respond with 404 while they have no backend.
    const Kind = status >= 500 || [404, 408, 429].includes(status) ? KvdbError : Misconfigured;
    // A page sees the status 0 in place of a redirect.
    const found = status ? `status ${status}` : "redirect";
    // A proxy may have forwarded the request before it failed.
    const outcome = status >= 500 ? "maybe_written" : "not_written";
    return new Kind(`unexpected ${found} from ${server}; check that it is a kvdb node`, { outcome, retry: true });
  }
}

/** The error of a call, given that of its last attempt and whether any attempt may have been written. */
export function conclude(last: KvdbError, request: string | null = null, isUnknown = false): KvdbError {
  const { message, code, outcome, retry, reason } = last;
  if (request !== null && isUnknown && !last.final) {
    // Any other refusal says nothing about an earlier attempt that is still in transit.
    const doubt = outcome === "written" ? "" : `; request ${request} may have been written`;
    const cause = message.replace("; nothing was written", "");
    return new MaybeWritten(cause + doubt, { code, outcome, retry, request });
  }
  if (last instanceof ConditionFailed) return Object.assign(last, { request });
  return new KvdbError(message, { code, retry, request, reason });
}

export function hasCode(error: unknown, ...codes: string[]): error is KvdbError {
  return error instanceof KvdbError && codes.includes(error.code ?? "");
}

export function isTemporary(error: unknown): error is KvdbError {
  return error instanceof KvdbError && error.retry;
}

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}
