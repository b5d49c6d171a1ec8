//! Redeems an invitation on a node that is already an edge replica.

use std::time::Duration;

use hoarder_proto::join::{JoinRefusal, Token};
use kvdb::{Access, AccessRules, LocalRole, Node};

use super::{JoinError, files, redeem};
use crate::replica::state;
use crate::{FleetError, MemberName};

/// The timeout for a token that may just be left over from the first start. After it, the replica starts with its previous grant.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn rejoin(
    node: &Node,
    token: &Token,
    name: Option<MemberName>,
) -> Result<(), JoinError> {
    let directory = node.data_dir();
    let mut edge = state::load(directory).map_err(|cause| FleetError::Start { cause })?;
    if edge.redeemed().contains(&token.id()) {
        return Ok(());
    }
    let attempt = async {
        let known = edge.follower().assignment().ok_or(JoinRefusal::Removed)?;
        // The issuer gets no data until it has proven to be of this fleet.
        let mut rules = AccessRules::default();
        rules.role = LocalRole::ReadOnlyReplica;
        rules.peers.insert(token.issuer, Access::Guest);
        node.set_access(rules).await;
        let roster = redeem::redeem(node, token, name).await?;
        let is_same = roster.keys().any(|it| known.members.contains_key(it));
        is_same.then_some(roster).ok_or(JoinError::OtherFleet)
    };
    let roster = if edge.redeemed().is_empty() {
        let outcome = tokio::time::timeout(LEFTOVER_TIMEOUT, attempt).await;
        let Ok(Ok(roster)) = outcome else {
            let cause = outcome.ok().and_then(Result::err).map(|it| it.to_string());
            let cause = cause.as_deref().unwrap_or("its issuer does not respond");
            tracing::warn!(
                cause,
                "the invitation was not redeemed; restarting with the previous grant"
            );
            return Ok(());
        };
        roster
    } else {
        attempt.await?
    };
    edge.admitted(roster, Some(token.id()));
    state::save(directory, &edge).map_err(files::error(directory))
}
