//! Authentication and authorization.

pub(super) mod agent;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::WallTime;
use crdt::internal::PlainAttempt;
use hoarder::Fleet;
use hoarder::internal::Handle;
use kvdb::{DatabaseName, PeerId, RequestId};
use sha2::{Digest as _, Sha256};
use tracing::field::display;

use super::backend::Service;
use super::budget::Usage;
use super::credential::{Credential, SECRET_PREFIX, Source, digest};
use super::grant::{Grant, Target};
use super::groups::has_ticket;
use super::sender::Sender;
use super::timeliness::{RETRY_WINDOW, Window};
use crate::config::Scope;
use crate::limits::{REJECTION_LOG_INTERVAL, STARTUP_SYNC_GRACE};
use crate::problem::{Code, Problem};

/// The sender of a request. Operations reach the service through [`Caller::authorize`] or [`Caller::authorize_in`],
/// which also check that the token is still valid.
#[derive(Clone)]
pub(crate) struct Caller {
    service: Arc<Service>,
    identity: Identity,
    sender: Sender,
    /// Set if the API is open here, but the client has a stored token's secret. The fleet's first token may still be on its way.
    lookup: Option<Lookup>,
    /// Set for a request that changes something.
    window: Option<Window>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    Due,
    Tried,
}

#[derive(Clone)]
enum Identity {
    /// Has a known token, or is the node's user while the API is open.
    Client(Arc<Credential>),
    MissingToken,
    UnknownToken,
    /// This node, on behalf of clients with these tokens.
    Agent(Arc<[Arc<Credential>]>),
}

/// Whether a secret has the form of a stored token's.
fn is_stored(secret: Option<&str>) -> bool {
    secret.is_some_and(|secret| secret.starts_with(SECRET_PREFIX))
}

impl Caller {
    /// Identifies a client by its token or, while the API is open, as the node's user. A refusal is reported when an operation
    /// needs a scope.
    pub(crate) fn client(service: Arc<Service>, sender: Sender, secret: Option<&str>) -> Self {
        let keyring = &service.tokens.keyring;
        let digest = secret.map(digest);
        let has_user_secret = digest.is_some_and(|digest| keyring.is_user_secret(&digest));
        let is_user = sender == Sender::NodeUser || has_user_secret;
        let anonymous = keyring.anonymous().filter(|_| is_user);
        let may_be_new = anonymous.is_some() && is_stored(secret) && !has_user_secret;
        let lookup = may_be_new.then_some(Lookup::Due);
        let identity = match anonymous.or_else(|| keyring.get(&digest?)) {
            Some(credential) => Identity::Client(credential),
            // Clients send the user's secret by themselves if they were given no token.
            None if secret.is_none() || has_user_secret => Identity::MissingToken,
            None => Identity::UnknownToken,
        };
        Self {
            service,
            identity,
            sender,
            lookup,
            window: None,
        }
    }

    /// The caller of a change that arrived at `received`, and must not take effect after `not_after` by the node's time.
    /// A retry has the `age` of its first attempt.
    pub(crate) fn for_change(
        mut self,
        received: Instant,
        not_after: Option<WallTime>,
        age: Option<Duration>,
        process: Option<&[u8]>,
    ) -> Self {
        let end = not_after.and_then(|end| {
            // Read first, so that a pause between the two shortens the window.
            let now = Instant::now();
            let left = end.0.saturating_sub(super::node::shown_time(&self));
            now.checked_add(Duration::from_millis(left))
        });
        let began = age.map(|age| {
            received
                .checked_sub(age.min(RETRY_WINDOW))
                .unwrap_or(self.service.started)
        });
        let plain = match process {
            None => PlainAttempt::Never,
            Some(id) if id == self.service.process_id.as_bytes() => PlainAttempt::This,
            Some(_) => PlainAttempt::Another,
        };
        self.window = Some(Window {
            received,
            end,
            began,
            plain,
        });
        self
    }

    /// When the client began the call that this request retries.
    pub(super) fn began(&self) -> Option<Instant> {
        self.window?.began
    }

    /// The attempt of the client's request that a fleet may commit without agreement.
    pub(super) fn plain_attempt(&self) -> PlainAttempt {
        self.window
            .map_or(PlainAttempt::Never, |window| window.plain)
    }

    /// Fails if the client may have moved on.
    pub(crate) fn check_window(&self) -> Result<(), Problem> {
        let pauses = self.service.pauses();
        self.window
            .map_or(Ok(()), |window| window.check(pauses, Instant::now()))
    }

