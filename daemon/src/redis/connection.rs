//! A connection's loop: run what has arrived, send the replies, and wait for more.

use std::io;
use std::time::Instant;

use futures::future::OptionFuture;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::client::Client;
use super::limits::{MAX_COMMAND_BYTES, MAX_UNAUTHENTICATED_BYTES, REFUSAL_GRACE};
use super::reply::{Error, Reply};
use super::request::{Decoder, ProtocolError};
use super::session::{End, Session};
use super::wire::Wire;

pub(super) async fn serve(client: Client, wire: Wire, stop: &CancellationToken) -> io::Result<()> {
    let mut session = Session::new(client, wire);
    match converse(&mut session, stop).await {
        Ok(()) => Ok(()),
        Err(End::Broken(error)) => Err(error),
        Err(End::With(reply)) => {
            if let Err(End::Broken(error)) = session.finish_run().await {
                return Err(error);
            }
            session.into_wire().close(&reply).await
        }
        Err(End::Refused(reply)) => {
            timeout(REFUSAL_GRACE, session.into_wire().close(&reply)).await?
        }
    }
}

async fn converse(session: &mut Session, stop: &CancellationToken) -> Result<(), End> {
    session.greet().await?;
    let mut decoder = Decoder::default();
    let mut stopped = std::pin::pin!(stop.cancelled());
    loop {
        let limit = match session.client.login {
            Some(_) => MAX_COMMAND_BYTES,
            None => MAX_UNAUTHENTICATED_BYTES,
        };
        let request = decoder.decode(&mut session.wire.input, limit);
        let request = request.map_err(|error| {
            let code = if matches!(error, ProtocolError::TooLarge(MAX_COMMAND_BYTES)) {
                "REFUSED"
            } else {
                "ERR"
            };
            End::With(Reply::Error(Error::new(format!(
                "{code} Protocol error: {error}"
            ))))
        })?;
        if let Some(request) = request {
            session.handle(request).await?;
            // A pipeline that waited during a pause can take longer to read than the node refuses changes.
            if session.has_pending_writes()
                && !session.wire.input.is_empty()
                && let Some(login) = &session.client.login
            {
                login.caller.check_pause(Instant::now())?;
            }
            continue;
        }
        if session.has_pending_writes()
            && !stop.is_cancelled()
            && session.wire.receive_ready().unwrap_or(false)
        {
            session.wire.flush().await?;
            session.reserve(decoder.size).await?;
            tokio::task::consume_budget().await;
            continue;
        }
        session.finish_run().await?;
        session.wire.flush().await?;
        session.reserve(decoder.size).await?;
        let ended = OptionFuture::from(
            session
                .client
                .login
                .as_ref()
                .map(|login| login.caller.ended()),
        );
        tokio::select! {
            biased;
            () = &mut stopped => return Ok(()),
            Some(problem) = ended => return Err(problem.into()),
            is_open = session.wire.receive() => if !is_open? {
                return Ok(());
            },
            messages = session.subscriptions.next() => for message in messages? {
                session.wire.send(&message).await?;
            },
        }
    }
}
