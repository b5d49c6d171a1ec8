/** Cancellation: an operation ends with its caller's signal, or when its client closes. */

import { KvdbError } from "./errors.js";
import { onAbort } from "./waiting.js";

/** The lifetime of one operation. */
export class Scope extends AbortController {
  readonly #cleanups: (() => void)[] = [];

  /** Runs the cleanup when the operation ends or is aborted. */
  defer(cleanup: () => void): void {
    if (this.signal.aborted) cleanup();
    else this.#cleanups.push(cleanup);
  }

  /** Releases the scope after a success. Unlike `abort`, it keeps a finished request's connection. */
  end(): void {
    for (const cleanup of this.#cleanups.splice(0)) cleanup();
  }

  override abort(reason?: unknown): void {
    super.abort(reason);
    this.end();
  }
}

/** The running operations of a client. */
export class Scopes {
  readonly #open = new Set<Scope>();
  #closed: string | undefined;
  #failure: string | undefined;

  /** Each operation also belongs to the parent, so closing that ends them too. */
  constructor(private readonly parent?: Scopes) {}

  /** Why the client has closed, unless its program closed it. */
  get failure(): string | undefined {
    return this.#closed === undefined ? this.parent?.failure : this.#failure;
  }

  get isClosed(): boolean {
    return this.#closed !== undefined || (this.parent?.isClosed ?? false);
  }

  open(signal?: AbortSignal): Scope {
    signal?.throwIfAborted();
    if (this.#closed !== undefined) throw new KvdbError(this.#closed);
    const scope = this.parent?.open() ?? new Scope();
    this.#open.add(scope);
    scope.defer(() => this.#open.delete(scope));
    scope.defer(onAbort(signal, () => scope.abort(signal?.reason)));
    return scope;
  }

  async run<T>(signal: AbortSignal | undefined, work: (scope: Scope) => Promise<T>): Promise<T> {
    const scope = this.open(signal);
    try {
      return await work(scope);
    } finally {
      scope.end();
    }
  }

  close(failure?: string): void {
    if (this.isClosed) return;
    this.#failure = failure;
    this.#closed = failure ?? "the client is closed";
    for (const scope of this.#open) scope.abort(new KvdbError(this.#closed));
  }
}
