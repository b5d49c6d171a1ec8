//! Requests from the web pages of other origins.

use daemon::config::Settings;
use harness::http::Response;

use super::process::Reloadable;
use crate::support::send;

const LISTED: &str = "https://app.example";
const ORIGINS: &str = "http.allowed_origins = ['HTTPS://App.example:443/', 'tauri://app']\n";
const KEY: &str = "/v1/databases/d/keys/k";
const UNLISTED: [&str; 7] = [
    "https://other.example",
    "http://localhost:3000",
    "http://127.0.0.1:3000",
    "http://app.example",
    "https://app.example:8443",
    "https://app.example.other.example",
    "null",
];

fn preflight(node: &Reloadable, origin: &str, path: &str) -> Response {
    let headers = [("origin", origin), ("access-control-request-method", "PUT")];
    send(&node.url, "OPTIONS", path, &headers, b"")
}

/// The status, and the origin that may read the response.
fn verdict(response: &Response) -> (u16, Option<&str>) {
    assert_eq!(response.header("access-control-allow-credentials"), None);
    let origin = response.header("access-control-allow-origin");
    (response.status, origin)
}

#[test]
fn open_api_serves_listed_origins_and_still_guards_host_and_other_origins() {
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start(directory.path(), ORIGINS);
    let put = |headers: &[(&str, &str)]| send(&node.url, "PUT", KEY, headers, b"v");
    for origin in UNLISTED {
        assert_eq!(verdict(&preflight(&node, origin, KEY)), (403, None));
        assert_eq!(verdict(&put(&[("origin", origin)])), (403, None));
    }
    let both = put(&[("origin", LISTED), ("origin", UNLISTED[0])]);
    assert_eq!(verdict(&both), (403, None));
    let rebound = put(&[("origin", LISTED), ("host", "app.example")]);
    assert_eq!(rebound.json()["code"], "host_refused");
    assert_eq!(verdict(&send(&node.url, "GET", KEY, &[], b"")), (404, None));

    for origin in [LISTED, "tauri://app"] {
        assert_eq!(verdict(&preflight(&node, origin, KEY)), (204, Some(origin)));
        assert_eq!(verdict(&put(&[("origin", origin)])), (200, Some(origin)));
    }
    assert_eq!(verdict(&put(&[("origin", &node.url)])), (200, None));
}

#[test]
fn listed_origin_needs_a_token_and_its_preflight_reveals_no_route() {
    let directory = tempfile::tempdir().unwrap();
    let token = "http.tokens = [{ token = 'secret-of-the-page', scopes = ['write'] }]";
    let node = Reloadable::start(directory.path(), &format!("{ORIGINS}{token}"));
    for path in [KEY, "/no-such-route"] {
        assert_eq!(
            verdict(&preflight(&node, LISTED, path)),
            (204, Some(LISTED))
        );
        assert_eq!(verdict(&preflight(&node, UNLISTED[0], path)), (401, None));
    }
    for (method, secret, status) in [
        ("PUT", "wrong", 401),
        ("OPTIONS", "wrong", 401),
        ("GET", "secret-of-the-page", 403),
        ("PUT", "secret-of-the-page", 200),
    ] {
        let token = format!("Bearer {secret}");
        let headers = [("origin", LISTED), ("authorization", &token)];
        let response = send(&node.url, method, KEY, &headers, b"");
        assert_eq!(verdict(&response), (status, Some(LISTED)), "{method}");
    }
}

#[test]
fn setting_accepts_only_exact_origins() {
    let resolve = |origin: &str| {
        let text = format!("data_dir = 'data'\nhttp.allowed_origins = ['{origin}']");
        Settings::parse(&text, "".as_ref()).unwrap().resolve()
    };
    resolve("http://[::1]:3000").unwrap();
    for (origin, cause) in [
        ("*", "wildcards"),
        ("https://*.example", "wildcards"),
        ("https://bücher.example", "xn--"),
        ("null", "a scheme"),
        ("app.example", "a scheme"),
        ("file://", "a scheme"),
        ("https://app.example/page", "nothing else"),
        ("https://app.example#top", "nothing else"),
        ("https://user@app.example", "nothing else"),
        ("https://app.example:70000", "port"),
    ] {
        let error = resolve(origin).unwrap_err().to_string();
        assert!(
            error.contains("http.allowed_origins") && error.contains(cause),
            "{error}"
        );
    }
}
