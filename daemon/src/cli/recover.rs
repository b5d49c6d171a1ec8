//! `fleet recover`.

use clap::{Args, Subcommand};
use kvdb_client::api::{DatabaseRecovery, RecoveryPlan, RecoveryState, Risk};

use super::failure::Failure;
use super::output::{fields, note, print, print_lines};
use super::server_flags::ShowArgs;

const HELP: &str = "\
Start every member that still has data, then run this on one of them. Without --yes it only shows the plan: the members it will
forget, the copies it will trust, and what may be lost. Make sure that the members to forget are stopped: if they are only cut
off from this one, they continue as a second fleet. Exit code 1 means that a database has no reachable copy; see
--replace-lost.";

/// What an older state of a node or fleet brings back.
pub(super) const UNDONE: &str = "revocations of tokens and invitations, removals of members and replicas, and purges; \
check `kvdb token list`, `invite list`, `members` and `replicas`, and repeat them";

#[derive(Subcommand)]
pub(super) enum FleetCommand {
    /// Make the fleet serve again after losing a majority of its members or the holders of a database
    #[command(after_help = HELP)]
    Recover(RecoverArgs),
}

#[derive(Args)]
pub(super) struct RecoverArgs {
    /// Apply the plan; this cannot be undone
    #[arg(long)]
    yes: bool,
    /// Give up the data of databases and partitions that have no reachable copy, and start them again empty
    #[arg(long)]
    replace_lost: bool,
    #[command(flatten)]
    show: ShowArgs,
}

/// `kvdb fleet recover`
pub(super) fn recover(args: &RecoverArgs) -> Result<(), Failure> {
    let client = args.show.server.work_client()?;
    let mut plan = if args.replace_lost {
        client.recovery_plan_replacing_lost()?
    } else {
        client.recovery_plan()?
    };
    if args.yes && plan.state == RecoveryState::Planned {
        plan = if args.replace_lost {
            client.recover_replacing_lost(plan)?
        } else {
            client.recover(plan)?
        };
    }
    if args.show.json {
        print(serde_json::to_string(&plan).map_err(Failure::bad_input)?)?;
    } else {
        print_lines(describe(&plan))?;
    }
    match plan
        .databases
        .iter()
        .filter(|database| database.risk == Risk::NoCopy)
        .count()
    {
        0 if plan.majority_lost => {
            note(format!(
                "recovery undoes what no kept member has heard of: {UNDONE}"
            ));
            Ok(())
        }
        0 => Ok(()),
        count => Err(Failure::absent(format!(
            "databases that stay unavailable for lack of a copy: {count}; --replace-lost starts them again empty; recovery may also undo {UNDONE}"
        ))),
    }
}

fn describe(plan: &RecoveryPlan) -> Vec<String> {
    let mut lines = Vec::new();
    for peer in &plan.present {
        lines.push(format!("keep member {peer}"));
    }
    for peer in &plan.forget {
        lines.push(format!("forget member {peer} (unreachable)"));
    }
    if plan.majority_lost {
        lines.push(
            "no quorum: anything that the unreachable members did without the others may be lost"
                .to_owned(),
        );
    }
    lines.extend(plan.databases.iter().flat_map(describe_database));
    let summary = match plan.state {
        RecoveryState::NoChanges => "nothing to change",
        RecoveryState::Planned if plan.forget.is_empty() => {
            "nothing was changed; repeat with --yes to apply this plan"
        }
        RecoveryState::Planned => {
            "nothing was changed; make sure that the unreachable members are stopped, then repeat with --yes"
        }
        RecoveryState::Applied => {
            "recovery applied; each database serves once its trusted copies are merged (see kvdb status)"
        }
    };
    lines.push(summary.to_owned());
    lines
}

fn describe_database(database: &DatabaseRecovery) -> Vec<String> {
    let settings = fields!(database => holders, durability);
    let mut lines = vec![format!("database {} {settings}", database.name)];
    for copy in &database.trusted {
        let blocks = fields!(copy => blocks);
        lines.push(format!("  trust {} {} {blocks}", copy.peer_id, copy.kind));
    }
    for peer in &database.lost {
        lines.push(format!("  lost the original copy on {peer}"));
    }
    let risk = match database.risk {
        Risk::UnconfirmedWrites => "may lose: only writes that no write quorum confirmed",
        Risk::ConfirmedWrites if database.trusted.is_empty() => {
            "no copy: starts again EMPTY; all its data is lost, including CONFIRMED writes"
        }
        Risk::ConfirmedWrites => {
            "may lose: CONFIRMED writes that reached none of the trusted copies"
        }
        Risk::NoCopy => {
            "no copy: stays unavailable; start a holder, restore a holder's backup, or drop the database; --replace-lost starts it again empty"
        }
    };
    lines.push(format!("  {risk}"));
    lines
}