    /// Fails if a change that arrived at `received` may have waited during a pause.
    pub(crate) fn check_pause(&self, received: Instant) -> Result<(), Problem> {
        let pauses = self.service.pauses();
        Window::at(received).check(pauses, received)
    }

    /// Shortens a call's deadline to the client's bound, since a call can take effect until its deadline.
    pub(super) fn limit(&self, deadline: Duration) -> Duration {
        self.window.and_then(|it| it.end).map_or(deadline, |end| {
            let left = end.saturating_duration_since(Instant::now());
            deadline.min(left.max(Duration::from_millis(1)))
        })
    }

    /// Whether the client got in only as the node's user, because the API is open.
    pub(crate) fn is_anonymous(&self) -> bool {
        matches!(&self.identity, Identity::Client(token) if token.source == Source::Open)
    }

    pub(crate) fn has_unknown_token(&self) -> bool {
        matches!(self.identity, Identity::UnknownToken)
    }

    /// Whether the fleet's registry may change the verdict: the token may be new, or this member may be.
    pub(crate) fn is_provisional(&self) -> bool {
        self.has_unknown_token()
            || self.lookup == Some(Lookup::Due)
            || (self.is_anonymous() && !self.service.tokens.is_loaded())
    }

    /// Whether this node entered its fleet through `kvdb up`.
    pub(crate) fn is_at_enrolled_member(&self) -> bool {
        hoarder::join::Enrollment::exists(self.service.node.data_dir())
    }

    /// Identifies a provisional client again, after catching up with the registry.
    pub(crate) async fn confirm(
        &self,
        secret: Option<&str>,
        deadline: Option<Duration>,
    ) -> Result<Self, Problem> {
        let tokens = &self.service.tokens;
        if self.is_anonymous() {
            tokens
                .wait_until_loaded(deadline.unwrap_or(self.service.deadline))
                .await?;
            if self.lookup.is_some() {
                // An open API serves the client also without a quorum.
                drop(tokio::time::timeout(STARTUP_SYNC_GRACE, tokens.sync_for_lookup()).await);
            }
        } else if is_stored(secret) {
            tokens.sync_for_lookup().await?;
        }
        let mut caller = Self::client(Arc::clone(&self.service), self.sender, secret);
        caller.lookup = caller.lookup.and(Some(Lookup::Tried));
        Ok(caller)
    }

    /// A client whose secret was not known here may have the very token that closed the API.
    fn refusal(&self, problem: Problem) -> Problem {
        let detail = "this node began to require tokens during the request; retry it";
        self.lookup
            .map_or(problem, |_| Problem::new(Code::NotReady, detail))
    }

    /// Precedes the authorization of a change to the fleet. Loads every confirmed revocation, and fails without a quorum.
    pub(super) async fn after_sync(&self) -> Result<&Self, Problem> {
        if self.source() != Some(Source::Fleet) {
            return Ok(self.after_startup().await);
        }
        self.check_scope(Scope::Admin)?;
        self.service.tokens.sync().await.map(|()| self)
    }

    /// Precedes the authorization of a write. A member that has just started may have missed a revocation.
    pub(super) async fn after_first_sync(
        &self,
        deadline: Option<Duration>,
    ) -> Result<&Self, Problem> {
        let tokens = &self.service.tokens;
        if tokens.is_synced() {
            return Ok(self);
        }
        if self.source() != Some(Source::Fleet) {
            return Ok(Box::pin(self.after_startup()).await);
        }
        let synced = Box::pin(tokens.first_sync(deadline.unwrap_or(self.service.deadline))).await;
        self.check_valid()?;
        let detail = "this member has not synced its tokens since it started; start the other members, or use a token from http.tokens";
        synced
            .map(|()| self)
            .map_err(|_| Problem::new(Code::NotReady, detail))
    }

    /// Precedes the authorization of an operation that must work without a quorum. Gives a member that has just started the time
    /// to hear of revocations from the members that it can reach.
    pub(super) async fn after_startup(&self) -> &Self {
        let Service {
            tokens, started, ..
        } = &*self.service;
        if matches!(self.source(), Some(Source::Open | Source::Fleet)) && !tokens.is_synced() {
            let left = STARTUP_SYNC_GRACE.saturating_sub(started.elapsed());
            drop(tokio::time::timeout(left, tokens.first_sync(left)).await);
        }
        self
    }

