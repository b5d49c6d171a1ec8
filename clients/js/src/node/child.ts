/**
 * Runs the `kvdb` binary as a child that runs the node, or holds a share of the node that another process has started.
 *
 * A byte on the child's input releases its share, and so does the end of that input, however this process ends. The child has
 * its own process group, so that it survives this process for as long as others use its node.
 */

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { statSync } from "node:fs";
import { Socket } from "node:net";
import { delimiter, isAbsolute, join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { KvdbError } from "../errors.js";
import { after } from "../waiting.js";

const STOP_TIMEOUT_MS = 20_000;
const MAX_ERROR_LINES = 10;
const IS_WINDOWS = process.platform === "win32";

export interface Address {
  url: string;
  /** Only an attached child reports one. */
  token: string | undefined;
}

/** Prefers the package's binary, which matches this client. */
export function findBinary(): string {
  const bundled = fileURLToPath(new URL(`../../bin/${process.platform}-${process.arch}`, import.meta.url));
  // npm puts the package's binary on PATH even if it is for another system.
  const onPath = (process.env.PATH ?? "").split(delimiter).filter((path) => !/node_modules[\\/]\.bin$/.test(path));
  for (const directory of [bundled, ...onPath.filter((path) => isAbsolute(path))]) {
    const path = join(directory, IS_WINDOWS ? "kvdb.exe" : "kvdb");
    try {
      const status = statSync(path);
      if (status.isFile() && (IS_WINDOWS || status.mode & 0o111)) return path;
    } catch {
      // A shell also skips an entry of PATH that it cannot read.
    }
  }
  const cause = `this kvdb-client has no binary for ${process.platform}-${process.arch}, and \`kvdb\` is not on PATH`;
  throw new KvdbError(`cannot start a peer: ${cause}; install a package that \`make dist\` builds for this system`);
}

export class Child {
  /** Null if the child has exited without a node. */
  readonly started: Promise<Address | null>;
  /** Resolves once all its output has been read. */
  readonly exited: Promise<void>;
  readonly #detached: Promise<void>;
  readonly #process: ChildProcessWithoutNullStreams;
  readonly #messages: string[] = [];
  #stopped: Promise<void> | undefined;

  constructor(binary: string, args: string[], env: NodeJS.ProcessEnv, onLog: ((line: string) => void) | undefined) {
    const options = { env, detached: true, windowsHide: true };
    // Only the owner may read the node's files, and `spawn` cannot set a umask.
    const child = IS_WINDOWS
      ? spawn(binary, args, options)
      : spawn("/bin/sh", ["-c", 'umask 077 && exec "$0" "$@"', binary, ...args], options);
    this.#process = child;
    child.on("error", (error) => this.#messages.push(error.message));
    // The exit status explains a closed input.
    child.stdin.on("error", () => undefined);
    this.exited = new Promise((resolve) => child.on("close", () => resolve()));

    // These lines can have the token, so they are never logged.
    const reports = createInterface(child.stdout);
    this.#detached = new Promise((resolve) => {
      reports.on("line", (line) => {
        if (line === "detached") resolve();
      });
    });
    this.started = new Promise((resolve) => {
      reports.on("line", (line) => {
        const [word, url, token] = line.split(" ");
        if (url && word === "ready") resolve({ url, token: undefined });
        if (url && word === "attached") resolve({ url, token });
      });
      void this.exited.then(() => resolve(null));
    });
    createInterface(child.stderr).on("line", (line) => {
      if (line && !/^\S+\s+(TRACE|DEBUG|INFO) /.test(line)) this.#messages.push(line.replace(/^kvdb: /, ""));
      if (this.#messages.length > MAX_ERROR_LINES) this.#messages.shift();
      onLog?.(line);
    });
  }

  get status(): number | null {
    return this.#process.exitCode;
  }

  /** How the child has ended, or else `state`, with its last warnings and errors. */
  explain(state = "is running"): string {
    const { exitCode, signalCode } = this.#process;
    const ending = signalCode
      ? `was killed by ${signalCode}`
      : exitCode === null
        ? state
        : `exited with status ${exitCode}`;
    // The node's messages do not explain a kill from outside.
    if (signalCode === "SIGKILL" || !this.#messages.length) return ending;
    return `${ending}: ${this.#messages.join("\n")}`;
  }

  /** Says whether the child keeps this process from exiting. */
  keepProgramAlive(isKept: boolean): void {
    const { stdin, stdout, stderr } = this.#process;
    for (const handle of [this.#process, ...[stdin, stdout, stderr].filter((pipe) => pipe instanceof Socket)]) {
      if (isKept) handle.ref();
      else handle.unref();
    }
  }

  /** Returns once the directory is free, or the node is left to its other users. */
  stop(): Promise<void> {
    // A second byte would abort the shutdown.
    return (this.#stopped ??= this.#stop());
  }

  async #stop(): Promise<void> {
    this.keepProgramAlive(true);
    this.#process.stdin.write("\n");
    // For a frozen node.
    const stopTimer = after(STOP_TIMEOUT_MS, () => this.#process.kill("SIGKILL"));
    await Promise.race([this.exited, this.#detached]);
    stopTimer();
    this.keepProgramAlive(false);
    this.#process.stdin.destroy();
  }

  /** Gives up a start. Unlike a signal, this spares a node that another process has attached to meanwhile. */
  abandon(): void {
    this.keepProgramAlive(false);
    this.#process.stdin.destroy();
  }
}
