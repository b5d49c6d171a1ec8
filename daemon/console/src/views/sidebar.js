// The navigation, and which node and token the console uses.

/** @import { Session } from "../api/session.js" */
/** @import { Route } from "../lib/route.js" */
import { token } from "../api/http.js";
import { icon } from "../components/icons.js";
import { themeMenu } from "../components/theme.js";
import { badge, button, muted, row } from "../components/widgets.js";
import { h } from "../lib/dom.js";
import { integer, plural } from "../lib/format.js";
import { href } from "../lib/route.js";
import { viewsFor } from "./index.js";

/** @type {(session: Session, route: Route) => HTMLElement[]} */
export function sidebar(session, route) {
  const { node, grant } = session;
  const links = viewsFor(session).map((view) => {
    const target = href({ view: view.id, db: route.db, stale: route.stale });
    const count = view.id === "conflicts" ? session.conflicts : 0;
    // Screen readers get the count from the title, so that the link keeps its name.
    const title = count > 0 && `${plural(count, "conflict")} on this node`;
    return h(
      "a",
      { href: target, title, "aria-current": view.id === route.view && "page" },
      icon(view.icon),
      view.title,
      count > 0 && h("span", { class: "badge warning", "aria-hidden": "true" }, integer(count)),
    );
  });
  return [
    h("div", { class: "row brand" }, h("img", { src: "icon.svg", alt: "", width: 28 }), "kvdb"),
    h("nav", { "aria-label": "Views" }, links),
    h(
      "div",
      { class: "account" },
      node && row(h("strong", { title: node.peer_id }, session.nameOf(node.peer_id)), muted(`v${node.version}`)),
      token.get() && row(muted(grant.name), session.canRead && !session.canWrite && badge("neutral", "read-only")),
      themeMenu(),
      token.get() && button("Sign out", signOut),
    ),
  ];
}

function signOut() {
  token.clear();
  location.replace(location.pathname);
}