    /// The fleet, for writes that are authorized again before every attempt, against the latest registry.
    pub(super) fn guard<'a>(&'a self, name: &'a DatabaseName) -> Handle<'a> {
        let allows = || {
            let caller = self.clone();
            move || {
                caller.service.tokens.load_fleet();
                caller.check_valid().is_ok()
            }
        };
        let database = self.service.database(name).guarded(allows, self.began());
        database.revocable(self.needs_revocations())
    }

    /// Whether the caller has one of the fleet's tokens, which this member accepts only while it can learn of revocations.
    pub(crate) fn needs_revocations(&self) -> bool {
        let tokens = match &self.identity {
            Identity::Client(token) => std::slice::from_ref(token),
            Identity::Agent(tokens) => &tokens[..],
            Identity::MissingToken | Identity::UnknownToken => &[],
        };
        tokens.iter().any(|it| it.source == Source::Fleet) && !self.service.tokens.trusts_offline()
    }

    /// Follows a read that had no quorum check. Fails if the token was revoked before the data was written.
    pub(crate) async fn check_after_read(&self, served_by: Option<PeerId>) -> Result<(), Problem> {
        let tokens = &self.service.tokens;
        let is_local = served_by.is_none_or(|it| it == self.service.id);
        if self.needs_revocations() && tokens.lags_behind_data(is_local) {
            Box::pin(tokens.catch_up_with_data()).await;
        }
        self.check_valid()
    }

    fn source(&self) -> Option<Source> {
        match &self.identity {
            Identity::Client(token) => Some(token.source),
            _ => None,
        }
    }

    /// Authorizes an operation on the whole node or fleet. Refuses every limited token.
    pub(crate) fn authorize(&self, scope: Scope) -> Result<&Service, Problem> {
        self.check_scope(scope)?;
        self.limits()
            .map_or(Ok(&self.service), |grant| Err(grant.exceeded()))
    }

    /// Authorizes an operation on a part of one database.
    pub(crate) fn authorize_in(
        &self,
        scope: Scope,
        database: &DatabaseName,
        target: Target<'_>,
    ) -> Result<&Service, Problem> {
        self.check_scope(scope)?;
        match self.limits() {
            Some(grant) if !grant.covers(database, target) => Err(grant.exceeded()),
            _ => Ok(&self.service),
        }
    }

    /// Authorizes the administration of members, invitations and replicas, [after a sync](Self::after_sync).
    pub(super) async fn authorize_fleet_change(&self) -> Result<&Fleet, Problem> {
        self.after_sync().await?.authorize(Scope::Admin)?.fleet()
    }

    /// Authorizes a change to a database on all its nodes, [after a sync](Self::after_sync).
    pub(super) async fn authorize_database_change(
        &self,
        name: &DatabaseName,
    ) -> Result<&Service, Problem> {
        let caller = self.after_sync().await?;
        caller.authorize_in(Scope::Admin, name, Target::Database)
    }

    /// Authorizes a change to this node's copy of a database, which [needs no quorum](Self::after_startup).
    pub(super) async fn authorize_maintenance(
        &self,
        name: &DatabaseName,
    ) -> Result<&Service, Problem> {
        let caller = self.after_startup().await;
        caller.authorize_in(Scope::Admin, name, Target::Database)
    }

    /// The id under which a database remembers the caller's request. Each prefix has its own ids, so that a token cannot
    /// detect, suppress or displace a write outside its prefix by reusing that write's id.
    pub(super) fn request_id(&self, mut id: RequestId) -> RequestId {
        if let Some(prefix) = self.limits().and_then(|grant| grant.prefix.as_ref()) {
            let hash = Sha256::new()
                .chain_update(id.0)
                .chain_update(prefix.as_str());
            for (byte, hashed) in id.0.iter_mut().zip(hash.finalize()) {
                *byte = hashed;
            }
        }
        id
    }

