// Lists, creates and revokes API tokens.

/** @import { Context } from "./index.js" */
import { getJson, request } from "../api/http.js";
import { openDialog } from "../components/dialog.js";
import { toast } from "../components/feedback.js";
import { live } from "../components/live.js";
import { button, card, field, muted, notice, row, table, withCode } from "../components/widgets.js";
import { h, render } from "../lib/dom.js";
import { date, NONE, printable } from "../lib/format.js";

const DAY_MS = 86_400_000;
const OPEN_API =
  "This API is open: anyone who can reach it may read, write and administer. " +
  "To require tokens, run `kvdb token create root --scope read,write,admin --require-tokens`.";
/** @type {Record<string, string>} The sources whose tokens cannot be revoked. */
const FIXED = { config: "in the configuration", private: "until the node stops" };

/**
 * @typedef {{name: string, scopes: string[], database: string | null, prefix: string | null,
 *   expires_ms: number | null, source: string}} Token
 */

/** @type {(name: string) => string} */
const path = (name) => `v1/tokens/${encodeURIComponent(name)}`;

/** @param {Context} context */
export function tokensPage({ session, signal }) {
  // The first token closes the API for good, which is left to an explicit command.
  if (session.grant.source === "open") return notice("warning", withCode(OPEN_API));
  const created = h("div");
  const list = live(signal, async () => {
    /** @type {{tokens: Token[]}} */
    const { tokens } = await getJson("v1/tokens");
    const rows = tokens.map(({ name, scopes, database, prefix, expires_ms, source }) => ({
      key: name,
      cells: [
        name,
        scopes.join(", "),
        database ?? NONE,
        printable(prefix ?? NONE),
        expires_ms === null ? NONE : date(expires_ms),
        FIXED[source] ? muted(FIXED[source]) : button("Revoke", () => confirmRevoke(name), "danger"),
      ],
    }));
    const create = button("New token", () => openCreator(created), "primary");
    return [card("Tokens", create, table(["Name", "Scopes", "Database", "Prefix", "Expires", ""], rows))];
  });
  return h("div", { class: "stack" }, created, list);
}

/** @param {HTMLElement} created Receives the secret. */
function openCreator(created) {
  const name = h("input", { required: true });
  const database = h("input", { placeholder: "All" });
  const prefix = h("input", { placeholder: "All keys" });
  const days = h("input", { type: "number", min: 1, placeholder: "As long as yours" });
  const scopes = ["read", "write", "admin"].map((value) =>
    h("input", { type: "checkbox", value, checked: value === "read" }),
  );
  openDialog({
    title: "New token",
    body: [
      field("Name", name),
      row(scopes.map((box) => h("label", { class: "row" }, box, box.value))),
      field("Database", database),
      field("Prefix", prefix),
      field("Days valid", days),
    ],
    action: h("button", { class: "primary" }, "Create"),
    async submit() {
      const body = JSON.stringify({
        scopes: scopes.filter((box) => box.checked).map((box) => box.value),
        database: database.value || null,
        prefix: prefix.value || null,
        ttl_ms: days.value ? Number(days.value) * DAY_MS : null,
      });
      const headers = { "content-type": "application/json" };
      /** @type {{secret: string}} */
      const { secret } = await getJson(path(name.value), { method: "POST", headers, body });
      render(
        created,
        notice("info", `Copy the secret of ${name.value} now; it is shown only once: `, h("code", {}, secret)),
      );
    },
  });
}

/** @param {string} name */
function confirmRevoke(name) {
  openDialog({
    title: "Revoke token",
    body: [h("p", {}, "Revoke ", h("code", {}, name), "? Its clients lose access.")],
    action: h("button", { class: "danger" }, "Revoke"),
    async submit() {
      await request(path(name), { method: "DELETE" });
      toast("ok", `Revoked ${name}`);
    },
  });
}
