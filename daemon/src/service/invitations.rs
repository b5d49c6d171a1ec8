//! Creating, listing and revoking invitations.

use std::time::Duration;

use hoarder::join::{Invitation, InvitationState, InviteError, InviteOptions, Seed};
use hoarder::{MemberName, MemberNames, ReplicaGrant};
use kvdb_client::api;

use super::errors::in_registry;
use super::replicas::{parse_databases, parse_prefixes};
use super::{Caller, strings};
use crate::problem::{Code, Problem};

impl From<InviteError> for Problem {
    fn from(error: InviteError) -> Self {
        let code = match error {
            InviteError::NotFound => Code::NoMember,
            InviteError::NotUpgraded => Code::NotReady,
            _ => Code::BadRequest,
        };
        Self::new(code, error.to_string())
    }
}

pub(crate) async fn create(
    caller: &Caller,
    request: api::internal::InviteRequest,
) -> Result<api::Invited, Problem> {
    let fleet = caller.authorize_fleet_change().await?;
    let token = in_registry(fleet, fleet.invite(options(&request)?).await).await?;
    // Without its token, the invitation admits nobody.
    caller.check_valid()?;
    Ok(api::Invited {
        addresses: strings(&token.addresses),
        id: token.id().to_string(),
        token: token.reveal(),
    })
}

fn options(request: &api::internal::InviteRequest) -> Result<InviteOptions, Problem> {
    let mut options = InviteOptions::default();
    options.ttl = request.ttl_ms.map_or(options.ttl, Duration::from_millis);
    options.uses = request.uses.unwrap_or(options.uses);
    for text in &request.addresses {
        let invalid = |error| Problem::bad_request(format!("invalid address {text:?}: {error}"));
        let Seed(address) = text.parse().map_err(invalid)?;
        options.addresses.push(address);
    }
    if let Some(site) = &request.site {
        let invalid = |error| Problem::bad_request(format!("site {site:?}: {error}"));
        options.site = Some(MemberName::parse_with_advice(site).map_err(invalid)?);
    }
    let is_limited = request.writable.is_some() || request.add_only.is_some();
    if let Some(names) = &request.replica {
        let databases = parse_databases(names)?;
        options.writable = parse_prefixes("writable", request.writable.as_ref(), &databases)?;
        options.add_only = parse_prefixes("add-only", request.add_only.as_ref(), &databases)?;
        let has_prefixes = !(options.writable.is_empty() && options.add_only.is_empty());
        options.replica = Some(ReplicaGrant {
            databases,
            read_only: request.read_only || (is_limited && !has_prefixes),
        });
    } else if request.read_only || is_limited {
        let detail = "only replicas can be read-only or have writable prefixes; list their databases in `replica`";
        return Err(Problem::bad_request(detail));
    }
    Ok(options)
}

pub(crate) async fn list(caller: &Caller) -> Result<api::Invitations, Problem> {
    let fleet = caller.authorize_fleet_change().await?;
    let all = fleet.invitations().await?;
    let names = fleet.member_names().await?;
    let invitations = all.iter().map(|one| describe(one, &names)).collect();
    Ok(api::Invitations { invitations })
}

fn describe(invitation: &Invitation, names: &MemberNames) -> api::Invitation {
    let grant = invitation.replica.as_ref();
    api::Invitation {
        expires_ms: invitation.expires_ms,
        id: invitation.id.to_string(),
        issuer: invitation.issuer.to_string(),
        issuer_name: names.get(&invitation.issuer),
        read_only: grant.is_some_and(|grant| grant.read_only),
        replica: grant.map(|grant| strings(&grant.databases)),
        state: String::from(match invitation.state {
            InvitationState::Active => "active",
            InvitationState::Used => "used",
            InvitationState::Revoked => "revoked",
            InvitationState::Expired => "expired",
        }),
        used_by: strings(&invitation.used_by),
        uses: invitation.uses,
    }
}

pub(crate) async fn revoke(caller: &Caller, id: &str) -> Result<api::InvitationRevoked, Problem> {
    let fleet = caller.authorize_fleet_change().await?;
    in_registry(fleet, fleet.revoke_invitation(id.parse()?).await).await?;
    Ok(api::InvitationRevoked {
        id: id.to_owned(),
        revoked: true,
    })
}
