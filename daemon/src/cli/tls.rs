//! The TLS arguments of every command that contacts a node.

use std::path::PathBuf;

use clap::Args;
use kvdb_client::{ClientError, TlsOptions};

#[derive(Args, Default)]
pub(super) struct TlsArgs {
    /// PEM file with the CAs to trust for https servers [default: the system's]
    #[arg(long, env = "KVDB_CA_CERT", value_name = "FILE", help_heading = "TLS")]
    ca_cert: Option<PathBuf>,
    /// PEM file with a client certificate
    #[arg(
        long,
        env = "KVDB_CLIENT_CERT",
        value_name = "FILE",
        help_heading = "TLS"
    )]
    client_cert: Option<PathBuf>,
    /// PEM file with its private key [default: the certificate's file]
    #[arg(
        long,
        env = "KVDB_CLIENT_KEY",
        value_name = "FILE",
        help_heading = "TLS",
        requires = "client_cert"
    )]
    client_key: Option<PathBuf>,
}

impl TlsArgs {
    /// These arguments, quoted for another command.
    pub(super) fn flags(&self) -> impl Iterator<Item = String> {
        let all = [
            ("ca-cert", &self.ca_cert),
            ("client-cert", &self.client_cert),
            ("client-key", &self.client_key),
        ];
        all.into_iter().filter_map(|(name, path)| {
            Some(super::shell::flag(name, &path.as_ref()?.to_string_lossy()))
        })
    }

    /// The scheme of a server given as `HOST:PORT`.
    pub(super) fn scheme(&self) -> &'static str {
        if self.ca_cert.is_some() || self.client_cert.is_some() {
            "https://"
        } else {
            "http://"
        }
    }

    pub(super) fn options(&self) -> Result<TlsOptions, ClientError> {
        let mut options = TlsOptions::default();
        if let Some(authorities) = &self.ca_cert {
            options = options.with_ca_file(authorities)?;
        }
        if let Some(certificate) = &self.client_cert {
            let key = self.client_key.as_ref().unwrap_or(certificate);
            options = options.with_identity_files(certificate, key)?;
        }
        Ok(options)
    }
}
