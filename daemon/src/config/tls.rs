//! Loads the HTTP server's certificate, key and client CAs.

use std::path::Path;
use std::sync::Arc;

use kvdb_client::{read_identity, read_roots};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::SingleCertAndKey;

use super::faults::Faults;
use super::schema::Http;

type Loaded<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Debug, Clone)]
pub(crate) struct TlsConfig {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) clients: Arc<dyn ClientCertVerifier>,
}

pub(super) fn resolve(http: &Http, faults: &mut Faults) -> Option<TlsConfig> {
    let (Some(certificate), Some(key)) = (&http.tls_cert.given, &http.tls_key.given) else {
        for setting in [&http.tls_cert, &http.tls_key, &http.tls_client_ca] {
            if let Some(path) = &setting.given {
                faults.add(
                    setting,
                    path.display(),
                    "TLS needs both http.tls_cert and http.tls_key",
                );
            }
        }
        return None;
    };
    let clients = match &http.tls_client_ca.given {
        Some(path) => verifier(path)
            .map_err(|error| faults.add(&http.tls_client_ca, path.display(), error))
            .ok()?,
        None => WebPkiClientVerifier::no_client_auth(),
    };
    load(certificate, key, clients)
        .map_err(|error| faults.add(&http.tls_cert, certificate.display(), error))
        .ok()
}

fn verifier(authorities: &Path) -> Loaded<Arc<dyn ClientCertVerifier>> {
    let roots = read_roots(authorities)?.into();
    Ok(WebPkiClientVerifier::builder_with_provider(roots, default_provider().into()).build()?)
}

fn load(certificate: &Path, key: &Path, clients: Arc<dyn ClientCertVerifier>) -> Loaded<TlsConfig> {
    let identity = SingleCertAndKey::from(read_identity(certificate, key)?);
    let mut server = ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::clone(&clients))
        .with_cert_resolver(Arc::new(identity));
    server.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
    Ok(TlsConfig {
        server: server.into(),
        clients,
    })
}
