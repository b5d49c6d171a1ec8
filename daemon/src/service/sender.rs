//! Which of the machine's users has sent a request. That decides whether a node without tokens serves it.

use kvdb_platform::net::LocalUser;
use tokio::net::TcpStream;

use super::backend::Service;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The user who runs the node, or root.
    NodeUser,
    OtherUser,
    /// The system gave no answer, or a proxy has forwarded the request.
    Unknown,
}

impl Sender {
    /// Why a node without tokens refuses a request, and what to do.
    pub(super) fn refusal(self) -> &'static str {
        if self == Self::OtherUser {
            "another user runs this node, and it serves only that user and root without a token; ask one of them for a token from \
             `kvdb token create` (for the CLI, set KVDB_TOKEN), or start your own node with `kvdb peer`"
        } else {
            "this node cannot tell which user sent the request, so it needs a token; send the one from the file `token` in the node's \
             data directory (the CLI and the clients find it if KVDB_DATA_DIR names that directory), or one from `kvdb token create`"
        }
    }
}

impl Service {
    /// Asks the system who has opened a connection that was just accepted.
    pub(crate) fn sender_of(&self, connection: &TcpStream) -> Sender {
        // Once tokens are required, they always will be.
        if !self.tokens.keyring.is_open() {
            return Sender::Unknown;
        }
        match self.local_users.of(connection) {
            Some(LocalUser::OwnOrRoot) => Sender::NodeUser,
            Some(LocalUser::Other) => Sender::OtherUser,
            None => Sender::Unknown,
        }
    }
}
