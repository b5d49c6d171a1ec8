//! Loads the HTTP server's certificate, key and client CAs.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use kvdb_client::{read_identity, read_roots};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::SingleCertAndKey;
use sha2::{Digest as _, Sha256};

use super::chain::{Certificate, Chain};
use super::faults::Faults;
use super::schema::Http;

type Loaded<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Debug, Clone)]
pub(crate) struct TlsConfig {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) clients: Arc<dyn ClientCertVerifier>,
    pub(crate) chain: Chain,
    /// When the client CA that expires first is valid, in Unix seconds.
    pub(crate) client_ca_validity: Option<Range<i64>>,
    pub(crate) files: TlsFiles,
    /// The [`TlsFiles::digest`] from before they were loaded.
    pub(crate) digest: [u8; 32],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    certificate: PathBuf,
    key: PathBuf,
    client_ca: Option<PathBuf>,
}

pub(super) fn resolve(
    http: &Http,
    faults: &mut Faults,
    warnings: &mut Vec<String>,
) -> Option<TlsConfig> {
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
    let files = TlsFiles {
        certificate: certificate.clone(),
        key: key.clone(),
        client_ca: http.tls_client_ca.given.clone(),
    };
    let (setting, path) = match &files.client_ca {
        Some(path) if files.verifier().is_err() => (&http.tls_client_ca, path),
        _ => (&http.tls_cert, certificate),
    };
    let loaded = files.load();
    let config = loaded
        .map_err(|error| faults.add(setting, path.display(), error))
        .ok()?;
    // Not a fault, because a node that clients reject still replicates.
    warnings.extend(config.chain.defect());
    Some(config)
}

impl TlsFiles {
    /// Changes when a file does.
    pub(crate) fn digest(&self) -> [u8; 32] {
        let paths = [&self.certificate, &self.key]
            .into_iter()
            .chain(&self.client_ca);
        let contents = paths.map(|path| std::fs::read(path).unwrap_or_default());
        contents
            .fold(Sha256::new(), Sha256::chain_update)
            .finalize()
            .into()
    }

    fn verifier(&self) -> Loaded<Arc<dyn ClientCertVerifier>> {
        let Some(authorities) = &self.client_ca else {
            return Ok(WebPkiClientVerifier::no_client_auth());
        };
        let roots = read_roots(authorities)?.into();
        Ok(
            WebPkiClientVerifier::builder_with_provider(roots, default_provider().into())
                .build()?,
        )
    }

    pub(crate) fn load(&self) -> Loaded<TlsConfig> {
        let digest = self.digest();
        let clients = self.verifier()?;
        let identity = read_identity(&self.certificate, &self.key)?;
        let own = identity.end_entity_cert()?.clone().into_owned();
        let others = identity.cert.iter().skip(1).flat_map(Certificate::parse);
        let chain = Chain::new(Certificate::parse(&own)?, others.collect());
        let mut authorities = Vec::new();
        if let Some(path) = &self.client_ca {
            for authority in CertificateDer::pem_slice_iter(&std::fs::read(path)?) {
                // rustls trusts a CA whatever its dates, even unreadable ones.
                authorities.extend(Certificate::parse(&authority?).map(|it| it.validity));
            }
        }
        let mut server = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::clone(&clients))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        server.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        Ok(TlsConfig {
            server: server.into(),
            clients,
            chain,
            client_ca_validity: authorities.into_iter().min_by_key(|it| it.end),
            files: self.clone(),
            digest,
        })
    }
}
