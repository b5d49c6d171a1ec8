//! The `quarantine` and `known-peers` commands.

use std::fmt::Display;

use kvdb_client::api::QuarantinedBlock;

use super::args::{KnownPeersArgs, QuarantineArgs};
use super::failure::{Exit, Failure};
use super::output::{or, print, print_json, print_lines};

/// `kvdb quarantine`
pub(super) fn quarantine(args: &QuarantineArgs) -> Result<(), Failure> {
    let database = args.server.client()?.database(&args.name);
    if args.forget.is_some() || args.all {
        args.server.one()?;
        let done = match &args.forget {
            Some(cid) => database.forget_block(cid)?,
            None => database.clear_quarantine()?,
        };
        return forgotten(done.forgotten > 0, done.forgotten);
    }
    let quarantine = database.quarantine()?;
    if args.json {
        return print_json(&quarantine);
    }
    let age =
        |block: &QuarantinedBlock| super::unix_ms().saturating_sub(block.since_unix_ms) / 1_000;
    print_lines(quarantine.blocks.iter().map(|block| {
        format!(
            "{} {} seconds={} {}",
            block.cid,
            block.dot,
            age(block),
            reason(block)
        )
    }))
}

fn reason(block: &QuarantinedBlock) -> String {
    let [missing, kept, by] =
        [&block.missing, &block.kept, &block.by].map(|id| or(id.as_ref(), ""));
    match block.reason.as_str() {
        "waits" => format!("waits for {missing}"),
        "second_of_its_name" => format!("second of its name, kept is {kept}"),
        "link_differs" => format!("named as a parent by {by}, kept is {kept}"),
        other => other.to_owned(),
    }
}

/// `kvdb known-peers`
pub(super) fn known_peers(args: &KnownPeersArgs) -> Result<(), Failure> {
    let database = args.server.client()?.database(&args.name);
    if let Some(peer) = &args.forget {
        args.server.one()?;
        return forgotten(database.forget_peer(peer)?.forgotten, true);
    }
    let known = database.known_peers()?;
    if args.json {
        return print_json(&known);
    }
    print_lines(
        known
            .peers
            .iter()
            .map(|peer| format!("{} lacks={}", peer.peer_id, peer.lacks_blocks)),
    )
}

fn forgotten(any: bool, result: impl Display) -> Result<(), Failure> {
    if !any {
        return Err(Failure::new(Exit::Absent, "there was nothing to forget"));
    }
    print(format!("forgotten={result}"))
}
