/** Asks the application for the address of a node that can move, as an embedded peer does at each start. */

import type { Call } from "./call.js";
import { KvdbError, messageOf } from "./errors.js";
import type { Scopes } from "./scope.js";
import { checkedToken, checkedUrl } from "./server.js";
import { after, Condition } from "./waiting.js";

/** A function that takes longer is called again, and its late result is ignored. */
const LOCATE_TIMEOUT_MS = 5000;

/** Returns the present URL and token of one node. */
export type Locate = () => Located | Promise<Located>;

interface Located {
  url: string;
  token?: string | null;
}

export interface Address {
  url: string;
  token: string | undefined;
}

/** One call of the function, which all requests that need an address share. */
interface Lookup {
  result?: Address | KvdbError;
  readonly ended: Condition;
}

function checkedAddress(located: Partial<Located> | null | undefined): Address {
  if (typeof located?.url !== "string") throw new TypeError("it must return { url, token }");
  return { url: checkedUrl(located.url), token: checkedToken(located.token) };
}

export class Locator {
  #lookup: Lookup | undefined;

  constructor(
    readonly locate: Locate,
    private readonly scopes: Scopes,
  ) {}

  /** Makes the next request call the function again. Another user may have taken the port of a node that has stopped. */
  expire(): void {
    if (this.#lookup?.result) this.#lookup = undefined;
  }

  address({ signal, deadline }: Call): Promise<Address> {
    return this.scopes.run(signal, async (scope) => {
      const lookup = (this.#lookup ??= this.#start());
      if (deadline) scope.defer(after(deadline.leftMs, () => scope.abort(deadline.expired("the server's address"))));
      // Only a waiting request has a timer, so a closed client does not keep its program running.
      scope.defer(after(LOCATE_TIMEOUT_MS, () => this.#fail(lookup, `no result within ${LOCATE_TIMEOUT_MS} ms`)));
      while (!lookup.result) await lookup.ended.wait(scope.signal);
      // Each call gets an error of its own, since it may change that.
      if (lookup.result instanceof KvdbError) throw new KvdbError(lookup.result.message, lookup.result);
      return lookup.result;
    });
  }

  #start(): Lookup {
    const lookup: Lookup = { ended: new Condition() };
    void Promise.try(this.locate)
      .then(checkedAddress)
      .then(
        (address) => {
          lookup.result ??= address;
          lookup.ended.notify();
        },
        (error: unknown) => this.#fail(lookup, messageOf(error)),
      );
    return lookup;
  }

  #fail(lookup: Lookup, cause: string): void {
    if (lookup.result) return;
    lookup.result = new KvdbError(`the function given to connect() has failed: ${cause}`, { retry: true });
    lookup.ended.notify();
    this.#lookup = undefined;
  }
}
