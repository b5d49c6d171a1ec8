//! Reads a request's credentials: its bearer token, or `Host` and `Origin` when there are no tokens.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, Uri, header};

use crate::problem::{Code, Problem};

pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn values(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).iter();
    values.map(|value| value.to_str().unwrap_or("?"))
}

/// Rejects DNS rebinding, by which a web page could reach a local node.
pub(super) fn check_host(listen: IpAddr, headers: &HeaderMap, uri: &Uri) -> Result<(), Problem> {
    let mut hosts = values(headers, header::HOST).chain(uri.authority().map(Authority::as_str));
    if !hosts.all(|host| is_local(listen, host)) {
        let detail = "Host must be localhost, 127.0.0.1 or [::1] unless the API requires tokens";
        return Err(Problem::new(Code::HostRefused, detail));
    }
    Ok(())
}

/// Rejects the requests of web pages from other machines.
pub(super) fn check_origin(listen: IpAddr, headers: &HeaderMap) -> Result<(), Problem> {
    let mut origins = values(headers, header::ORIGIN).map(|origin| origin.split_once("://"));
    if !origins.all(|origin| origin.is_some_and(|(_, host)| is_local(listen, host))) {
        let detail =
            "Origin must be this machine or in http.allowed_origins unless the API requires tokens";
        return Err(Problem::new(Code::OriginRefused, detail));
    }
    Ok(())
}

fn is_local(listen: IpAddr, host: &str) -> bool {
    // The usual hosts need no parser.
    let name = host
        .split_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok())
        .map_or(host, |(name, _)| name);
    matches!(name, "localhost" | "127.0.0.1")
        || host.parse::<Authority>().is_ok_and(|authority| {
            let name = authority.host();
            let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
            name.eq_ignore_ascii_case("localhost")
                || address.is_ok_and(|ip| ip.is_loopback() || ip == listen)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    const LISTEN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn foreign_hosts_and_origins_are_rejected() {
        let code = |pairs: &[(&str, &str)]| {
            check_host(LISTEN, &headers(pairs), &"/v1/status".parse().unwrap())
                .and_then(|()| check_origin(LISTEN, &headers(pairs)))
                .err()
                .map(|problem| problem.code)
        };
        for good in [
            "localhost",
            "localhost:7070",
            "LOCALHOST",
            "127.0.0.1:1",
            "[::1]:7070",
        ] {
            assert_eq!(code(&[("host", good)]), None, "{good}");
        }
        for bad in [
            "evil.example",
            "127.0.0.1.evil.example",
            "10.0.0.1",
            "localhost@evil.example:80",
            "",
        ] {
            assert_eq!(code(&[("host", bad)]), Some(Code::HostRefused), "{bad}");
        }
        for (origin, refused) in [
            ("http://localhost:3000", false),
            ("http://evil.example", true),
            ("null", true),
        ] {
            let found = code(&[("host", "localhost"), ("origin", origin)]);
            assert_eq!(found, refused.then_some(Code::OriginRefused), "{origin}");
        }
        let absolute = "http://evil.example/v1/status".parse().unwrap();
        assert!(check_host(LISTEN, &HeaderMap::new(), &absolute).is_err());
    }

    #[test]
    fn only_the_bearer_scheme_carries_a_token() {
        for (value, token) in [
            ("Bearer a", Some("a")),
            ("bearer  a", Some("a")),
            ("Basic a", None),
        ] {
            assert_eq!(bearer_token(&headers(&[("authorization", value)])), token);
        }
    }
}
