//! Issues, revokes and redeems invitations, and admits nodes that know the fleet secret.
//!
//! The registry has no consensus, so only an invitation's issuer redeems it. The issuer first syncs the registry, which finds
//! every confirmed revocation. It then writes the redemption and the new member in one block, so a repeated join finds both or
//! neither.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::Key;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use super::{Controller, Output, RecordDone, RegistryError};
use crate::Moment;
use crate::join::{
    Invitation, InvitationId, InvitationProof, InvitationSecret, InvitationState, InviteError,
    InviteOptions, JoinRefusal, MAX_INVITATIONS, Record,
};
use crate::limits::DEFAULT_DEADLINE;
use crate::names::MemberName;
use crate::registry::encode_number;

/// How long an expired invitation stays listed, and is refused as expired instead of unknown.
const RETENTION_MS: u64 = 7 * 24 * 3_600_000;

type Entries = Vec<(Key, Option<Bytes>)>;

/// A request for [`Controller::admission`].
#[derive(Debug, Clone)]
pub enum Admission {
    /// Create an invitation.
    Invite(InvitationSecret, InviteOptions),
    /// Revoke an invitation. Nodes that have used it stay.
    Revoke(InvitationId),
    /// Admit a node by invitation. The name applies to a replica.
    Redeem(PeerId, InvitationProof, Option<MemberName>),
    /// Admit a node that has proven the fleet secret.
    Trusted(PeerId),
}

/// A request that waits for a registry sync.
#[derive(Debug)]
struct Queued {
    token: u64,
    request: Admission,
    wall_ms: u64,
    round: u64,
    deadline: Moment,
}

#[derive(Debug, Default)]
pub(super) struct Admissions {
    queue: Vec<Queued>,
    /// Redemptions by this process, which count before the registry shows them.
    reserved: BTreeMap<InvitationId, BTreeSet<PeerId>>,
}

impl From<RegistryError> for JoinRefusal {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Join(refusal) => refusal,
            RegistryError::Gone => Self::Removed,
            RegistryError::TooManyMembers | RegistryError::TooManyReplicas => Self::Full,
            _ => Self::Unavailable,
        }
    }
}

impl Controller {
    /// Starts an operation whose outcome is an [`Output::Record`] with `token`. `wall_ms` is the Unix time, for expiry.
    pub fn admission(
        &mut self,
        token: u64,
        request: Admission,
        wall_ms: u64,
        now: Moment,
    ) -> Vec<Output> {
        self.notice_pause(now);
        if let Some(outcome) = self.immediate_outcome(&request) {
            self.out.push(Output::Record(token, outcome));
        } else {
            let round = self.registry_sync.next();
            self.admissions.queue.push(Queued {
                token,
                request,
                wall_ms,
                round,
                deadline: now + DEFAULT_DEADLINE,
            });
            self.registry_sync.want(round);
            self.advance_registry_sync(now);
        }
        std::mem::take(&mut self.out)
    }

    /// All invitations in the registry, by expiry.
    pub fn invitations(&self, wall_ms: u64) -> Vec<Invitation> {
        let records = self.registry.invitations.records.iter();
        let mut all: Vec<_> = records
            .map(|(id, record)| self.describe_invitation(*id, record, wall_ms))
            .collect();
        all.sort_by_key(|invitation| invitation.expires_ms);
        all
    }

    /// The members that a new node starts with. It learns of the others from the registry.
    pub fn roster(&self) -> Vec<PeerId> {
        self.membership.voters().copied().collect()
    }

    /// Decides what needs no quorum, so that strangers cause no work and founders can start.
    fn immediate_outcome(&self, request: &Admission) -> Option<Result<RecordDone, RegistryError>> {
        let peer = match request {
            Admission::Invite(_, options) => return options.check().err().map(Err),
            Admission::Revoke(_) => return None,
            Admission::Trusted(peer) => peer,
            Admission::Redeem(peer, proof, _) => {
                let record = self.registry.invitations.records.get(&proof.id);
                if !record.is_some_and(|record| {
                    record.issuer == self.me && proof.verify(&record.stored_key, peer, &self.me)
                }) {
                    return Some(Err(JoinRefusal::Unknown.into()));
                }
                peer
            }
        };
        let established =
            self.options.members.contains(peer) || self.registry.store(peer).is_some();
        (established && self.is_member() && self.membership.is_member(peer))
            .then_some(Ok(RecordDone::Added))
    }

    pub(super) fn advance_admissions(&mut self, now: Moment) {
        let synced = self.registry_sync.done;
        let is_due = |queued: &mut Queued| queued.round <= synced || now >= queued.deadline;
        let due: Vec<_> = self.admissions.queue.extract_if(.., is_due).collect();
        for queued in due {
            let done = match queued.request {
                Admission::Invite(..) | Admission::Revoke(_) => RecordDone::Changed,
                Admission::Redeem(..) | Admission::Trusted(_) => RecordDone::Added,
            };
            let entries = if now < queued.deadline && self.is_member() {
                self.admission_entries(queued.request, queued.wall_ms)
            } else {
                Err(RegistryError::NotReady)
            };
            match entries {
                Ok(entries) => self.change_entries(queued.token, done, queued.deadline, entries),
                Err(error) => self.refuse(queued.token, error),
            }
        }
    }

