//! `kvdb test-cluster`: a line protocol for [`Cluster`], so that tests in any language can drive one.

use std::error::Error;

use clap::{ArgGroup, Args, value_parser};
use kvdb::DatabaseName;

use super::failure::Failure;
use super::output::{escape, print_bytes};
use crate::testing::{Cluster, Kind};

/// Every node has its own store and threads, and a link to every other node.
const MAX_NODES: i64 = 16;

#[derive(Args)]
#[command(group(ArgGroup::new("size").required(true)))]
pub(super) struct TestClusterArgs {
    /// Start this many standalone peers
    #[arg(long, group = "size", value_name = "COUNT", value_parser = value_parser!(u8).range(1..=MAX_NODES))]
    peers: Option<u8>,
    /// Start a fleet of this many members
    #[arg(long, group = "size", value_name = "COUNT", value_parser = value_parser!(u8).range(1..=MAX_NODES))]
    members: Option<u8>,
    /// The database to create
    #[arg(long, default_value = "default", value_name = "NAME")]
    db: DatabaseName,
    /// Settings for every node, in the format of kvdb.toml
    #[arg(long, value_name = "TOML")]
    settings: Option<String>,
}

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

pub(super) fn run(args: &TestClusterArgs) -> Result<(), Failure> {
    // Keeps other local users away from the admin routes.
    let token = hex::encode(rand::random::<[u8; 32]>());
    let mut cluster = start(args, &token).map_err(Failure::bad_input)?;
    print_bytes(format!("ready {token} {}\n", cluster.urls().join(" ")).as_bytes())?;
    for line in std::io::stdin().lines() {
        let line = line.map_err(|error| Failure::bad_input(format!("standard input: {error}")))?;
        let words: Vec<_> = line.split_whitespace().collect();
        if words == ["stop"] {
            break;
        }
        let response = match execute(&mut cluster, &words) {
            Ok(()) => "ok\n".to_owned(),
            Err(error) => format!("error {}\n", escape(&error.to_string())),
        };
        print_bytes(response.as_bytes())?;
    }
    Ok(())
}

fn start(args: &TestClusterArgs, token: &str) -> Fallible<Cluster> {
    let (kind, size) = match args.peers {
        Some(size) => (Kind::Peers, size),
        None => (Kind::Fleet, args.members.unwrap_or_default()),
    };
    let settings = args.settings.as_deref().unwrap_or_default();
    let cluster = Cluster::new(kind, size.into(), settings, Some(token.to_owned()))?;
    cluster.database(&args.db.to_string())?;
    Ok(cluster)
}

fn execute(cluster: &mut Cluster, words: &[&str]) -> Fallible<()> {
    let nodes = |list: &str| list.split(',').map(node).collect::<Fallible<Vec<_>>>();
    match *words {
        ["kill", index] => cluster.kill(node(index)?),
        ["restart", index] if cluster.is_running(node(index)?)? => {
            Err(format!("node {index} is running; kill it first").into())
        }
        ["restart", index] => cluster.restart(node(index)?),
        ["cut", side, other] => cluster.cut(&nodes(side)?, &nodes(other)?),
        ["heal"] => cluster.heal(),
        ["wait-converged"] => cluster.wait_converged(),
        _ => Err(
            "expected kill NODE, restart NODE, cut NODE,... NODE,..., heal, wait-converged or stop"
                .into(),
        ),
    }
}

fn node(word: &str) -> Fallible<usize> {
    let invalid = |_| format!("no node {word}; nodes are numbered from 0").into();
    word.parse().map_err(invalid)
}
