//! Checks the server's certificate chain as a client would, as far as that is possible without the client's trusted CAs.

use std::ops::Range;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use x509_parser::error::X509Error;

#[derive(Debug, Clone)]
pub(crate) struct Chain {
    own: Certificate,
    /// The path from the server's certificate towards a root, as far as the file has it.
    issuers: Vec<Certificate>,
    /// Whether the file has certificates that are not on that path.
    has_others: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Certificate {
    der: CertificateDer<'static>,
    subject: String,
    issuer: String,
    has_names: bool,
    /// In Unix seconds.
    pub(super) validity: Range<i64>,
}

impl Certificate {
    pub(super) fn parse(der: &CertificateDer<'static>) -> Result<Self, X509Error> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der)?;
        let validity = parsed.validity();
        Ok(Self {
            der: der.clone(),
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            has_names: matches!(parsed.subject_alternative_name(), Ok(Some(_))),
            validity: validity.not_before.timestamp()..validity.not_after.timestamp(),
        })
    }

    fn is_self_issued(&self) -> bool {
        self.subject == self.issuer
    }

    fn date_defect(&self) -> Option<String> {
        let now = now();
        if now < self.validity.start {
            let start = x509_parser::time::ASN1Time::from_timestamp(self.validity.start).ok()?;
            Some(format!("is not valid before {start}"))
        } else {
            (now > self.validity.end).then(|| "has expired".to_owned())
        }
    }
}

impl Chain {
    pub(super) fn new(own: Certificate, mut others: Vec<Certificate>) -> Self {
        // Of several certificates for one CA, clients use a valid one.
        others.sort_by_key(|certificate| {
            (
                certificate.date_defect().is_some(),
                -certificate.validity.end,
            )
        });
        let mut issuers = Vec::new();
        while let last = issuers.last().unwrap_or(&own)
            && !last.is_self_issued()
            && let Some(at) = others.iter().position(|it| it.subject == last.issuer)
        {
            issuers.push(others.remove(at));
        }
        let has_others = !others.is_empty();
        Self {
            own,
            issuers,
            has_others,
        }
    }

    /// When the server's certificate is valid, in Unix seconds.
    pub(crate) fn validity(&self) -> Range<i64> {
        self.own.validity.clone()
    }

    /// The same for the intermediate that expires first.
    pub(crate) fn intermediate_validity(&self) -> Option<Range<i64>> {
        let all = self.intermediates().map(|it| it.validity.clone());
        all.min_by_key(|it| it.end)
    }

    /// Leaves out a root, because clients use their own copy of it.
    fn intermediates(&self) -> impl Iterator<Item = &Certificate> {
        self.issuers.iter().filter(|it| !it.is_self_issued())
    }

    /// Why clients reject the chain now.
    pub(crate) fn defect(&self) -> Option<String> {
        let defect = self.date_defect().or_else(|| self.structural_defect())?;
        Some(rejected(&defect))
    }

    /// Fails if clients would reject this chain although they accept `current`.
    pub(crate) fn check_replaces(&self, current: &Self) -> Result<(), String> {
        if current.date_defect().is_some() {
            return Ok(());
        }
        // Clients that tolerate one structural defect, as curl does a CA certificate, need their renewals too.
        let structural = || {
            let defect = self.structural_defect();
            let defect = defect.or_else(|| self.lost_intermediate(current));
            defect.filter(|_| current.structural_defect().is_none())
        };
        let defect = self.date_defect().or_else(structural);
        defect.map_or(Ok(()), |defect| Err(rejected(&defect)))
    }

    fn date_defect(&self) -> Option<String> {
        let own = self.own.date_defect();
        own.map(|defect| format!("the certificate {defect}"))
            .or_else(|| {
                self.intermediates().find_map(|certificate| {
                    let defect = certificate.date_defect()?;
                    Some(format!(
                        "the intermediate {:?} {defect}",
                        certificate.subject
                    ))
                })
            })
    }

    fn structural_defect(&self) -> Option<String> {
        if !self.own.has_names {
            return Some("the certificate has no subjectAltName".to_owned());
        }
        if self.issuers.is_empty() && self.has_others && !self.own.is_self_issued() {
            return Some(missing(&self.own.issuer));
        }
        match self.verify() {
            Ok(()) => None,
            // Clients may trust an issuer that is not in the file.
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))
                if self.issuers.is_empty() =>
            {
                None
            }
            Err(error) => Some(format!("it fails verification ({error})")),
        }
    }

    /// Checks signatures, constraints and key usage, and trusts the last issuer.
    fn verify(&self) -> Result<(), Error> {
        let mut roots = RootCertStore::empty();
        let mut issuers: Vec<_> = self.issuers.iter().map(|it| it.der.clone()).collect();
        if let Some(last) = issuers.pop() {
            roots.add(last)?;
        }
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(&self.own.der)?,
            &roots,
            &issuers,
            UnixTime::now(),
            default_provider().signature_verification_algorithms.all,
        )
    }

    /// Detects a renewal from the same CA that was installed without its chain.
    fn lost_intermediate(&self, current: &Self) -> Option<String> {
        let is_needed = |it: &Certificate| it.subject == self.own.issuer;
        (self.issuers.is_empty() && current.intermediates().any(is_needed))
            .then(|| missing(&self.own.issuer))
    }
}

fn missing(issuer: &str) -> String {
    format!("the certificate of its issuer {issuer:?} is missing")
}

fn rejected(defect: &str) -> String {
    format!("clients would reject the chain in http.tls_cert: {defect}")
}

fn now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}
