//! HTTP proxies: which hosts a node dials through one, and the CONNECT exchange (RFC 9110, section 9.3.6).

use std::fmt;
use std::io;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::tungstenite::http::StatusCode;
use url::Url;

use super::endpoint::{Endpoint, Host, USER_AGENT};
use super::options::NetworkError;

/// Longest accepted head of a proxy's response.
const MAX_RESPONSE_BYTES: usize = 16 << 10;

/// Part of the error message for a wrong password. The daemon recognizes the error by it, since a restart would only repeat the login.
pub const LOGIN_REJECTED: &str =
    "check the user name and password; logins pause for 5 to 60 minutes";

/// An HTTP proxy through which a node dials its peers. The proxy resolves their host names, and QUIC addresses are skipped.
///
/// `localhost` and loopback, private and link-local IP addresses are always dialled directly.
#[derive(Clone)]
#[non_exhaustive]
pub struct Proxy {
    /// Further hosts to dial directly, as in `NO_PROXY`: a domain with its subdomains, an IP address, either of these with a
    /// port, a CIDR range, or `*`. Default: none.
    pub bypass: Vec<String>,
    /// Dials directly if a connection through the proxy fails at any stage. Default: off.
    pub direct_fallback: bool,
    pub(super) endpoint: Endpoint,
    /// `user:password`, in base64.
    credentials: Option<String>,
    covers_local: bool,
    /// See [`Self::make_last_resort`].
    pub(super) is_last_resort: bool,
}

impl Proxy {
    /// Reads `[http://][USER:PASSWORD@]HOST[:PORT]`, with percent-encoded credentials. The default port is 80.
    ///
    /// # Errors
    /// When the text is anything else. The error does not repeat it.
    pub fn from_url(text: &str) -> Result<Self, NetworkError> {
        let invalid = |cause: &str| NetworkError::Proxy {
            cause: cause.to_owned(),
        };
        let scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{}", text.trim()));
        let url = url.map_err(|error| invalid(&error.to_string()))?;
        if url.scheme() != "http" {
            return Err(invalid("only the scheme http is supported"));
        }
        // After an unescaped delimiter in a password, the user name would be parsed as the host and appear in logs.
        if url.path() != "/" || url.query().is_some() || url.fragment().is_some() {
            return Err(invalid("it has a path, a query or a fragment"));
        }
        let host = url.host_str().and_then(Host::parse);
        let host = host.ok_or_else(|| invalid("invalid host"))?;
        let credentials = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let encode = || STANDARD.encode(percent_decode_str(&credentials).collect::<Vec<_>>());
        Ok(Self {
            bypass: Vec::new(),
            direct_fallback: false,
            endpoint: Endpoint::new(host, url.port().unwrap_or(80)),
            credentials: (credentials != ":").then(encode),
            covers_local: false,
            is_last_resort: false,
        })
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.credentials.is_some()
    }

