//! TLS options: the trusted certificate authorities and the client's own certificate.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription as Alert, CertificateError, ClientConfig, Error, RootCertStore};

use crate::ClientError;
use crate::socket::NotTls;

/// How to connect to `https://` servers. The default trusts the system's certificate authorities.
#[derive(Debug, Clone, Default)]
pub struct TlsOptions {
    roots: Option<Arc<RootCertStore>>,
    identity: Option<Arc<CertifiedKey>>,
    /// Built on first use, so that plain HTTP never reads the system's certificates.
    config: Arc<OnceLock<Result<Arc<ClientConfig>, Error>>>,
}

impl TlsOptions {
    /// Trusts only the certificate authorities in a PEM file.
    ///
    /// # Errors
    /// If the file is unreadable or holds no valid certificate.
    pub fn with_ca_file(self, path: impl AsRef<Path>) -> Result<Self, ClientError> {
        Ok(Self {
            roots: Some(read_roots(path.as_ref())?.into()),
            config: Arc::default(),
            ..self
        })
    }

    /// Presents a certificate chain to servers that require one. Both files are PEM, and may be the same.
    ///
    /// # Errors
    /// If a file is unreadable or invalid, or the key does not match the certificate.
    pub fn with_identity_files(
        self,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            identity: Some(read_identity(certificate.as_ref(), key.as_ref())?.into()),
            config: Arc::default(),
            ..self
        })
    }

    pub(crate) fn config(&self) -> io::Result<Arc<ClientConfig>> {
        let config = self.config.get_or_init(|| {
            let builder = ClientConfig::builder_with_provider(default_provider().into())
                .with_safe_default_protocol_versions()?
                .with_root_certificates(self.roots.clone().unwrap_or_else(system_roots));
            Ok(Arc::new(match self.identity.clone() {
                Some(own) => {
                    builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)))
                }
                None => builder.with_no_client_auth(),
            }))
        });
        config.clone().map_err(io::Error::other)
    }
}

fn system_roots() -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots.into()
}

/// Reads certificate authorities from a PEM file. Shared with the server.
#[doc(hidden)]
pub fn read_roots(path: &Path) -> Result<RootCertStore, ClientError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| unusable(path, error))?;
    }
    Ok(roots)
}

/// Reads a certificate chain and its key from PEM files. Shared with the server.
#[doc(hidden)]
pub fn read_identity(certificate: &Path, key: &Path) -> Result<CertifiedKey, ClientError> {
    let chain = read_certificates(certificate)?;
    let secret = read_pem(
        key,
        "an unencrypted private key",
        PrivateKeyDer::from_pem_slice,
    )?;
    CertifiedKey::from_der(chain, secret, &default_provider()).map_err(|error| match error {
        Error::InconsistentKeys(_) => {
            let certificate = certificate.display();
            unusable(
                key,
                format!("it is not the key of the first certificate in {certificate}"),
            )
        }
        Error::InvalidCertificate(cause) => unusable(
            certificate,
            format!("expected an X.509 v3 certificate ({cause})"),
        ),
        error => unusable(key, error),
    })
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    read_pem(path, "certificates", |text| {
        // Unlike the iterator, this fails if there is none.
        CertificateDer::from_pem_slice(text)?;
        CertificateDer::pem_slice_iter(text).collect()
    })
}

fn read_pem<T>(
    path: &Path,
    expected: &str,
    parse: impl FnOnce(&[u8]) -> Result<T, pem::Error>,
) -> Result<T, ClientError> {
    let bytes = std::fs::read(path).map_err(|error| unusable(path, error))?;
    // The parser would skip a section that follows a byte order mark or is indented.
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
    let text = text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    // The parser's error may quote a line of a key.
    parse(text.as_bytes()).map_err(|_| unusable(path, format!("expected {expected} in PEM format")))
}

fn unusable(path: &Path, cause: impl Display) -> ClientError {
    ClientError::bad_input(format!("cannot use {}: {cause}", path.display()))
}

pub(crate) fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)
}

/// The cause and next step if either side refused the handshake, so that no request ran.
/// In TLS 1.3 the server's refusal arrives only in place of the first response.
pub(crate) fn rejection(error: &io::Error) -> Option<String> {
    if error.get_ref()?.is::<NotTls>() {
        return Some(error.to_string());
    }
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    let next = match error {
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "give the CA that signed the server's certificate (--ca-cert)",
        Error::InvalidCertificate(_) => {
            "the server needs a current certificate that names this host and is not itself a CA"
        }
        Error::AlertReceived(
            Alert::CertificateRequired
            | Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnsupportedCertificate
            | Alert::DecryptError,
        ) => "give a client certificate that the server trusts (--client-cert, --client-key)",
        _ => return None,
    };
    Some(format!("{error}; {next}"))
}
