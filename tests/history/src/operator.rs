//! The operator's commands that change who holds the database.

use harness::{Node, wait_for};
use kvdb_client::Client;
use kvdb_client::api::{DatabaseSettings, DrainRequest};
use kvdb_client::problem::Code;

use crate::workload::database;

pub(crate) fn drain(node: &Node, draining: bool) {
    let client = Client::new([node.url()]).unwrap();
    let request = DrainRequest {
        draining: Some(draining),
        peer_id: None,
    };
    wait_for("the drain to be accepted", || client.drain(&request));
}

pub(crate) fn reconfigure(at: &Node, holders: u8, quorum: u8) {
    let settings = DatabaseSettings {
        durability: Some(format!("require({quorum})")),
        holders: Some(holders),
    };
    wait_for("the new settings", || {
        database([&at.url()]).configure(&settings)
    });
}

pub(crate) fn forget(at: &Node, peer: &str) {
    let client = Client::new([at.url()]).unwrap();
    wait_for("the member to be forgotten", || {
        match client.forget_member(peer) {
            Err(error) if error.code() != Some(Code::NoMember) => Err(error),
            _ => Ok(()),
        }
    });
}
