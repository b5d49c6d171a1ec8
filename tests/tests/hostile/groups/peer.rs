//! A victim that shares its database by tickets, and a raw peer of its group protocol.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use harness::embedded::{eventually, in_time};
use harness::{Node, program, wait_for};
use kvdb_sharing::{GroupId, Redeemer, Request, Response, Right, Ticket};
use libp2p::StreamProtocol;

use super::roster::{Identity, RawRoster};
use super::{Adversary, Arena, smaller_than};
use crate::ownerless;

pub(super) const GROUP: StreamProtocol = StreamProtocol::new("/kvdb/group/2");

pub(super) fn start(node: &mut Node) {
    node.spawn_command(&mut node.server(&["peer"]));
    node.wait_up();
}

#[track_caller]
pub(super) fn run(node: &Node, args: &[&str]) -> String {
    let output = node.client(args);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The rights of the nodes that are not removed, by peer id.
pub(super) fn rights(node: &Node) -> BTreeMap<String, String> {
    let subscription = node.json("/v1/databases/demo/subscribers").unwrap();
    let mut rights = BTreeMap::new();
    for subscriber in subscription["subscribers"].as_array().unwrap() {
        let text = |field: &str| subscriber[field].as_str().unwrap().to_owned();
        rights.insert(text("peer_id"), text("right"));
    }
    rights.retain(|_, right| right != "removed");
    rights
}

/// The victim and the honest node, as the writers of a group.
pub(super) struct SharedArena {
    pub(super) arena: Arena,
    pub(super) group: GroupId,
    pub(super) write_ticket: Ticket,
    pub(super) read_ticket: Ticket,
}

impl SharedArena {
    /// The victim owns the group.
    pub(super) fn new() -> Self {
        Self::founded(true)
    }

    /// The group and the read ticket are as release 0.8.0 created them.
    pub(super) fn without_owner() -> Self {
        Self::founded(false)
    }

    pub(super) fn founded(has_owner: bool) -> Self {
        let [mut victim, honest] = [(); 2].map(|()| {
            let mut node = Node::new(program());
            start(&mut node);
            node
        });
        if !has_owner {
            ownerless::found(&mut victim, "demo");
        }
        let ticket = run(&victim, &["share", "demo", "--uses", "2"]);
        run(&honest, &["subscribe", &ticket, "--timeout", "2m"]);
        let write_ticket: Ticket = ticket.parse().unwrap();
        let read_ticket = if has_owner {
            run(&victim, &["share", "demo", "--read-only"])
        } else {
            ownerless::ticket(&mut victim, "demo", Right::Read)
        };
        let redeemers = Redeemer::all(&write_ticket, &Identity::numbered(0).id());
        Self {
            arena: Arena::of(victim, honest),
            group: *redeemers[0].request.group(),
            write_ticket,
            read_ticket: read_ticket.parse().unwrap(),
        }
    }

    /// Connects under a new identity.
    pub(super) async fn stranger(&self) -> GroupPeer {
        let identity = Identity(smaller_than(&self.arena.target.peer));
        self.connect(identity).await.expect("a guest is let in")
    }

    async fn connect(&self, identity: Identity) -> Option<GroupPeer> {
        let adversary = Adversary::connect(&self.arena.target, identity.0).await?;
        let responses = Responses::default();
        tokio::spawn(respond(adversary.accept(GROUP), Arc::clone(&responses)));
        Some(GroupPeer {
            adversary,
            identity,
            group: self.group,
            responses,
        })
    }

    /// Redeems a ticket under a new identity, and announces itself as an honest subscriber would.
    pub(super) async fn subscriber(&self, ticket: &Ticket) -> GroupPeer {
        let guest = self.stranger().await;
        let identity = guest.identity;
        let redeem = Redeemer::all(ticket, &identity.id()).remove(0).request;
        let response = guest.ask(&redeem.encode()).await;
        assert!(
            matches!(response, Some(Response::Admitted(..))),
            "{response:?}"
        );
        guest.adversary.expect_disconnect().await;
        // A connection stays a guest's if the victim has not yet seen the last one close.
        let peer = eventually("a subscriber's connection", async || {
            let peer = self.connect(identity).await?;
            let stream = peer.adversary.open(StreamProtocol::new("/ipfs/id/1.0.0"));
            stream.await.map(|_| peer)
        })
        .await;
        let me = identity.id();
        peer.merge(
            &peer
                .roster()
                .presence(me, 0, "hostile")
                .declaration(me, 1, 0),
        )
        .await;
        peer
    }

    /// Restarts the victim, which must load its stored roster and keep every right in it.
    pub(super) fn restart_victim(&mut self) {
        let victim = &mut self.arena.victim;
        let before = rights(victim);
        victim.stop();
        start(victim);
        wait_for("the stored roster", || {
            victim.json("/v1/databases/demo/subscribers")
        });
        assert_eq!(rights(victim), before);
    }
}

/// The next responses to the victim's requests. Once there is none, the peer claims to have the victim's roster.
type Responses = Arc<Mutex<VecDeque<Vec<u8>>>>;

async fn respond(mut incoming: libp2p_stream::IncomingStreams, responses: Responses) {
    while let Some((_, mut stream)) = incoming.next().await {
        let responses = Arc::clone(&responses);
        tokio::spawn(async move {
            stream.read_to_end(&mut Vec::new()).await?;
            let next = responses.lock().unwrap().pop_front();
            let response = next.unwrap_or_else(|| Response::Equal.encode().to_vec());
            stream.write_all(&response).await?;
            stream.close().await
        });
    }
}

pub(super) struct GroupPeer {
    pub(super) adversary: Adversary,
    pub(super) identity: Identity,
    group: GroupId,
    responses: Responses,
}

impl GroupPeer {
    /// An empty roster to which this peer adds entries with its own signature.
    pub(super) fn roster(&self) -> RawRoster {
        RawRoster::new(self.group, self.identity)
    }

    /// Returns `None` if the victim closes the stream without a response.
    pub(super) async fn ask(&self, request: &[u8]) -> Option<Response> {
        let mut stream = self.adversary.open(GROUP).await.expect("a group stream");
        // The victim stops reading an oversized request.
        self.adversary.write(&mut stream, request).await;
        drop(stream.close().await);
        let mut response = Vec::new();
        drop(in_time(stream.read_to_end(&mut response)).await);
        (!response.is_empty()).then(|| Response::decode(response.into()).expect("a valid response"))
    }

    /// Sends a roster, which the victim must decode and respond to.
    pub(super) async fn merge(&self, roster: &RawRoster) -> Response {
        self.ask(&roster.request())
            .await
            .expect("a response to a well-formed roster")
    }

    /// Claims a different roster, to which a subscriber reacts with a request of its own.
    pub(super) async fn compare(&self) -> Option<Response> {
        self.ask(&Request::Compare(self.group, rand::random()).encode())
            .await
    }

    /// Makes the victim send requests until it has received all these responses.
    pub(super) async fn respond_with(&self, responses: Vec<Vec<u8>>) {
        let mut queue = VecDeque::from(responses);
        // The victim asks for this one only after it has handled the others.
        queue.push_back(Response::Equal.encode().to_vec());
        *self.responses.lock().unwrap() = queue;
        eventually("the victim's requests", async || {
            self.compare().await.expect("a response");
            self.responses.lock().unwrap().is_empty()
        })
        .await;
    }
}
