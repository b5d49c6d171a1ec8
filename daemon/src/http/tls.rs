//! Serves a TLS connection: the handshake, the choice of HTTP version, and the effect of a reload. Loads renewed files.

use std::convert::Infallible;
use std::io;

use kvdb::task::spawn_blocking;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::connection::Connection;
use super::http2;
use super::response::PROBLEM_JSON;
use crate::config::TlsConfig;
use crate::limits::{HEAD_TIMEOUT, MAX_BATCH_BODY_BYTES, MONITOR_INTERVAL};
use crate::problem::Problem;
use crate::service::Service;
use crate::service::certificates::Certificates;

/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 22;

pub(super) async fn serve(
    mut connection: Connection,
    stream: TcpStream,
    mut config: watch::Receiver<TlsConfig>,
) {
    let acceptor = TlsAcceptor::from(config.borrow_and_update().server.clone());
    let stream = tokio::select! {
        done = timeout(HEAD_TIMEOUT, handshake(stream, acceptor)) => done,
        () = connection.closing() => return,
    };
    let stream = match stream.unwrap_or_else(|late| Err(late.into())) {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%error, "TLS handshake failed"),
    };
    let session = stream.get_ref().1;
    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    let is_http2 = session.alpn_protocol() == Some(b"h2");
    let served = async {
        if is_http2 {
            http2::serve(connection, stream).await;
        } else {
            connection.serve_http1(stream).await;
        }
    };
    // The first check covers resumed sessions, whose certificate may have expired since.
    let distrusted = async {
        config
            .wait_for(|config| !trusts(config, &chain))
            .await
            .is_ok()
    };
    tokio::select! {
        biased;
        true = distrusted => tracing::info!("closing connection: the client has no trusted certificate any more"),
        () = served => {}
    }
}

/// Loads the files again whenever they have changed, and tells the service about the state of the certificates.
pub(super) async fn renew(config: watch::Sender<TlsConfig>, service: &Service) -> Infallible {
    let mut seen = None;
    let mut refusal = None;
    loop {
        let current = config.borrow().clone();
        *service.certificates.lock() = Certificates {
            own: Some(current.chain.validity()),
            intermediate: current.chain.intermediate_validity(),
            client_ca: current.client_ca_validity.clone(),
            defect: current.chain.defect(),
            refusal: refusal.clone(),
        };
        // No event announces a renewal or an expiry.
        kvdb::internal::note_activity();
        sleep(MONITOR_INTERVAL).await;
        let (files, loaded) = {
            let current = config.borrow();
            (current.files.clone(), current.digest)
        };
        let digest = spawn_blocking(move || files.digest()).await.ok();
        // A renewal replaces the files one by one, so they must first stay unchanged for an interval.
        if std::mem::replace(&mut seen, digest) != digest {
            continue;
        }
        if digest == Some(loaded) {
            refusal = None;
            continue;
        }
        // Refused files are tried again, because time can make them valid, or the old ones invalid.
        let error = replace(&config).await.err();
        if let Some(error) = error.as_ref().filter(|_| error != refusal) {
            tracing::error!(
                error,
                "cannot load the changed TLS files; still using the old ones"
            );
        }
        refusal = error;
    }
}

async fn replace(config: &watch::Sender<TlsConfig>) -> Result<(), String> {
    let current = config.borrow().clone();
    let load = move || {
        let new = current.files.load().map_err(|error| error.to_string())?;
        new.chain.check_replaces(&current.chain).map(|()| new)
    };
    let new = spawn_blocking(load)
        .await
        .map_err(|error| error.to_string())??;
    // SIGHUP may have named other files meanwhile.
    if new.files == config.borrow().files {
        config.send_replace(new);
        tracing::info!("loaded the changed TLS files");
    }
    Ok(())
}

async fn handshake(
    mut stream: TcpStream,
    acceptor: TlsAcceptor,
) -> io::Result<TlsStream<TcpStream>> {
    let mut first = [HANDSHAKE_RECORD];
    stream.peek(&mut first).await?;
    let (error, mut stream) = if first == [HANDSHAKE_RECORD] {
        match acceptor.accept(stream).into_fallible().await {
            Ok(stream) => return Ok(stream),
            Err(failure) => failure,
        }
    } else {
        let body = serde_json::to_string(&Problem::bad_request(
            "this port requires TLS; use https://",
        ))?;
        let response = format!(
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: {PROBLEM_JSON}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(response.as_bytes()).await?;
        (io::Error::other("the client does not use TLS"), stream)
    };
    // Closing with unread input would reset the connection before the client has read the cause.
    drop(stream.shutdown().await);
    let mut rest = stream.take(MAX_BATCH_BODY_BYTES as u64);
    drop(tokio::io::copy(&mut rest, &mut tokio::io::sink()).await);
    Err(error)
}

pub(crate) fn trusts(config: &TlsConfig, chain: &[CertificateDer<'_>]) -> bool {
    !config.clients.client_auth_mandatory()
        || chain.split_first().is_some_and(|(own, intermediates)| {
            config
                .clients
                .verify_client_cert(own, intermediates, UnixTime::now())
                .is_ok()
        })
}
