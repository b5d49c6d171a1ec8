//! Who is connected: authentication, the client's name, and its share of the budgets.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::errors::{self, syntax};
use super::info;
use super::limits::MAX_NAME_BYTES;
use super::reply::{Error, Protocol, Reply};
use super::request::integer;
use super::shared::Shared;
use crate::problem::{Code, Problem};
use crate::service::budget::{Charge, Resource};
use crate::service::{Caller, Sender, Voucher};

/// One in so many of the node's connections stays available for HTTP requests with the same token.
const HTTP_RESERVE_DIVISOR: usize = 16;

pub(super) struct Client {
    pub(super) shared: Arc<Shared>,
    pub(super) address: SocketAddr,
    /// Signals the first successful authentication.
    pub(super) admitted: CancellationToken,
    pub(super) login: Option<Login>,
    sender: Sender,
    id: u64,
    name: Option<Bytes>,
}

pub(super) struct Login {
    pub(super) caller: Caller,
    pub(super) voucher: Option<Voucher>,
    /// For commands that are incomplete, queued or running.
    pub(super) memory: Charge,
    /// For the names of channels and patterns.
    pub(super) subscriptions: Charge,
    /// An idle Redis connection cannot be closed to free its slot, so it counts as a request for as long as it lasts.
    _slot: Charge,
}

impl Client {
    pub(super) fn new(shared: Arc<Shared>, id: u64, address: SocketAddr, sender: Sender) -> Self {
        Self {
            shared,
            address,
            admitted: CancellationToken::new(),
            login: None,
            sender,
            id,
            name: None,
        }
    }

    /// The caller, if its token is valid now.
    pub(super) fn caller(&self) -> Result<&Caller, Error> {
        let Some(Login { caller, .. }) = &self.login else {
            let service = &self.shared.service;
            let caller = Caller::client(Arc::clone(service), self.sender, None);
            caller.log_rejection(Some(self.address));
            let mut text =
                "NOAUTH Authentication required; use a kvdb token as the password".to_owned();
            if service.tokens.keyring.is_open()
                && let Err(problem) = caller.check_valid()
            {
                text = format!("{text}: {}", problem.detail);
            }
            return Err(Error { text, status: 401 });
        };
        caller.check_valid()?;
        Ok(caller)
    }

    /// Admits the client without a password if it is the node's user, and the API is open.
    pub(super) async fn greet(&mut self) -> Result<(), Problem> {
        let caller = self.identify(None).await?;
        if caller.check_valid().is_ok() {
            self.admit(caller)?;
        }
        Ok(())
    }

    /// `RESET`. The connection keeps its charges until it authenticates again.
    pub(super) fn reset(&mut self) {
        self.name = None;
        if let Some(login) = &mut self.login {
            login.caller = Caller::client(Arc::clone(&self.shared.service), self.sender, None);
            login.voucher = login.caller.voucher();
        }
    }

    async fn identify(&self, secret: Option<&str>) -> Result<Caller, Problem> {
        match Caller::client(Arc::clone(&self.shared.service), self.sender, secret) {
            caller if caller.is_provisional() => Box::pin(caller.confirm(secret, None)).await,
            caller => Ok(caller),
        }
    }

    fn admit(&mut self, caller: Caller) -> Result<(), Problem> {
        let mut slot = caller.charge(Resource::Requests);
        slot.try_set(1 + self.shared.service.budget.connections / HTTP_RESERVE_DIVISOR)?;
        slot.try_set(1)?;
        let memory = caller.charge(Resource::Bytes);
        self.login = Some(Login {
            voucher: caller.voucher(),
            subscriptions: caller.charge(Resource::WatchBytes),
            caller,
            memory,
            _slot: slot,
        });
        self.admitted.cancel();
        Ok(())
    }

    /// `AUTH [user] token`. Tokens have no user, so any is accepted. A failure leaves the client as it was.
    pub(super) async fn auth(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let ([secret] | [_, secret]) = arguments else {
            return Err(syntax());
        };
        let caller = self
            .identify(Some(&String::from_utf8_lossy(secret)))
            .await?;
        if let Err(problem) = caller.check_valid() {
            caller.log_rejection(Some(self.address));
            let text = format!("WRONGPASS {}", problem.detail);
            return Err(Error {
                text,
                status: Code::Unauthorized.status().0,
            });
        }
        self.admit(caller)?;
        Ok(Reply::OK)
    }

    /// `HELLO [version [AUTH user token] [SETNAME name]]`
    pub(super) async fn hello(
        &mut self,
        arguments: &[Bytes],
        protocol: &mut Protocol,
    ) -> Result<Reply, Error> {
        let wanted = match arguments.first().map(|version| integer(version)) {
            None => *protocol,
            Some(Some(2)) => Protocol::Resp2,
            Some(Some(3)) => Protocol::Resp3,
            Some(Some(_)) => return Err(Error::new("NOPROTO unsupported protocol version")),
            Some(None) => {
                return Err(Error::new(
                    "ERR Protocol version is not an integer or out of range",
                ));
            }
        };
        let mut options = arguments.get(1..).unwrap_or_default();
        let mut password = None;
        let mut name = None;
        while let Some((option, rest)) = options.split_first() {
            options = match (option.to_ascii_uppercase().as_slice(), rest) {
                (b"AUTH", [_, secret, rest @ ..]) => {
                    password = Some(secret);
                    rest
                }
                (b"SETNAME", [given, rest @ ..]) => {
                    name = Some(valid_name(given)?);
                    rest
                }
                _ => {
                    return Err(Error::new(format!(
                        "ERR Syntax error in HELLO option '{}'",
                        errors::quote(option)
                    )));
                }
            };
        }
        if let Some(password) = password {
            self.auth(std::slice::from_ref(password)).await?;
        }
        self.caller()?;
        self.name = name.unwrap_or(self.name.take());
        *protocol = wanted;
        Ok(info::hello(wanted, self.id))
    }

    /// `CLIENT …`
    pub(super) fn subcommand(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let (word, rest) = arguments.split_first().ok_or_else(syntax)?;
        match (word.to_ascii_lowercase().as_slice(), rest) {
            (b"id", []) => Ok(Reply::number(self.id)),
            (b"getname", []) => Ok(self.name.clone().into()),
            (b"setname", [name]) => {
                self.name = valid_name(name)?;
                Ok(Reply::OK)
            }
            // Only `CLIENT LIST` would show the library's name and version.
            (b"setinfo", [_, _]) => Ok(Reply::OK),
            (known @ (b"id" | b"getname" | b"setname" | b"setinfo"), _) => {
                Err(errors::arity(&format!("client|{}", errors::quote(known))))
            }
            _ => Err(errors::unsupported(&[&b"CLIENT"[..], &word[..]])),
        }
    }
}

/// An empty name removes the current one.
fn valid_name(name: &Bytes) -> Result<Option<Bytes>, Error> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Error::new(format!(
            "ERR a client name can have {MAX_NAME_BYTES} bytes"
        )));
    }
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err(Error::new(
            "ERR Client names cannot contain spaces, newlines or special characters.",
        ));
    }
    Ok(Some(name.clone()).filter(|name| !name.is_empty()))
}
