//! libp2p's mDNS protocol on one address. libp2p-mdns uses every interface, and cannot ask again when a link returns.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use crdt::Backoff;
use hickory_proto::op::{Message, OpCode, Query};
use hickory_proto::rr::rdata::{PTR, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use kvdb_proto::discovery::address::{ip, is_relayed, ranked};
use kvdb_proto::replication::peer_in;
use libp2p::{Multiaddr, PeerId};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

const SERVICE: &str = "_p2p._udp.local.";
const PORT: u16 = 5353;
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// The time to live of the records in a response.
pub(super) const TTL_SECONDS: u32 = 360;
const QUERIES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(300));
/// Limits the rate of responses.
const RESPONSE_GAP: Duration = Duration::from_millis(400);

/// A node on the local network.
#[derive(Debug)]
pub(in crate::transport) struct Neighbour {
    pub(in crate::transport) peer: PeerId,
    pub(in crate::transport) addresses: Vec<Multiaddr>,
}

/// Announces this node from a local address on the interface `index`, and reports the other nodes there.
pub(super) async fn run(me: Neighbour, local: IpAddr, index: u32, found: mpsc::Sender<Neighbour>) {
    let mut backoff = QUERIES;
    while let Err(error) = serve(&me, local, index, &found).await {
        tracing::debug!(%local, %error, "mDNS failed; will retry");
        sleep(backoff.next_delay()).await;
    }
}

async fn serve(
    me: &Neighbour,
    local: IpAddr,
    index: u32,
    found: &mpsc::Sender<Neighbour>,
) -> io::Result<()> {
    let [receiver, sender] = sockets(local, index)?;
    let group = receiver.local_addr()?;
    let service = Name::from_ascii(SERVICE).map_err(io::Error::other)?;
    let mut query = Message::query();
    query.add_query(Query::query(service.clone(), RecordType::PTR));
    let query = query.to_vec().map_err(io::Error::other)?;
    let response = response(me, &service).map_err(io::Error::other)?;
    let mut next_query = Instant::now();
    let mut next_response = Instant::now();
    let mut backoff = QUERIES;
    let mut buffer = vec![0; 9_000];
    loop {
        let (length, from) = tokio::select! {
            packet = receiver.recv_from(&mut buffer) => packet?,
            () = sleep_until(next_query) => {
                // This node hears the query too, and its response announces it.
                sender.send_to(&query, group).await?;
                next_query = Instant::now() + backoff.next_delay();
                continue;
            }
        };
        let Some(Ok(message)) = buffer.get(..length).map(Message::from_vec) else {
            continue;
        };
        if message.queries.iter().any(|it| *it.name() == service) && Instant::now() >= next_response
        {
            next_response = Instant::now() + RESPONSE_GAP;
            sender.send_to(&response, group).await?;
        }
        if let Some(neighbour) = neighbour(&message, from.ip()).filter(|it| it.peer != me.peer) {
            drop(found.try_send(neighbour));
        }
    }
}

/// Opens the receiving and the sending socket. The receiver is bound to the multicast group, so that no unicast packet from another network
/// reaches it.
fn sockets(local: IpAddr, index: u32) -> io::Result<[UdpSocket; 2]> {
    let from = SocketAddr::new(local, 0);
    let open = || {
        let socket = Socket::new(Domain::for_address(from), Type::DGRAM, None)?;
        socket.set_nonblocking(true).map(|()| socket)
    };
    let receiver = open()?;
    let sender = open()?;
    receiver.set_reuse_address(true)?;
    receiver.set_reuse_port(true)?;
    sender.bind(&from.into())?;
    if let IpAddr::V4(local) = local {
        receiver.bind(&SocketAddr::from((GROUP_V4, PORT)).into())?;
        #[cfg(target_os = "linux")]
        receiver.set_multicast_all_v4(false)?;
        receiver.join_multicast_v4(&GROUP_V4, &local)?;
        sender.set_multicast_if_v4(&local)?;
    } else {
        receiver.bind(&SocketAddrV6::new(GROUP_V6, PORT, 0, index).into())?;
        receiver.join_multicast_v6(&GROUP_V6, index)?;
        sender.set_multicast_if_v6(index)?;
    }
    Ok([
        UdpSocket::from_std(receiver.into())?,
        UdpSocket::from_std(sender.into())?,
    ])
}

fn response(me: &Neighbour, service: &Name) -> Result<Vec<u8>, hickory_proto::ProtoError> {
    let name = service.prepend_label(hex::encode(rand::random::<[u8; 16]>()))?;
    let mut message = Message::response(0, OpCode::Query);
    message.add_answer(Record::from_rdata(
        service.clone(),
        TTL_SECONDS,
        RData::PTR(PTR(name.clone())),
    ));
    for address in &me.addresses {
        let text = TXT::new(vec![format!("dnsaddr={address}/p2p/{}", me.peer)]);
        message.add_additional(Record::from_rdata(
            name.clone(),
            TTL_SECONDS,
            RData::TXT(text),
        ));
    }
    message.to_vec()
}

/// Extracts a node from a response. Only addresses with the sender's IP are accepted, so that a sender cannot direct dials at other hosts.
fn neighbour(message: &Message, sender: IpAddr) -> Option<Neighbour> {
    let texts = message
        .additionals
        .iter()
        .filter_map(|record| match &record.data {
            RData::TXT(text) => Some(text.txt_data.iter()),
            _ => None,
        });
    let addresses: Vec<Multiaddr> = texts
        .flatten()
        .filter_map(|text| {
            str::from_utf8(text)
                .ok()?
                .strip_prefix("dnsaddr=")?
                .parse()
                .ok()
        })
        .filter(|address| ip(address) == Some(sender) && !is_relayed(address))
        .collect();
    Some(Neighbour {
        peer: peer_in(addresses.first()?)?,
        addresses: ranked(&addresses),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_counts_only_for_its_senders_addresses() {
        let addresses =
            ["/ip4/10.0.0.1/tcp/1", "/ip4/10.0.0.2/tcp/1"].map(|address| address.parse().unwrap());
        let me = Neighbour {
            peer: PeerId::random(),
            addresses: addresses.into(),
        };
        let message =
            Message::from_vec(&response(&me, &SERVICE.parse().unwrap()).unwrap()).unwrap();
        let found = neighbour(&message, [10, 0, 0, 2].into()).unwrap();
        assert_eq!(
            (found.peer, &found.addresses[..]),
            (me.peer, &me.addresses[1..])
        );
        assert!(neighbour(&message, [10, 0, 0, 3].into()).is_none());
    }
}
