//! `token create`, `list`, `show` and `revoke`.

use std::time::Duration;

use clap::{Args, Subcommand};
use kvdb_client::api::{TokenInfo, TokenRequest};

use super::durations::duration;
use super::failure::Failure;
use super::output::{is_terminal, note, or, print, print_json};
use super::server_flags::ShowArgs;
use super::table::{Table, date};
use crate::limits::MAX_TOKEN_NAME_BYTES;

pub(super) const EXAMPLES: &str = "\
Examples:
  kvdb token create root --scope read,write,admin --require-tokens   # the first; set KVDB_TOKEN to its secret
  kvdb token create web --scope read,write --db shop --prefix /carts --ttl 30d
  kvdb token revoke web";

#[derive(Subcommand)]
pub(super) enum TokenCommand {
    /// Create a token and print its secret, which cannot be shown again
    #[command(after_help = EXAMPLES)]
    Create(CreateArgs),
    /// List tokens, without their secrets
    List(ShowArgs),
    /// Describe the token in use
    Show(ShowArgs),
    /// Revoke a token and end its watches and listings
    Revoke {
        /// The token's name, or its secret
        name: String,
        /// Revoke even the last token with full access; the API stays closed
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        show: ShowArgs,
    },
}

#[derive(Args)]
pub(super) struct CreateArgs {
    /// The name in listings and the audit log
    name: String,
    /// What the token may do; no scope implies another
    #[arg(long, required = true, value_name = "SCOPE,...", value_delimiter = ',', value_parser = ["read", "write", "admin"])]
    scope: Vec<String>,
    /// Limit the token to this database [default: all, whatever the environment selects]
    #[arg(long, value_name = "NAME")]
    db: Option<String>,
    /// Limit the token to the keys below this path; /a covers /a/b, but not /a or /ab
    #[arg(long)]
    prefix: Option<String>,
    /// Expire after this time, such as 12h or 30d [default: with the token in use, if ever]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ttl: Option<Duration>,
    /// Confirm that an open node or fleet will permanently require tokens
    #[arg(long)]
    require_tokens: bool,
    #[command(flatten)]
    show: ShowArgs,
}

/// `kvdb token`
pub(super) fn token(command: TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::Create(args) => create(args),
        TokenCommand::List(show) => match show.server.client()?.tokens()? {
            all if show.json => print_json(&all),
            all => print_tokens(&all.tokens),
        },
        TokenCommand::Show(show) => match show.server.client()?.current_token()? {
            own if show.json => print_json(&own),
            own => print_tokens(&[own]),
        },
        TokenCommand::Revoke { name, force, show } => {
            let client = show.server.client()?;
            // A secret must not appear in a path, which proxies log. It is longer than any name.
            let name = match name.len() {
                ..=MAX_TOKEN_NAME_BYTES => name,
                _ => client.clone().with_token(&name).current_token()?.name,
            };
            match client.revoke_token(&name, force)? {
                revoked if show.json => print_json(&revoked),
                _ => print(format!("revoked {name}")),
            }
        }
    }
}

fn create(args: CreateArgs) -> Result<(), Failure> {
    let request = TokenRequest {
        database: args.db,
        prefix: args.prefix,
        require_tokens: args.require_tokens,
        scopes: args.scope,
        ttl_ms: args
            .ttl
            .map(|ttl| ttl.as_millis().try_into().unwrap_or(u64::MAX)),
    };
    let created = args
        .show
        .server
        .client()?
        .create_token(&args.name, &request)?;
    if created.first {
        let source = &created.token.source;
        note(format!(
            "every client of this {source} now needs a token; save this secret and pass it in KVDB_TOKEN"
        ));
    }
    if args.show.json {
        print_json(&created)
    } else {
        print(created.secret)
    }
}

fn print_tokens(tokens: &[TokenInfo]) -> Result<(), Failure> {
    let headings = [
        "NAME",
        "SCOPES",
        "DATABASE",
        "PREFIX",
        "EXPIRES",
        "SOURCE",
        "CREATED BY",
    ];
    let mut table = is_terminal().then(|| Table::new(headings));
    for token in tokens {
        let TokenInfo { name, source, .. } = token;
        let scopes = token.scopes.join(",");
        let database = or(token.database.as_ref(), "*");
        let prefix = or(token.prefix.as_ref(), "/");
        let expires = date(token.expires_ms);
        let creator = or(token.created_by.as_ref(), "-");
        match &mut table {
            Some(table) => table.row([
                name, &scopes, &database, &prefix, &expires, source, &creator,
            ])?,
            None => print(format!(
                "{name} scopes={scopes} database={database} prefix={prefix:?} expires={expires} source={source} created_by={creator}"
            ))?,
        }
    }
    table.as_mut().map_or(Ok(()), Table::flush)
}
