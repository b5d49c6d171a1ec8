// The views, and the access that each needs.

/** @import { Database } from "../api/database.js" */
/** @import { Session } from "../api/session.js" */
/** @import { Traffic } from "../api/traffic.js" */
/** @import { IconName } from "../components/icons.js" */
/** @import { Route } from "../lib/route.js" */
import { conflictsPage } from "./conflicts.js";
import { dagPage } from "./dag/page.js";
import { keysPage } from "./keys/page.js";
import { overviewPage } from "./overview/page.js";
import { sharingPage } from "./sharing/page.js";
import { tokensPage } from "./tokens.js";

/**
 * @typedef {{session: Session, traffic: Traffic, database: Database, route: Route, signal: AbortSignal}} Context
 * @typedef {{id: string, title: string, icon: IconName,
 *   needs: "seesCluster" | "seesAllKeys" | "seesSubscribers" | "canRead" | "isAdmin",
 *   page: (context: Context) => HTMLElement}} View
 */

/** @type {View[]} */
const VIEWS = [
  { id: "overview", title: "Overview", icon: "overview", needs: "seesCluster", page: overviewPage },
  { id: "keys", title: "Keys", icon: "folder", needs: "canRead", page: keysPage },
  { id: "conflicts", title: "Conflicts", icon: "conflicts", needs: "canRead", page: conflictsPage },
  { id: "dag", title: "DAG", icon: "dag", needs: "seesAllKeys", page: dagPage },
  { id: "subscribers", title: "Sharing", icon: "subscribers", needs: "seesSubscribers", page: sharingPage },
  { id: "tokens", title: "Tokens", icon: "tokens", needs: "isAdmin", page: tokensPage },
];

/** @param {Session} session */
export const viewsFor = (session) => VIEWS.filter((view) => session[view.needs]);
