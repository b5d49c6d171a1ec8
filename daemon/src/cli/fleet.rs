//! The `members`, `placement`, `claims` and `drain` commands.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use crdt::internal::partition::{Layout, split};
use kvdb::DatabaseName;
use kvdb_client::api::{Claim, DrainRequest, Member, Placement, PlacementResponse};
use kvdb_client::problem::Code;
use kvdb_client::{Client, ClientError, Document};

use super::durations::duration;
use super::failure::Failure;
use super::help;
use super::names::Names;
use super::output::{
    fields, is_terminal, note, or, print, print_json, print_json_list, print_lines,
};
use super::progress::Progress;
use super::repeat::repeat;
use super::server_flags::{ServerArgs, ShowArgs};
use super::table::Table;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct MembersArgs {
    #[command(subcommand)]
    command: Option<MembersCommand>,
    #[command(flatten)]
    show: ShowArgs,
}

#[derive(Subcommand)]
pub(super) enum MembersCommand {
    /// List the members, as without a subcommand
    List(ShowArgs),
    /// Add a member before starting it; several additions can be pending at once
    Add {
        /// The member's peer id
        peer: String,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Check whether a member can stop now without costing a quorum
    #[command(after_help = help::CAN_STOP)]
    CanStop {
        /// The member's peer id or name
        peer: String,
        /// Wait up to this long until it can
        #[arg(long, value_name = "TIME", value_parser = duration)]
        wait: Option<Duration>,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Remove a member permanently, unless a quorum needs it
    #[command(after_help = help::FORGET)]
    Forget {
        /// The member's peer id or name
        peer: String,
        /// Confirm that the member will never return
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        server: ServerArgs,
    },
}

#[derive(Args)]
pub(super) struct PlacementArgs {
    /// Show the size and location of this database's partitions, and their skew
    #[arg(long, value_name = "DB", conflicts_with = "database")]
    partitions: Option<DatabaseName>,
    /// Only this database [default: all]
    database: Option<DatabaseName>,
    #[command(flatten)]
    show: ShowArgs,
}

#[derive(Args)]
pub(super) struct DrainArgs {
    /// The member's peer id or name [default: the node at --server]
    #[arg(value_name = "PEER_ID")]
    node: Option<String>,
    /// Allow the member to hold databases again
    #[arg(long, conflicts_with = "wait")]
    undo: bool,
    /// Wait up to this long until the member is safe to remove; exit code 3 on timeout
    #[arg(long, value_name = "TIME", value_parser = duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    server: ServerArgs,
}

/// `kvdb members`
pub(super) fn members(args: &MembersArgs) -> Result<(), Failure> {
    match &args.command {
        None => list_members(&args.show),
        Some(MembersCommand::List(show)) => list_members(show),
        Some(MembersCommand::Add { peer, server }) => {
            server.client()?.add_member(peer)?;
            print(format!("member {peer} added"))
        }
        Some(MembersCommand::CanStop { peer, wait, show }) => {
            can_stop(peer, wait.unwrap_or_default(), show)
        }
        Some(MembersCommand::Forget { peer, yes, server }) => {
            if !yes {
                return Err(Failure::bad_input(format!(
                    "this permanently removes {peer} and any writes that only it has; a running member is drained first, and one \
                     that does not respond must really be stopped; a fleet left with one member confirms default writes on one \
                     disk; confirm with --yes"
                )));
            }
            forget(server, peer)?;
            print(format!("member {peer} forgotten"))
        }
    }
}

fn can_stop(peer: &str, wait: Duration, show: &ShowArgs) -> Result<(), Failure> {
    let client = show.server.client()?;
    let start = Instant::now();
    let verdict = loop {
        let result = client.can_stop(peer);
        let is_final = result
            .as_ref()
            .map_or_else(|error| !error.retry, |it| it.can_stop);
        if is_final || start.elapsed() >= wait {
            break result?;
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let printed = match (show.json, verdict.can_stop) {
        (true, _) => print_json(&verdict),
        (false, true) => print(format!("member {peer} can stop")),
        (false, false) => Ok(()),
    };
    // A closed pipe counts as success, and must not turn a no into a yes.
    if verdict.can_stop {
        return printed;
    }
    let reason = or(verdict.reason.as_ref(), "a quorum needs it");
    Err(Failure::retry(format!(
        "member {peer} cannot stop now: {reason}"
    )))
}

/// Forgets a member, and waits for as long as it drains.
fn forget(server: &ServerArgs, member: &str) -> Result<(), Failure> {
    let client = server.client()?;
    // Returns the member's peer id while it drains. A forgotten member's name no longer resolves.
    let ask = |member: &str, was_asked: bool| {
        repeat(server, |is_repeated| match client.forget_member(member) {
            Ok(_) => Ok(None),
            Err(error) if error.code() == Some(Code::NoMember) && (was_asked || is_repeated) => {
                Ok(None)
            }
            Err(error) => retiring_peer(&error)
                .map(|peer| Some(peer.to_owned()))
                .ok_or(error),
        })
    };
    let Some(peer) = ask(member, false)? else {
        return Ok(());
    };
    note(format!(
        "member {member} is draining, and is forgotten once its databases have moved; see `kvdb placement`"
    ));
    loop {
        // Another request would undo the cancellation.
        let stays = |member: &Member| member.peer_id == peer && !member.draining;
        if client
            .members()
            .is_ok_and(|all| all.members.iter().any(stays))
        {
            return Err(Failure::absent(format!(
                "the removal of member {member} was cancelled"
            )));
        }
        match ask(&peer, true) {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(()),
            Err(error) => {
                let failure = Failure::from(error.after_unknown());
                return Err(failure.and("; the removal continues in the background"));
            }
        }
    }
}

/// The peer id of the member, if the error only says that it is still draining.
fn retiring_peer(error: &ClientError) -> Option<&str> {
    let problem = error
        .problem
        .as_ref()
        .filter(|it| it.code == Code::NoAnswer)?;
    Some(problem.detail.strip_prefix("draining ")?.split_once(':')?.0)
}

fn list_members(args: &ShowArgs) -> Result<(), Failure> {
    let members = args.server.client()?.members()?;
    if args.json {
        return print_json(&members);
    }
    if is_terminal() {
        let mut table = Table::new(["NAME", "MEMBER", "STATE", "ZONE", ">CAPACITY", "NOTES"]);
        for member in &members.members {
            table.row([
                &or(member.name.as_ref(), "-"),
                &member.peer_id,
                &member.standing,
                &or(member.zone.as_ref(), "-"),
                &or(member.capacity, "-"),
                &marks(member).trim(),
            ])?;
        }
        return table.flush();
    }
    print_lines(members.members.iter().map(|member| {
        format!(
            "member {} {} capacity={}{}{}",
            member.peer_id,
            member.standing,
            or(member.capacity, "-"),
            marks(member),
            or(member.zone.as_ref().map(|zone| format!(" zone={zone}")), "")
        )
    }))
}

fn marks(member: &Member) -> String {
    let this = if member.this { " this" } else { "" };
    let draining = if member.draining { " draining" } else { "" };
    format!("{this}{draining}")
}

/// `kvdb placement`
pub(super) fn placement(args: &PlacementArgs) -> Result<(), Failure> {
    if let Some(name) = &args.partitions {
        return super::partitions::show(name, &args.show);
    }
    let client = args.show.server.client()?;
    let databases = match &args.database {
        Some(name) => {
            let whole = client.full_placement(name)?;
            match whole
                .placement
                .claims
                .first()
                .filter(|it| it.name != whole.placement.name)
                .and_then(|it| split(&it.name))
            {
                Some((_, partitioning, _)) => {
                    let layout = Layout::new(name, partitioning).map_err(Failure::bad_input)?;
                    layout
                        .names()
                        .iter()
                        .map(|it| client.full_placement(it))
                        .collect::<Result<_, _>>()?
                }
                None => vec![whole],
            }
        }
        None => client.full_placements()?,
    };
    if args.show.json {
        return print_json_list("databases", &databases);
    }
    if is_terminal() {
        let fleet = client.members();
        let members = fleet.iter().flat_map(|it| &it.members);
        let absent: Vec<_> = members.filter(|it| it.standing != "live").collect();
        return placement_table(&databases, &absent);
    }
    print_lines(
        databases
            .iter()
            .flat_map(|db| placement_lines(&db.placement)),
    )
}

/// One row for each member that votes for, holds, should hold or has declined a database. A claim outlasts its member, so an
/// absent member's row has that member's state instead.
fn placement_table(
    databases: &[Document<PlacementResponse>],
    absent: &[&Member],
) -> Result<(), Failure> {
    let absence = |id: &str| {
        absent
            .iter()
            .find(|it| it.peer_id == id)
            .map(|it| it.standing.as_str())
    };
    let mut table = Table::new([
        "DATABASE",
        "READY",
        "SURVIVES",
        "DURABILITY",
        "MEMBER",
        "STATE",
        "VOTER",
        "WANTED",
    ]);
    for full in databases {
        let db = &full.placement;
        let survives = or(full.survives.map(|it| or(it, "no quorum")), "-");
        let voters: BTreeSet<_> = full.voters.iter().flat_map(|it| &it.peer_ids).collect();
        let ready = db
            .ready
            .iter()
            .filter(|peer| absence(peer).is_none())
            .count();
        let ready = format!("{ready}/{}", db.holders);
        let mut members: BTreeSet<_> = db.desired.iter().chain(&db.declined).collect();
        members.extend(db.claims.iter().map(|claim| &claim.peer_id));
        members.extend(&voters);
        if members.is_empty() {
            table.row([
                &db.name,
                &ready,
                &survives,
                &db.durability,
                &"-",
                &"-",
                &"-",
                &"-",
            ])?;
        }
        for member in members {
            let state = match db.claims.iter().find(|claim| claim.peer_id == *member) {
                Some(claim) => &claim.state,
                None if db.declined.contains(member) => "low on disk",
                None => "no claim",
            };
            let state = absence(member).unwrap_or(state);
            let wanted = yes_no(db.desired.contains(member));
            let voter = full
                .survives
                .map_or("-", |_| yes_no(voters.contains(member)));
            let member = db.member_names.get(member).unwrap_or(member);
            table.row([
                &db.name,
                &ready,
                &survives,
                &db.durability,
                member,
                &state,
                &voter,
                &wanted,
            ])?;
        }
    }
    table.flush()
}

fn yes_no(flag: bool) -> &'static str {
    if flag { "yes" } else { "no" }
}

fn placement_lines(database: &Placement) -> Vec<String> {
    let settings = fields!(database => holders, durability, generation, id);
    let mut lines = vec![
        format!("database {} {settings}", database.name),
        format!("  wanted {}", database.desired.join(",")),
        format!("  ready {}", database.ready.join(",")),
    ];
    if !database.declined.is_empty() {
        lines.push(format!("  no room {}", database.declined.join(",")));
    }
    for claim in &database.claims {
        lines.push(format!("  {}", claim_line(claim)));
    }
    lines
}

/// `kvdb claims`
pub(super) fn claims(args: &ShowArgs) -> Result<(), Failure> {
    let claims = args.server.client()?.claims()?;
    if args.json {
        return print_json_list("claims", &claims);
    }
    if is_terminal() {
        let mut table = Table::new(["DATABASE", "MEMBER", "STATE", "WANTED"]);
        for claim in &claims {
            let wanted = yes_no(claim.wanted);
            let member = claim.member_name.as_ref().unwrap_or(&claim.peer_id);
            table.row([&claim.name, member, &claim.state, &wanted])?;
        }
        return table.flush();
    }
    print_lines(claims.iter().map(|claim| claim_line(claim)))
}

fn claim_line(claim: &Claim) -> String {
    let wanted = if claim.wanted { "" } else { " unwanted" };
    format!(
        "claim {} {} {}{wanted}",
        claim.name, claim.peer_id, claim.state
    )
}

/// `kvdb drain`
pub(super) fn drain(args: &DrainArgs) -> Result<(), Failure> {
    if args.node.is_none() {
        args.server.one()?;
    }
    let client = args.server.client()?;
    if !args.undo
        && let Some(cause) = lack_of_members(&client, args.node.as_deref())
    {
        if args.wait.is_some() {
            return Err(Failure::bad_input(format!("{cause}; nothing was changed")));
        }
        note(cause);
    }
    let request = DrainRequest {
        draining: Some(!args.undo),
        peer_id: args.node.clone(),
    };
    let peer = repeat(&args.server, |_| client.drain(&request))?.peer_id;
    let state = match args.wait {
        Some(timeout) => {
            wait_until_empty(&client, &peer, timeout)?;
            "holds nothing any more"
        }
        None if args.undo => "may hold databases again",
        None if is_terminal() => "is draining; `kvdb placement` shows what it still holds",
        None => "is to hold nothing: see kvdb claims for what is left",
    };
    let names = Names::fetch(&args.server);
    print(format!("member {} {state}", names.peer(&peer)))
}

/// Why a drain cannot finish with the present members. Any other problem is left to the drain itself.
fn lack_of_members(client: &Client, node: Option<&str>) -> Option<String> {
    let members = client.members().ok()?;
    let is_drained = |member: &&Member| match node {
        Some(node) => member.peer_id == node || member.name.as_deref() == Some(node),
        None => member.this,
    };
    let drained = &members.members.iter().find(is_drained)?.peer_id;
    let others = members
        .members
        .iter()
        .filter(|member| member.peer_id != *drained && !member.draining);
    let others = others.count();
    let stuck = client.placements().ok()?.into_iter().find(|db| {
        usize::from(db.holders) > others
            && (db.desired.contains(drained) || db.claims.iter().any(|it| it.peer_id == *drained))
    })?;
    let lower = (others > 0).then(|| {
        format!(
            ", or run `kvdb db holders {} {others}`",
            split(&stuck.name).map_or(&*stuck.name, |(base, ..)| base)
        )
    });
    Some(format!(
        "the drain cannot finish: database {} needs {} holders, and {others} members would remain; add a member first{}",
        stuck.name,
        stuck.holders,
        or(lower, "")
    ))
}

/// Waits until a member has no claims. It releases a claim only after the other holders have all its data.
fn wait_until_empty(client: &Client, peer: &str, timeout: Duration) -> Result<(), Failure> {
    let start = Instant::now();
    let progress = Progress::items("draining", "databases");
    let mut total = 0;
    loop {
        // A new database's first voters are named before they claim it.
        let holds = |db: &&Document<PlacementResponse>| {
            db.placement.claims.iter().any(|it| it.peer_id == peer)
                || db
                    .voters
                    .iter()
                    .any(|set| set.peer_ids.is_empty() || set.peer_ids.iter().any(|it| it == peer))
        };
        let left = client.full_placements()?.iter().filter(holds).count() as u64;
        total = left.max(total);
        progress.set(total - left, total);
        if left == 0 {
            return Ok(());
        }
        if start.elapsed() >= timeout {
            let detail =
                "each is released once enough other members have a full copy; see `kvdb placement`";
            return Err(Failure::retry(format!(
                "member {peer} still holds {left} databases after {timeout:?}; {detail}"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
