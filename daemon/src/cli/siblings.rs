//! The `siblings` and `resolve` commands.

use std::io::IsTerminal as _;

use clap::Args;
use kvdb_client::ReadOptions;
use kvdb_client::api::Sibling;
use kvdb_client::api::internal::{BatchOp, BatchRequest};

use super::failure::Failure;
use super::hints::{not_found, searched};
use super::key::{parse, show};
use super::names::Names;
use super::output::{is_terminal, or, print_bytes, print_json, print_lines};
use super::read_flags::{AtArgs, ReadArgs};
use super::server_flags::ClientArgs;
use super::table::{Size, Table, date, preview, stamp_date};
use super::write_flags::{RequestArgs, WriteArgs};

/// Characters of a value that a table shows.
const PREVIEW_CHARS: usize = 40;

#[derive(Args)]
pub(super) struct SiblingsArgs {
    /// The key, a path such as /rack/7
    key: String,
    /// Print a JSON document that includes the values
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: AtArgs,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(super) struct ResolveArgs {
    /// The key, a path such as /rack/7
    key: String,
    /// Keep the sibling with this dot, or the current winner [default: ask on a terminal]
    #[arg(long, value_name = "DOT|winner", conflicts_with = "value")]
    keep: Option<String>,
    /// Replace the siblings with this merged value
    #[arg(long)]
    value: Option<String>,
    /// Print the response as JSON, including the dot
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb siblings`
pub(super) fn siblings(args: &SiblingsArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let options = args.at.apply(&args.read);
    let database = args.client.database()?;
    let found = database.siblings(&key, &options)?;
    if found.siblings.is_empty() {
        return Err(not_found(&database, &args.client.db, &key, &options));
    }
    if args.json {
        return print_json(&found);
    }
    if is_terminal() {
        return table(&found.siblings, &args.client);
    }
    print_lines(found.siblings.iter().map(|sibling| {
        format!(
            "{} stamp={} author={}{}",
            sibling.dot,
            sibling.stamp,
            or(sibling.author.as_ref(), "-"),
            or(sibling.expires_ms.map(|ms| format!(" expires_ms={ms}")), "")
        )
    }))
}

fn table(siblings: &[Sibling], client: &ClientArgs) -> Result<(), Failure> {
    let names = Names::of_authors(client);
    let mut table = Table::new([
        ">#", "DOT", "WRITTEN", "AUTHOR", "EXPIRES", ">SIZE", "VALUE",
    ]);
    for (sibling, number) in siblings.iter().zip(1..) {
        let bytes = sibling.encoding.decode(sibling.value.clone());
        table.row([
            &number,
            &sibling.dot,
            &stamp_date(&sibling.stamp),
            &names.author(sibling.author.as_deref()),
            &date(sibling.expires_ms),
            &Size(bytes.map_err(Failure::retry)?.len() as u64),
            &preview(sibling.encoding, &sibling.value, PREVIEW_CHARS),
        ])?;
    }
    table.flush()
}

/// Whether siblings differ in their bytes or expiry.
pub(super) fn is_conflict(siblings: &[Sibling]) -> bool {
    let mut pairs = siblings.iter().zip(siblings.iter().skip(1));
    pairs.any(|(a, b)| (a.encoding, &a.value, a.expires_ms) != (b.encoding, &b.value, b.expires_ms))
}

/// `kvdb resolve`
pub(super) fn resolve(args: &ResolveArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let database = args.client.database()?;
    let read = ReadOptions {
        deadline: args.write.fleet.deadline,
        ..ReadOptions::default()
    };
    let siblings = &database.siblings(&key, &read)?.siblings;
    if siblings.is_empty() {
        return Err(not_found(&database, &args.client.db, &key, &read));
    }
    if !is_conflict(siblings) {
        return Err(Failure::absent(format!(
            "key {key} has no conflict in {}; nothing was written",
            searched(&args.client.db)
        )));
    }
    let mut op = BatchOp {
        put: Some(key.to_string()),
        value: args.value.clone(),
        // A value that arrives in the meantime stays as a sibling.
        seen: Some(siblings.iter().map(|sibling| sibling.dot.clone()).collect()),
        keep_ttl: true,
        ..BatchOp::default()
    };
    if op.value.is_none() {
        let kept = choose(siblings, args)?;
        op.encoding = Some(kept.encoding);
        op.value = Some(kept.value.clone());
        let end = |it: &Sibling| it.expires_ms.unwrap_or(u64::MAX);
        if siblings.iter().any(|sibling| end(sibling) > end(kept)) {
            // A touch changes the winner too, and then fails this write.
            op.keep_ttl = false;
            op.expires_ms = kept.expires_ms;
            op.if_expires_ms = siblings.first().map(|it| it.expires_ms.unwrap_or(0));
        }
    }
    let id = args.request.begin();
    let options = args.write.options(Some(id.clone()));
    let written = database.apply_lines(&BatchRequest::from(vec![op]).to_lines()?, &options);
    let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
    show(&written, args.json)
}

fn choose<'a>(siblings: &'a [Sibling], args: &ResolveArgs) -> Result<&'a Sibling, Failure> {
    let count = siblings.len();
    let chosen = match args.keep.as_deref() {
        Some("winner") => siblings.first(),
        Some(dot) => siblings.iter().find(|sibling| sibling.dot == dot),
        None if is_terminal() && std::io::stdin().is_terminal() => {
            table(siblings, &args.client)?;
            print_bytes(format!("Keep which value (1-{count})? ").as_bytes())?;
            let mut reply = String::new();
            std::io::stdin()
                .read_line(&mut reply)
                .map_err(Failure::bad_input)?;
            let number = reply.trim().parse::<usize>().ok();
            number.and_then(|number| siblings.get(number.checked_sub(1)?))
        }
        None => {
            return Err(Failure::bad_input(format!(
                "the key has {count} values; see `kvdb siblings`, then pass --keep DOT, --keep winner or --value"
            )));
        }
    };
    chosen.ok_or_else(|| {
        Failure::absent("no such sibling, so nothing was written; see `kvdb siblings`")
    })
}
