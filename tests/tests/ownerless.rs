//! Groups without an owner, and their tickets, as release 0.8.0 created them. The product creates neither, so these functions write the
//! record of a stopped node.

use std::path::Path;
use std::time::{Duration, SystemTime};

use harness::{Node, loopback};
use kvdb::{NodeOptions, PeerId};
use kvdb_proto::internal::admission::InvitationSecret;
use kvdb_proto::replication::internal::PeerStates;
use kvdb_sharing::{Charter, Founding, Group, Host, LocalCopy, Right, TicketTerms};

fn start(node: &mut Node) {
    node.spawn_command(&mut node.server(&["peer"]));
    node.wait_up();
}

/// Restarts a peer as the founder of a group. The database must be empty or missing.
pub(crate) fn found(node: &mut Node, database: &str) {
    node.stop();
    found_in(&node.path("data"), database);
    start(node);
}

/// As [`found`], for the data directory of a stopped peer.
pub(crate) fn found_in(directory: &Path, database: &str) {
    change_group(directory, database, |group, me, host| {
        let founding = Founding {
            id: rand::random(),
            name: database.parse().unwrap(),
            generation: 0,
            charter: Charter::default(),
        };
        *group = Some(Group::found(me, founding, host));
    });
}

/// Restarts a writer, and returns its ticket for any number of nodes, with a voucher for the other writers.
pub(crate) fn ticket(node: &mut Node, database: &str, right: Right) -> String {
    node.stop();
    let addresses = [loopback(node.peer).parse().unwrap()];
    let terms = TicketTerms {
        right,
        ttl: Duration::from_hours(24),
        uses: 1,
    };
    let ticket = change_group(&node.path("data"), database, |group, _, host| {
        let secret = InvitationSecret(rand::random());
        let group = group.as_mut().unwrap();
        group.issue_as_0_8_0(secret, terms, &addresses, host)
    });
    start(node);
    ticket.unwrap().reveal()
}

fn change_group<T: Send>(
    directory: &Path,
    database: &str,
    change: impl FnOnce(&mut Option<Group>, PeerId, &Host<'_>) -> T + Send,
) -> T {
    let key = format!("group/{database}");
    let run = || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let opened = runtime.block_on(kvdb::Node::open(NodeOptions::new(directory)));
        let node = opened.unwrap();
        let record = node.local_records().unwrap().remove(&key);
        let mut group = record.map(|it| Group::decode(node.peer_id(), it).unwrap());
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        let signer = node.signer();
        let host = Host {
            signer: &*signer,
            verifier: &mut crdt::Zip215(rand::rng()),
            now_ms: now.as_millis().try_into().unwrap(),
            copy: Some(&LocalCopy::default()),
            peers: &PeerStates::default(),
        };
        let result = change(&mut group, node.peer_id(), &host);
        let record = group.unwrap().encode();
        node.put_local_record(&key, &record, &[]).unwrap();
        runtime.block_on(node.close()).unwrap();
        result
    };
    // The caller may be on a runtime of its own.
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}
