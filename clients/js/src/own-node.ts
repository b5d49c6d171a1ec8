/** Under Node, finds the token of the user's own node in its data directory. */

import { builtin } from "./builtin.js";

/** The directory in `KVDB_DATA_DIR`, and the default one of `kvdb peer` and `kvdb up`. A web page has none. */
export function dataDirectories(): string[] {
  const path = builtin("node:path");
  const process = builtin("node:process");
  if (!path || !process) return [];
  const { KVDB_DATA_DIR, XDG_DATA_HOME = "", LOCALAPPDATA = "", HOME = "" } = process.env;
  const userData = process.platform === "win32" ? LOCALAPPDATA : path.join(HOME, ".local", "share");
  const base = [XDG_DATA_HOME, userData].find((directory) => path.isAbsolute(directory));
  return [KVDB_DATA_DIR ?? "", base ? path.join(base, "kvdb") : ""].filter(Boolean);
}

/** The token of the node that listens at the URL now. Any user may have taken the port of a node that has stopped. */
export function findToken(directories: readonly string[], url: string): string | undefined {
  const fs = builtin("node:fs");
  const process = builtin("node:process");
  if (!fs || !process) return undefined;
  for (const directory of directories) {
    const read = (name: string) => /^(.+)\n$/.exec(fs.readFileSync(`${directory}/${name}`, "latin1"))?.[1] ?? "";
    try {
      // An exception would cost more than this test.
      if (!fs.existsSync(`${directory}/pid`)) continue;
      const pid = Number(read("pid"));
      if (read("running") !== url) continue;
      const token = read("token");
      if (!/^[!-~]+$/.test(token) || !(pid > 0)) continue;
      // Node cannot test the lock on `running`. This throws if the process is gone, so the token cannot be that of a later run.
      process.kill(pid, 0);
      return token;
    } catch {
      // The node has stopped, or is starting.
    }
  }
  return undefined;
}
