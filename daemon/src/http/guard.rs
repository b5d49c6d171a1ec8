//! Reads a request's credentials: its bearer token or, when there are no tokens, the host, web page and proxy that it names.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, Uri, header};

use crate::config::Origin;
use crate::problem::{Code, Problem};

/// Headers by which a proxy says that it sends a request for somebody else.
const FORWARDING: [HeaderName; 4] = [
    header::FORWARDED,
    header::VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
];
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DESTINATION: HeaderName = HeaderName::from_static("sec-fetch-dest");

pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn values(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).iter();
    values.map(|value| value.to_str().unwrap_or("?"))
}

fn hosts<'a>(headers: &'a HeaderMap, uri: &'a Uri) -> impl Iterator<Item = &'a str> {
    values(headers, header::HOST).chain(uri.authority().map(Authority::as_str))
}

/// Whether the user who has opened the connection is only a proxy.
pub(super) fn is_forwarded(headers: &HeaderMap) -> bool {
    FORWARDING
        .into_iter()
        .any(|name| headers.contains_key(name))
}

/// Rejects DNS rebinding, by which a web page could reach a local node.
pub(super) fn check_host(listen: IpAddr, headers: &HeaderMap, uri: &Uri) -> Result<(), Problem> {
    if !hosts(headers, uri).all(|host| is_local(listen, host)) {
        let detail = "Host must be localhost, 127.0.0.1 or [::1] unless the API requires tokens";
        return Err(Problem::new(Code::HostRefused, detail));
    }
    Ok(())
}

/// Rejects the requests of web pages that are not from the request's own host. The caller exempts an `Origin` that is listed.
pub(super) fn check_page(listed: &[Origin], headers: &HeaderMap, uri: &Uri) -> Result<(), Problem> {
    let is_own = |origin: &str| {
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        authority.is_some_and(|own| hosts(headers, uri).any(|host| host.eq_ignore_ascii_case(own)))
    };
    if !values(headers, header::ORIGIN).all(is_own) || is_embedded_elsewhere(listed, headers) {
        let detail = "without tokens, the API serves only web pages from its own host and port; add the page's origin to http.allowed_origins";
        return Err(Problem::new(Code::OriginRefused, detail));
    }
    Ok(())
}

/// A browser sends no `Origin` for an image, a script or a frame, but says whether the page has another origin.
fn is_embedded_elsewhere(listed: &[Origin], headers: &HeaderMap) -> bool {
    let is_listed = |referrer| listed.iter().any(|origin| origin.contains(referrer));
    values(headers, FETCH_SITE).any(|site| matches!(site, "same-site" | "cross-site"))
        // A page that the user leaves through a link gets nothing.
        && !values(headers, FETCH_DESTINATION).eq(["document"])
        && !values(headers, header::REFERER).any(is_listed)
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
            let uri = "/v1/status".parse().unwrap();
            check_host(LISTEN, &headers(pairs), &uri)
                .and_then(|()| check_page(&[], &headers(pairs), &uri))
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
            ("http://localhost:7070", false),
            ("http://localhost:3000", true),
            ("http://localhost", true),
            ("http://127.0.0.1:7070", true),
            ("http://evil.example", true),
            ("null", true),
        ] {
            let found = code(&[("host", "localhost:7070"), ("origin", origin)]);
            assert_eq!(found, refused.then_some(Code::OriginRefused), "{origin}");
        }
        let absolute = "http://evil.example/v1/status".parse().unwrap();
        assert!(check_host(LISTEN, &HeaderMap::new(), &absolute).is_err());
    }

    #[test]
    fn page_of_another_origin_can_link_to_the_api_but_embeds_it_only_if_listed() {
        let listed = ["http://localhost:3000".parse().unwrap()];
        for (site, destination, referrer, is_served) in [
            ("same-origin", "image", "http://localhost:7070/ui/", true),
            ("none", "document", "", true),
            ("cross-site", "document", "http://other.example/", true),
            ("same-site", "image", "http://localhost:3000/page", true),
            ("same-site", "image", "http://localhost:3001/", false),
            ("same-site", "iframe", "http://localhost:3001/", false),
            ("cross-site", "script", "", false),
        ] {
            let pairs = [
                ("sec-fetch-site", site),
                ("sec-fetch-dest", destination),
                ("referer", referrer),
            ];
            let checked = check_page(&listed, &headers(&pairs), &Uri::default());
            assert_eq!(checked.is_ok(), is_served, "{pairs:?}");
        }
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