    fn admission_entries(
        &mut self,
        request: Admission,
        wall_ms: u64,
    ) -> Result<Entries, RegistryError> {
        match request {
            Admission::Invite(secret, options) => Ok(self.issue(&secret, options, wall_ms)?),
            Admission::Revoke(id) => {
                let record = self.registry.invitations.records.get(&id);
                let mut record = record.ok_or(InviteError::NotFound)?.clone();
                record.revoked = true;
                Ok(Vec::from_iter(put(id.key(), record.encode())))
            }
            Admission::Redeem(peer, proof, name) => self.redeem(peer, proof.id, name, wall_ms),
            Admission::Trusted(peer) => self.member_entries(peer),
        }
    }

    fn issue(
        &self,
        secret: &InvitationSecret,
        options: InviteOptions,
        wall_ms: u64,
    ) -> Result<Entries, InviteError> {
        // An older member would count a joiner in majorities before it has started.
        if !self.is_upgraded() {
            return Err(InviteError::NotUpgraded);
        }
        let mut entries = self.evict_invitation(wall_ms)?;
        let record = Record {
            stored_key: secret.stored_key(),
            issuer: self.me,
            store: self.store,
            expires_ms: wall_ms.saturating_add(options.ttl.as_millis().try_into().unwrap_or(0)),
            uses: options.uses,
            revoked: false,
            replica: options.replica,
        };
        entries.extend(put(secret.id().key(), record.encode()));
        Ok(entries)
    }

    /// Deletes the oldest inactive invitation if it is past retention or its slot is needed.
    fn evict_invitation(&self, wall_ms: u64) -> Result<Entries, InviteError> {
        let all = self.invitations(wall_ms);
        let full = all.len() >= MAX_INVITATIONS;
        match all.iter().find(|it| it.state != InvitationState::Active) {
            Some(old) if full || wall_ms.saturating_sub(old.expires_ms) > RETENTION_MS => {
                let redemptions = old.used_by.iter().map(|peer| old.id.redemption_key(peer));
                let keys = redemptions.chain([old.id.key()]).flatten();
                Ok(keys.map(|key| (key, None)).collect())
            }
            None if full => Err(InviteError::TooMany),
            _ => Ok(Vec::new()),
        }
    }

    fn redeem(
        &mut self,
        peer: PeerId,
        id: InvitationId,
        name: Option<MemberName>,
        wall_ms: u64,
    ) -> Result<Entries, RegistryError> {
        let invitations = &self.registry.invitations;
        if invitations.used_by(id).any(|user| *user == peer) {
            // A repeated join must not undo a removal.
            let stays = self.membership.is_member(&peer) || self.is_replica(&peer);
            return stays.then(Vec::new).ok_or(JoinRefusal::Removed.into());
        }
        let record = invitations.records.get(&id).ok_or(JoinRefusal::Unknown)?;
        let mut invitation = self.describe_invitation(id, record, wall_ms);
        if !Defect::InvitationNotReserved.is_active() {
            let reserved = self.admissions.reserved.get(&id).into_iter().flatten();
            invitation.used_by.extend(reserved);
        }
        invitation.used_by.insert(peer);
        match invitation.state {
            InvitationState::Active if invitation.used_by.len() <= record.uses as usize => Ok(()),
            InvitationState::Active | InvitationState::Used => Err(JoinRefusal::Used),
            InvitationState::Revoked => Err(JoinRefusal::Revoked),
            InvitationState::Expired => Err(JoinRefusal::Expired),
        }?;
        let mut entries = match &record.replica {
            // Another invitation has admitted it already.
            _ if self.membership.is_member(&peer) => return Ok(Vec::new()),
            Some(grant) => self.replica_entries(peer, grant, name)?,
            None => self.member_entries(peer)?,
        };
        entries.extend(put(id.redemption_key(&peer), encode_number(wall_ms)));
        let reserved = &mut self.admissions.reserved;
        reserved.retain(|id, _| invitations.records.contains_key(id));
        reserved.entry(id).or_default().insert(peer);
        Ok(entries)
    }

    fn describe_invitation(&self, id: InvitationId, record: &Record, wall_ms: u64) -> Invitation {
        let used_by: BTreeSet<_> = self.registry.invitations.used_by(id).copied().collect();
        let store = if record.issuer == self.me {
            Some(self.store)
        } else {
            self.registry.store(&record.issuer).map(|it| it.store)
        };
        let orphaned = !self.membership.is_member(&record.issuer) || store != Some(record.store);
        let state = if used_by.len() >= record.uses as usize {
            InvitationState::Used
        } else if record.revoked || orphaned {
            InvitationState::Revoked
        } else if wall_ms >= record.expires_ms {
            InvitationState::Expired
        } else {
            InvitationState::Active
        };
        Invitation {
            id,
            issuer: record.issuer,
            expires_ms: record.expires_ms,
            uses: record.uses,
            used_by,
            replica: record.replica.clone(),
            state,
        }
    }
}

fn put(key: Option<Key>, value: Bytes) -> Option<(Key, Option<Bytes>)> {
    key.map(|key| (key, Some(value)))
}
