//! Turns libp2p's errors into one-line messages that name the cause.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;

use kvdb_proto::discovery::{HANDSHAKE_HINT, address};
use libp2p::swarm::{ConnectionDenied, DialError, ListenError};
use libp2p::{Multiaddr, TransportError};

use super::gate::NotAllowed;

/// Marks errors of the socket itself. The transport's layers erase error types.
pub(super) const SOCKET: &str = "TCP: ";
/// Marks errors of a proxy.
pub(super) const PROXY: &str = "HTTP proxy ";
/// Marks errors of the TLS and WebSocket handshakes.
pub(super) const WEBSOCKET: &str = "WebSocket: ";
/// The error for a resolved address that no transport can dial. libp2p's resolver uses the same words.
pub(super) const UNSUPPORTED: &str = "Unsupported resolved address";

/// Wraps an error from before the handshake.
pub(super) fn socket_failed(error: &dyn Error) -> io::Error {
    io::Error::other(format!("{SOCKET}{}", chain(error)))
}

/// Adds the likely cause to an error of a TCP connection, unless it is marked as coming from an earlier stage.
pub(super) fn handshake_failed(error: io::Error) -> io::Error {
    let text = chain(&error);
    if [SOCKET, PROXY, WEBSOCKET]
        .iter()
        .any(|it| text.contains(it))
    {
        return error;
    }
    io::Error::other(format!("handshake failed ({text}); {HANDSHAKE_HINT}"))
}

pub(super) fn explain_dial(error: &DialError) -> String {
    match error {
        DialError::Denied { cause } => explain_denied(cause),
        DialError::LocalPeerId { .. } => "the address leads to this node".to_owned(),
        DialError::WrongPeerId { obtained, .. } => format!(
            "found another peer, {obtained}, at this address; if the address is configured, correct its /p2p part"
        ),
        DialError::Transport(errors) => {
            let all = errors
                .iter()
                .map(|(at, error)| explain_transport(at, error));
            Vec::from_iter(all.collect::<BTreeSet<_>>()).join("; ")
        }
        error => error.to_string(),
    }
}

pub(super) fn explain_listen(error: &ListenError) -> String {
    match error {
        ListenError::Denied { cause } => explain_denied(cause),
        ListenError::Transport(error) => chain(error),
        error => error.to_string(),
    }
}

fn explain_denied(cause: &ConnectionDenied) -> String {
    match cause.downcast_ref::<NotAllowed>() {
        Some(_) => "this node does not admit the peer; it needs a ticket, an invitation or an entry in the option `allow`".to_owned(),
        None => format!("connection limit reached ({})", chain(cause)),
    }
}

fn explain_transport(at: &Multiaddr, error: &TransportError<io::Error>) -> String {
    let text = chain(error);
    if matches!(error, TransportError::Other(_)) && !text.contains(UNSUPPORTED) {
        // libp2p's resolver reports even a single error as a list.
        text.replace("Multiple dial errors occurred:\n - ", "")
            .replace("\n - ", "; ")
    } else if address::is_quic(at) && address::is_dialable(at) {
        "QUIC is off because a network key is set; use the peer's TCP address".to_owned()
    } else {
        "unsupported address; use a host with /tcp/PORT, /tcp/PORT/tls/ws or /udp/PORT/quic-v1"
            .to_owned()
    }
}

/// The messages of an error and its sources, without repetitions.
pub(super) fn chain(error: &dyn Error) -> String {
    let mut text = String::new();
    for error in std::iter::successors(Some(error), |&error| error.source()) {
        let more = error.to_string();
        if text.is_empty() {
            text = more;
        } else if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
    }
    text
}
