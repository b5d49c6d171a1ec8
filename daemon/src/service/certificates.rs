//! The state of the TLS certificates, as health conditions.

use std::ops::Range;

use kvdb::health::Reason;

use super::credential::unix_ms;
use super::monitor::Finding;

/// How long before its expiry a certificate is reported, unless that is over a fifth of its lifetime.
const EXPIRY_NOTICE_SECONDS: i64 = 14 * 24 * 3_600;
const REPLACE: &str = "replace its files, which load by themselves";

/// Empty without TLS.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    /// When the server's certificate is valid, in Unix seconds.
    pub(crate) own: Option<Range<i64>>,
    /// The same for its intermediate that expires first.
    pub(crate) intermediate: Option<Range<i64>>,
    /// The same for the client CA that expires first.
    pub(crate) client_ca: Option<Range<i64>>,
    /// Why clients reject the chain in use.
    pub(crate) defect: Option<String>,
    /// Why the changed files are not in use.
    pub(crate) refusal: Option<String>,
}

impl Certificates {
    /// When the first certificate of the server's chain expires.
    pub(super) fn chain_expiry(&self) -> Option<i64> {
        let chain = self.own.iter().chain(&self.intermediate);
        chain.map(|validity| validity.end).min()
    }

    pub(super) fn expired(&self) -> Option<Finding> {
        let message = || format!("the certificate in http.tls_cert has expired; {REPLACE}");
        (seconds_left(self.own.as_ref()?) < 0).then(|| (Reason::CertificateExpired, message()))
    }

    /// Not critical, because clients may trust another chain.
    pub(super) fn invalid(&self) -> Option<Finding> {
        let refusal = self.refusal.as_ref().map(|cause| {
            format!("the changed TLS files are not loaded, and the old ones stay in use: {cause}")
        });
        let defect = self.defect.as_ref().map(|it| format!("{it}; {REPLACE}"));
        let defect = defect.filter(|_| self.expired().is_none());
        Some((Reason::CertificateInvalid, refusal.or(defect)?))
    }

    /// An expired client CA is not critical, because it stays trusted.
    pub(super) fn expiring(&self) -> Option<Finding> {
        let own = expiry(self.own.as_ref())
            .map(|state| format!("the certificate in http.tls_cert {state}; {REPLACE}"));
        let intermediate = expiry(self.intermediate.as_ref())
            .map(|state| format!("an intermediate in http.tls_cert {state}; {REPLACE}"));
        let client_ca = expiry(self.client_ca.as_ref()).map(|state| {
            format!("a CA in http.tls_client_ca {state}, and stays trusted while it is in the file; renew or remove it")
        });
        let chain = own.or(intermediate);
        let chain = chain.filter(|_| self.expired().is_none());
        Some((Reason::CertificateExpiring, chain.or(client_ca)?))
    }
}

fn seconds_left(validity: &Range<i64>) -> i64 {
    validity.end - i64::try_from(unix_ms() / 1_000).unwrap_or_default()
}

/// Describes a certificate that has expired or soon will.
fn expiry(validity: Option<&Range<i64>>) -> Option<String> {
    let validity = validity?;
    match seconds_left(validity) {
        ..0 => Some("has expired".to_owned()),
        left if left > EXPIRY_NOTICE_SECONDS.min((validity.end - validity.start) / 5) => None,
        left => Some(format!("expires within {} h", left / 3_600 + 1)),
    }
}
