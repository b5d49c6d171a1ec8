//! What a front end needs to send transactions to the holder that orders them.

use hoarder::internal::{has_expiry_level, likely_decider, responds};
use kvdb::{DatabaseName, PeerId, Streams};

use super::Service;
use crate::problem::{Code, Problem};

impl Service {
    pub(crate) fn member_streams(&self) -> Option<Streams> {
        self.member().and(self.node.streams())
    }

    /// The other member that orders a database's writes. `None` while a member has an earlier protocol level.
    pub(crate) async fn remote_decider(&self, database: &DatabaseName) -> Option<PeerId> {
        let name = database.clone();
        let decider = self.member()?.fleet.look(move |fleet, _| {
            let (id, _) = fleet.registry().current(&name)?;
            likely_decider(fleet, &id)
                .filter(|_| has_expiry_level(fleet) && fleet.is_upgraded_to_format_2())
        });
        decider.await.ok()?.filter(|it| *it != self.id)
    }

    pub(crate) async fn require_upgrade(&self, features: &str) -> Result<(), Problem> {
        if let Some(member) = self.member()
            && !member.fleet.look(|it, _| has_expiry_level(it)).await?
        {
            let detail = format!(
                "{features} need a release after 0.3.0; upgrade every member, or forget those that are gone"
            );
            return Err(Problem::new(Code::NotReady, detail));
        }
        Ok(())
    }

    pub(crate) async fn has_member(&self, peer: PeerId) -> bool {
        let Some(member) = self.member() else {
            return false;
        };
        member
            .fleet
            .look(move |it, _| it.membership().is_member(&peer))
            .await
            == Ok(true)
    }

    pub(crate) async fn member_responds(&self, peer: PeerId) -> bool {
        let Some(member) = self.member() else {
            return false;
        };
        responds(&member.fleet, peer).await
    }
}
