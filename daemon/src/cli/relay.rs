//! `kvdb relay`

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use kvdb::internal::{has_ipv6, open_relay};
use kvdb_platform::paths::USER_DATA_VARIABLE;

use super::failure::Failure;
use super::output::{is_terminal, note, print_bytes};
use super::owner::StopRequests;
use super::serve::{not_started, runtime};
use crate::config::Settings;

const DEFAULT_PORT: u16 = 7071;

pub(super) const HELP: &str = "\
Run it on a machine that all peers can reach. It prints its address, which contains a secret and stays the same across
restarts. Give that to one peer with --relay; the others learn it from that peer's tickets. The relay stores no data, and
cannot read what it forwards.";

#[derive(clap::Args)]
pub(super) struct RelayArgs {
    /// Directory whose subdirectory `relay` keeps the identity [default: as for `kvdb peer`]
    #[arg(long, env = "KVDB_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// TCP address to listen on [default: port 7071 on all interfaces]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Public host name or IP address to print [default: this machine's]
    #[arg(long, value_parser = host)]
    host: Option<String>,
}

fn host(text: &str) -> Result<String, &'static str> {
    let is_name = text.contains(|it: char| it.is_ascii_alphabetic())
        && text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-._".contains(character));
    let is_valid = is_name
        || text
            .parse()
            .is_ok_and(|ip: IpAddr| !ip.is_unspecified() && !ip.is_multicast());
    is_valid
        .then(|| text.to_owned())
        .ok_or("give the host name or IP address at which peers reach this machine, without a port")
}

pub(super) fn run(args: &RelayArgs) -> Result<(), Failure> {
    let defaults = Settings::default().with_default_data_dir();
    let directory: &Path = args
        .data_dir
        .as_deref()
        .or(defaults.data_dir())
        .ok_or_else(|| {
            Failure::bad_input(format!("{USER_DATA_VARIABLE} is not set; give --data-dir"))
        })?;
    // A peer may use the directory later. If this fails, so does the relay's start, which reports the cause.
    drop(kvdb_platform::fs::create_private_dir(directory));
    let mut sockets = vec![
        args.listen
            .unwrap_or((Ipv4Addr::UNSPECIFIED, DEFAULT_PORT).into()),
    ];
    if args.listen.is_none() && has_ipv6() {
        sockets.push((Ipv6Addr::UNSPECIFIED, DEFAULT_PORT).into());
    }
    let log = crate::logging::init_plain().map_err(Failure::retry)?;
    let served = runtime()?.block_on(async {
        let mut stops = StopRequests::listen(false, None).map_err(Failure::retry)?;
        // A peer on this machine must have another identity.
        let directory = directory.join("relay");
        let relay = tokio::select! {
            relay = open_relay(&directory, &sockets, args.host.as_deref()) => relay,
            () = stops.next() => return Ok(()),
        };
        let relay = relay.map_err(|error| not_started(&error.into()))?;
        print_bytes(format!("{}\n", relay.address.with_secret()).as_bytes())?;
        if let Some(address) = &relay.ipv6_address {
            note(format!(
                "a peer without IPv4 needs this address in --relay: {}",
                address.with_secret()
            ));
        }
        if is_terminal() {
            note("next, on one peer: kvdb peer --relay ADDRESS");
        }
        tokio::select! {
            never = relay.run() => match never {},
            () = stops.next() => Ok(()),
        }
    });
    log.wait();
    served
}