    fn limits(&self) -> Option<&Grant> {
        match &self.identity {
            Identity::Client(token) if token.grant.is_limited() => Some(&token.grant),
            _ => None,
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limits().is_some()
    }

    /// Whether the caller administers the whole node, and so may use its reserves.
    pub(crate) fn is_privileged(&self) -> bool {
        matches!(&self.identity, Identity::Client(token)
            if !token.grant.is_limited() && token.grant.scopes.contains(&Scope::Admin))
    }

    pub(super) fn usage(&self) -> Option<&Usage> {
        match &self.identity {
            Identity::Client(token) => Some(&token.usage),
            _ => None,
        }
    }

    /// Checks only the scope, for an operation that confines its result to the returned token's limits.
    pub(super) fn authorize_filtered(
        &self,
        scope: Scope,
    ) -> Result<(&Service, &Credential), Problem> {
        self.check_scope(scope)?;
        Ok((&self.service, self.credential()?))
    }

    /// Lets a front end refuse a request before parsing it. Gives no access to the service.
    pub(crate) fn check_scope(&self, scope: Scope) -> Result<(), Problem> {
        if self.credential()?.grant.scopes.contains(&scope) {
            return Ok(());
        }
        Err(Problem::new(
            Code::Forbidden,
            format!("the token lacks the scope {scope}"),
        ))
    }

    /// The client's token, if it is valid now.
    pub(super) fn credential(&self) -> Result<&Credential, Problem> {
        let (code, detail) = match &self.identity {
            Identity::Client(token) => {
                token.check_valid().map_err(|it| self.refusal(it))?;
                return self.check_window().map(|()| &**token);
            }
            Identity::Agent(tokens) => {
                tokens.iter().try_for_each(|it| it.check_valid())?;
                return Ok(&agent::AGENT);
            }
            Identity::MissingToken | Identity::UnknownToken
                if self.service.tokens.keyring.is_private() =>
            {
                (
                    Code::Unauthorized,
                    "this node is private, and the request has no valid token; use the current one from the file `token` in its data directory \
                 (the CLI and the clients find it if KVDB_DATA_DIR names that directory) or, if another user runs it, start your own with `kvdb peer`",
                )
            }
            Identity::MissingToken | Identity::UnknownToken
                if self.service.tokens.keyring.is_open() =>
            {
                (Code::Unauthorized, self.sender.refusal())
            }
            Identity::MissingToken => (
                Code::Unauthorized,
                "missing token; send an Authorization: Bearer header, or set KVDB_TOKEN for the CLI",
            ),
            Identity::UnknownToken => (
                Code::Unauthorized,
                "unknown token; it may be revoked or expired; use one from `kvdb token create` or the node's http.tokens",
            ),
        };
        Err(Problem::new(code, detail))
    }

    pub(crate) fn check_valid(&self) -> Result<(), Problem> {
        self.credential().map(drop)
    }

    /// Resolves when the client's token is revoked or expires.
    pub(crate) async fn ended(&self) -> Problem {
        match &self.identity {
            Identity::Client(token) => self.refusal(token.ended().await),
            _ => std::future::pending().await,
        }
    }

    /// The name in the audit log; `None` without a known token.
    pub(crate) fn name(&self) -> Option<&str> {
        match &self.identity {
            Identity::Client(token) => Some(&token.name),
            Identity::MissingToken | Identity::UnknownToken | Identity::Agent(_) => None,
        }
    }

    /// Whether a text may be a secret, which must stay out of logs and errors.
    pub(crate) fn is_secret(&self, text: &str) -> bool {
        Self::resembles_secret(text) || self.service.tokens.keyring.find(text).is_some()
    }

    /// Whether a text looks like a generated token, an invitation or a ticket.
    pub(crate) fn resembles_secret(text: &str) -> bool {
        // Short texts with these prefixes are names.
        let lower_case = text.to_ascii_lowercase();
        let generated = [SECRET_PREFIX, "kvdb1_"].map(|prefix| lower_case.contains(prefix));
        (generated.contains(&true) && text.len() > 32) || has_ticket(text)
    }

    /// Logs that the client was refused for its token, at a bounded rate.
    pub(crate) fn log_rejection(&self, client: Option<SocketAddr>) {
        let failures = self.service.metrics.authentication_failures.inc() + 1;
        let mut last = self.service.rejection_logged.lock();
        if last.is_some_and(|at| at.elapsed() < REJECTION_LOG_INTERVAL) {
            return;
        }
        *last = Some(Instant::now());
        drop(last);
        let cause = self.check_valid().err().map(|problem| problem.0.detail);
        let token = self.name();
        let client = client.map(display);
        tracing::warn!(target: "kvdb::audit", client, token, cause, failures, "authentication failed");
    }

    /// Grants access without a check, for health probes and accounting.
    pub(super) fn unauthenticated(&self) -> &Service {
        &self.service
    }
}
