//! Validates the proxy and the certificate authorities for outgoing peer connections.

use std::path::Path;

use kvdb::{DialOptions, Proxy};

use super::bootstrap::Mode;
use super::faults::Faults;
use super::resolve::HIDDEN;
use super::schema::P2p;

/// How a node uses `HTTPS_PROXY`. The variable is often set for other programs, and must not cut off a node that works without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InheritedProxy {
    Ignored,
    /// An edge replica stays at its site, and dials directly if the proxy fails.
    First,
    /// A peer moves between networks, and prefers direct connections, which allow QUIC and hole punching.
    Last,
}

impl InheritedProxy {
    pub(super) fn of(mode: Mode, is_replica: bool) -> Self {
        match mode {
            _ if is_replica => Self::First,
            Mode::Peer => Self::Last,
            _ => Self::Ignored,
        }
    }
}

pub(super) fn resolve(
    p2p: &P2p,
    inherited: InheritedProxy,
    environment: impl Fn(&str) -> Option<String>,
    faults: &mut Faults,
    warnings: &mut Vec<String>,
) -> DialOptions {
    let variable = |name: &str| {
        let values = [name, &name.to_lowercase()].map(&environment);
        values.into_iter().flatten().find(|it| !it.is_empty())
    };
    let mut options = DialOptions::default();
    options.proxy = match p2p.proxy.given.as_deref() {
        Some("") => None,
        Some(url) => Proxy::from_url(url)
            .map_err(|error| faults.add(&p2p.proxy, HIDDEN, error))
            .ok(),
        None => variable("HTTPS_PROXY")
            .filter(|_| inherited != InheritedProxy::Ignored)
            .and_then(|url| {
                Proxy::from_url(&url)
                    .map_err(|error| warnings.push(format!("ignoring HTTPS_PROXY: {error}")))
                    .ok()
            }),
    };
    if let Some(proxy) = &mut options.proxy {
        match inherited {
            _ if p2p.proxy.given.is_some() => {}
            InheritedProxy::Last => proxy.make_last_resort(),
            _ => proxy.direct_fallback = true,
        }
        let inherited = || {
            Some(
                variable("NO_PROXY")?
                    .split([',', ' '])
                    .map(String::from)
                    .collect(),
            )
        };
        proxy.bypass = p2p
            .no_proxy
            .given
            .clone()
            .or_else(inherited)
            .unwrap_or_default();
    }
    if let Some(file) = &p2p.ca_file.given {
        let pem = std::fs::read(file).map_err(|error| format!("cannot be read ({error})"));
        let trusted = pem.and_then(|pem| options.trust(&pem).map_err(|error| error.to_string()));
        if let Err(problem) = trusted {
            faults.add(&p2p.ca_file, file.display(), problem);
        }
    }
    trust_inherited(&mut options, &environment, warnings);
    options
}

/// OpenSSL's variables are also set for other programs, so they only add to the system's authorities, and cause no error.
fn trust_inherited(
    options: &mut DialOptions,
    environment: impl Fn(&str) -> Option<String>,
    warnings: &mut Vec<String>,
) {
    let mut trust = |file: &Path| std::fs::read(file).map(|pem| options.trust_bundle(&pem));
    if let Some(file) = environment("SSL_CERT_FILE").filter(|it| !it.is_empty()) {
        let problem = match trust(file.as_ref()) {
            Ok(0) => Some("it has no PEM certificate".to_owned()),
            outcome => outcome.err().map(|error| error.to_string()),
        };
        warnings.extend(problem.map(|it| format!("ignoring SSL_CERT_FILE {file}: {it}")));
    }
    let directories = environment("SSL_CERT_DIR").unwrap_or_default();
    for directory in directories.split(':').filter(|it| !it.is_empty()) {
        match std::fs::read_dir(directory) {
            Ok(entries) => {
                for file in entries
                    .flatten()
                    .map(|it| it.path())
                    .filter(|it| it.is_file())
                {
                    // Such a directory can hold other files, such as keys that only root can read.
                    drop(trust(&file));
                }
            }
            Err(error) => warnings.push(format!("ignoring SSL_CERT_DIR {directory}: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::InheritedProxy::{First, Ignored, Last};
    use super::*;
    use crate::config::Settings;

    /// The proxy with its options, followed by warnings and errors.
    fn outcome(p2p: &str, inherited: InheritedProxy, environment: &[(&str, &str)]) -> String {
        let settings = Settings::parse(&format!("[p2p]\n{p2p}"), Path::new("")).unwrap();
        let variable = |name: &str| {
            Some(
                environment
                    .iter()
                    .find(|(key, _)| *key == name)?
                    .1
                    .to_owned(),
            )
        };
        let mut faults = Faults::default();
        let mut notes = Vec::new();
        let proxy = resolve(&settings.p2p, inherited, variable, &mut faults, &mut notes).proxy;
        notes.extend(faults.finish().err().map(|error| error.to_string()));
        let proxy =
            proxy.map(|proxy| format!("{proxy:?} {:?} {}", proxy.bypass, proxy.direct_fallback));
        proxy.into_iter().chain(notes).collect()
    }

    #[test]
    fn only_replicas_and_peers_inherit_the_proxy_and_settings_override_it() {
        let environment = [
            ("HTTPS_PROXY", ""),
            ("https_proxy", "a:1"),
            ("NO_PROXY", "x,y"),
        ];
        for (p2p, inherited, expected) in [
            ("", Ignored, ""),
            ("", First, r#"Proxy(a:1, ..) ["x", "y"] true"#),
            ("", Last, r#"Proxy(a:1, ..) ["x", "y"] false"#),
            ("proxy = ''", Last, ""),
            ("proxy = ''", First, ""),
            (
                "proxy = 'b:2'",
                Ignored,
                r#"Proxy(b:2, ..) ["x", "y"] false"#,
            ),
            ("no_proxy = ['z']", First, r#"Proxy(a:1, ..) ["z"] true"#),
        ] {
            assert_eq!(outcome(p2p, inherited, &environment), expected, "{p2p}");
        }
    }

    #[test]
    fn unusable_inherited_authorities_are_reported() {
        for (name, path, expected) in [
            ("SSL_CERT_FILE", "/dev/null", "it has no PEM certificate"),
            ("SSL_CERT_FILE", "missing", "No such file"),
            ("SSL_CERT_DIR", "missing", "No such file"),
        ] {
            let text = outcome("", First, &[(name, path)]);
            assert!(
                text.starts_with(&format!("ignoring {name} {path}: {expected}")),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_values_are_reported_without_credentials() {
        let environment = [("HTTPS_PROXY", "socks5://till:secret@a")];
        let not_pem = concat!("ca_file = '", env!("CARGO_MANIFEST_DIR"), "/Cargo.toml'");
        for (p2p, inherited, expected) in [
            ("", First, "ignoring HTTPS_PROXY: invalid proxy URL (only"),
            (
                "proxy = 'till:secret@a:b'",
                Ignored,
                "p2p.proxy = (hidden): invalid proxy URL",
            ),
            (
                "ca_file = 'missing'",
                Ignored,
                "p2p.ca_file = missing: cannot be read",
            ),
            (not_pem, Ignored, "expected the PEM certificates"),
        ] {
            let text = outcome(p2p, inherited, &environment);
            assert!(
                text.contains(expected) && !text.contains("secret"),
                "{text}"
            );
        }
    }
}
