// The copies that this node is receiving or waiting for.

/** @import { Transfer } from "../../api/cluster.js" */
/** @import { Session } from "../../api/session.js" */
import { badge, card, muted, table } from "../../components/widgets.js";
import { integer, NONE, size } from "../../lib/format.js";

/** A new member may copy thousands of databases. The running transfers come first. */
const MAX_ROWS = 25;

/** @type {(transfers: Transfer[], session: Session) => HTMLElement} */
export function transfersCard(transfers, session) {
  const rows = transfers.slice(0, MAX_ROWS).map((transfer) => ({
    key: transfer.database,
    cells: [
      transfer.database,
      transfer.lacks_space
        ? badge("warning", "disk too small")
        : badge(transfer.phase === "waiting" ? "neutral" : "info", transfer.phase),
      transfer.peer_id ? session.nameOf(transfer.peer_id) : muted("no peer can send it"),
      transfer.keys > 0 ? `${integer(transfer.keys_left)} of ${integer(transfer.keys)}` : NONE,
      size(transfer.received_bytes),
      transfer.phase === "receiving" ? `${size(transfer.bytes_per_second)}/s` : NONE,
    ],
  }));
  const more = transfers.length > MAX_ROWS && muted(`and ${integer(transfers.length - MAX_ROWS)} more`);
  return card("Catching up", more, table(["Database", "State", "Sender", "Keys left", "Received", "Rate"], rows));
}