    /// Whether connections to the target go through the proxy.
    pub(super) fn covers(&self, target: &Endpoint) -> bool {
        let local = match &target.host {
            Host::Ip(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_private() || ip.is_link_local(),
            Host::Ip(IpAddr::V6(ip)) => {
                ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local()
            }
            Host::Name(name) => is_within(name, "localhost"),
        };
        (self.covers_local || !local)
            && !self.bypass.iter().any(|rule| matches(rule.trim(), target))
    }

    /// Asks the proxy at the other end of `socket` for a tunnel. Rejected credentials are [`io::ErrorKind::PermissionDenied`].
    pub(super) async fn tunnel(
        &self,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
        target: &Endpoint,
    ) -> io::Result<()> {
        let mut request =
            format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: {USER_AGENT}\r\n");
        if let Some(credentials) = &self.credentials {
            request.extend(["Proxy-Authorization: Basic ", credentials, "\r\n"]);
        }
        socket.write_all((request + "\r\n").as_bytes()).await?;
        let mut status = read_status(socket).await?;
        // Interim responses (RFC 9110, section 15.2). The caller's timeout limits their number.
        while status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS {
            status = read_status(socket).await?;
        }
        let explain = |advice| format!("CONNECT {target} returned {status}; {advice}");
        let advice = match status.as_u16() {
            200..300 => return Ok(()),
            401 | 407 if self.has_credentials() => {
                let kind = io::ErrorKind::PermissionDenied;
                return Err(io::Error::new(kind, explain(LOGIN_REJECTED)));
            }
            401 | 407 => "add USER:PASSWORD@ to the proxy's URL",
            403 => "the proxy must allow this host and port, and many allow only port 443",
            _ => "check that the peer runs and that the proxy can resolve and reach it",
        };
        Err(io::Error::other(explain(advice)))
    }

    /// Makes a node dial directly first, and use the proxy only if that fails or stays silent.
    #[doc(hidden, alias = "internal")]
    pub fn make_last_resort(&mut self) {
        self.is_last_resort = true;
    }

    /// Makes a node dial even local addresses through the proxy, so that a test cluster controls all its links.
    #[doc(hidden, alias = "internal")]
    pub fn cover_local_addresses(&mut self) {
        self.covers_local = true;
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({}, ..)", self.endpoint)
    }
}

/// Reads byte by byte, because the peer's first bytes may follow the response at once.
async fn read_status(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<StatusCode> {
    let not_http = || io::Error::other("the response is not that of an HTTP proxy");
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        let mut byte = [0];
        if socket.read(&mut byte).await? == 0 {
            return Err(io::Error::other("connection closed without a response"));
        }
        head.extend(byte);
        if head.len() > MAX_RESPONSE_BYTES || head.iter().zip(b"HTTP/").any(|(a, b)| a != b) {
            return Err(not_http());
        }
    }
    let code = head.split(u8::is_ascii_whitespace).nth(1);
    StatusCode::from_bytes(code.unwrap_or_default()).map_err(|_| not_http())
}

/// Whether an entry of `NO_PROXY` names the target.
fn matches(rule: &str, target: &Endpoint) -> bool {
    if let (Ok(range), Host::Ip(ip)) = (rule.parse::<IpNet>(), &target.host) {
        return range.contains(ip);
    }
    let without_port = rule.strip_suffix(&format!(":{}", target.port));
    let mut hosts = [rule].into_iter().chain(without_port);
    hosts.any(|host| match &target.host {
        _ if host == "*" => true,
        Host::Ip(_) => Host::parse(host).as_ref() == Some(&target.host),
        Host::Name(name) => is_within(name, host.trim_start_matches(['*', '.'])),
    })
}

fn is_within(name: &str, domain: &str) -> bool {
    let dotted = |host: &str| format!(".{}", host.trim_end_matches('.').to_ascii_lowercase());
    dotted(name).ends_with(&dotted(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(text: &str) -> Endpoint {
        let (host, port) = text.rsplit_once(':').unwrap();
        Endpoint::new(Host::parse(host).unwrap(), port.parse().unwrap())
    }

    /// The outcome, the request, and the bytes left for the peer's handshake.
    async fn exchange(url: &str, response: &[u8]) -> (Result<(), String>, String, Vec<u8>) {
        let mut socket = tokio::io::join(response, Vec::new());
        let proxy = Proxy::from_url(url).unwrap();
        let target = target("[2001:db8::1]:443");
        let outcome = proxy.tunnel(&mut socket, &target).await;
        let (rest, request) = socket.into_inner();
        let request = String::from_utf8(request).unwrap();
        (outcome.map_err(|it| it.to_string()), request, rest.to_vec())
    }

    #[test]
    fn urls_are_parsed_without_revealing_credentials() {
        for (url, endpoint) in [
            ("http://till:secret@proxy.test:3128/", "proxy.test:3128"),
            ("till:secret@proxy.test:3128", "proxy.test:3128"),
            ("HTTP://[fd00::1]", "[fd00::1]:80"),
        ] {
            let proxy = Proxy::from_url(url).unwrap();
            assert_eq!(format!("{proxy:?}"), format!("Proxy({endpoint}, ..)"));
        }
        for (url, cause) in [
            ("", "empty host"),
            ("socks5://till:secret@proxy.test", "only the scheme http"),
            ("https://till:secret@proxy.test", "only the scheme http"),
            ("http://till:secret@proxy.test:70000", "invalid port"),
            ("http://till:1/secret@proxy.test", "a path"),
            ("http://till:1#secret@proxy.test", "a fragment"),
        ] {
            let error = Proxy::from_url(url).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
            assert!(!error.contains("secret") && !error.contains("till"));
        }
    }

    #[test]
    fn local_and_bypassed_hosts_are_dialled_directly() {
        let mut proxy = Proxy::from_url("proxy.test").unwrap();
        let rules = "a.test, .B.test,*.c.test,d.test:7071,,192.0.2.0/28,192.0.2.77:443,2001:db8::1";
        proxy.bypass = rules.split(',').map(String::from).collect();
        let direct = "localhost:1 127.0.0.2:1 [::1]:1 10.1.2.3:1 192.168.1.2:1 [fd00::2]:1 [::ffff:10.0.0.1]:1 \
            a.test:1 x.A.test.:1 b.test:1 x.c.test:1 d.test:7071 192.0.2.15:1 192.0.2.77:443 [2001:db8::1]:1";
        for text in direct.split_whitespace() {
            assert!(!proxy.covers(&target(text)), "{text}");
        }
        let proxied =
            "xa.test:1 test:1 e.test.:1 d.test:443 192.0.2.16:1 192.0.2.77:1 [2001:db8::2]:1";
        for text in proxied.split(' ') {
            assert!(proxy.covers(&target(text)), "{text}");
        }
        proxy.bypass = vec!["*".into()];
        assert!(!proxied.split(' ').any(|text| proxy.covers(&target(text))));
    }

    #[tokio::test]
    async fn tunnel_sends_decoded_credentials_and_leaves_the_peers_bytes() {
        let response =
            b"HTTP/1.1 100\r\n\r\nHTTP/1.1 103 x\r\n\r\nHTTP/1.0 200 OK\r\nVia: x\r\n\r\nnonce";
        let (outcome, request, rest) = exchange("Aladdin:open%20sesame@proxy.test", response).await;
        assert_eq!((outcome, &rest[..]), (Ok(()), &b"nonce"[..]));
        assert_eq!(
            request,
            format!(
                "CONNECT [2001:db8::1]:443 HTTP/1.1\r\nHost: [2001:db8::1]:443\r\nUser-Agent: {USER_AGENT}\r\n\
             Proxy-Authorization: Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==\r\n\r\n"
            )
        );
    }

    #[tokio::test]
    async fn bad_responses_are_explained() {
        let endless = format!("HTTP/1.1 200 {}\r\n\r\n", "x".repeat(MAX_RESPONSE_BYTES));
        for (response, cause) in [
            ("HTTP/1.1 502 x\n\n", "returned 502 Bad Gateway"),
            ("HTTP/1.1 407\r\n\r\n", "add USER:PASSWORD@"),
            ("HTTP/1.1 200 OK\r\n", "closed without a response"),
            ("HTTP/1.1 OK\r\n\r\n", "not that of an HTTP proxy"),
            ("SSH-2.0", "not that of an HTTP proxy"),
            (&endless, "not that of an HTTP proxy"),
        ] {
            let (outcome, request, _) = exchange("proxy.test", response.as_bytes()).await;
            let error = outcome.unwrap_err();
            assert!(error.contains(cause), "{error}");
            assert!(!request.contains("Authorization"));
        }
    }
}
