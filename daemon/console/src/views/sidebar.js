// The navigation, and which node and token the console uses.

/** @import { Session } from "../api/session.js" */
/** @import { Route } from "../lib/route.js" */
import { token } from "../api/http.js";
import { icon } from "../components/icons.js";
import { themeMenu } from "../components/theme.js";
import { badge, button, muted, row } from "../components/widgets.js";
import { h } from "../lib/dom.js";
import { href } from "../lib/route.js";
import { viewsFor } from "./index.js";

/** @type {(session: Session, route: Route) => HTMLElement[]} */
export function sidebar(session, route) {
  const { node, grant } = session;
  const links = viewsFor(session).map((view) => {
    const target = href({ view: view.id, db: route.db, stale: route.stale });
    return h("a", { href: target, "aria-current": view.id === route.view && "page" }, icon(view.icon), view.title);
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
