/** The modules of Node, without the imports that a web page or its bundler would fail to resolve. */

import type * as fs from "node:fs";
import type * as http from "node:http";
import type * as https from "node:https";
import type * as path from "node:path";
import type * as stream from "node:stream";

/** Whether this is a web page or one of its workers. */
export const IS_PAGE = "document" in globalThis || "WorkerGlobalScope" in globalThis;

interface Modules {
  "node:fs": typeof fs;
  "node:http": typeof http;
  "node:https": typeof https;
  "node:path": typeof path;
  "node:process": NodeJS.Process;
  "node:stream": typeof stream;
}

/** @internal */
export function builtin<Name extends keyof Modules>(name: Name): Modules[Name] | undefined {
  const host = globalThis as { process?: { getBuiltinModule?: (name: Name) => Modules[Name] | undefined } };
  return IS_PAGE ? undefined : host.process?.getBuiltinModule?.(name);
}
