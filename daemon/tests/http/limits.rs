//! Request parameters at and above each limit.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use daemon::limits::BODY_TIMEOUT;
use harness::http::Response;
use serde_json::json;

use crate::support::{Mode, TestNode, in_both_modes};

fn detail(response: &Response) -> String {
    response.json()["detail"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

in_both_modes!(numeric_parameters_have_exact_bounds);
fn numeric_parameters_have_exact_bounds(mode: Mode) {
    let node = mode.start();
    let put = node.db("PUT", "keys/k", b"v");
    let dot = put.json()["dot"].as_str().unwrap().to_owned();
    // The dot exists, so the wait returns at once.
    let wait = |name: &str| format!("/v1/databases/d/wait?dot={dot}&{name}=");
    let read = format!("/v1/databases/d/keys/k?at={dot}&wait=");
    for (method, path, low, high) in [
        ("GET", wait("timeout_ms"), 0, 60_000),
        ("GET", read, 0, 60_000),
        (
            "PUT",
            "/v1/databases/d/keys/k?ttl_ms=".to_owned(),
            1,
            3_153_600_000_000,
        ),
        ("GET", "/v1/databases?limit=".to_owned(), 1, 1_000),
        (
            "GET",
            "/v1/databases/d/list?limit=".to_owned(),
            1,
            u64::from(u32::MAX),
        ),
    ] {
        let send = |number: i128| node.send(method, &format!("{path}{number}"), &[], b"v");
        for good in [low, high] {
            let response = send(good.into());
            assert_eq!(response.status, 200, "{path}{good}: {}", response.text());
        }
        for bad in [i128::from(low) - 1, i128::from(high) + 1] {
            let response = send(bad);
            assert_eq!(
                (response.status, response.json()["code"].as_str()),
                (400, Some("bad_request")),
                "{path}{bad}"
            );
            assert!(
                detail(&response).contains(&format!("from {low} to {high}")),
                "{path}{bad}: {}",
                detail(&response)
            );
        }
    }
    // The number is validated before the missing network matters.
    for (holders, good) in [(0, false), (1, true), (512, true), (513, false)] {
        let response = node.send(
            "GET",
            &format!("{}{holders}&timeout_ms=0", wait("holders")),
            &[],
            b"",
        );
        assert_eq!(
            detail(&response).contains("from 1 to 512"),
            !good,
            "{holders}: {}",
            response.text()
        );
        assert_eq!(
            response.status == 400,
            !good,
            "{holders}: {}",
            response.text()
        );
    }
    // `keep` is validated before the relative path is rejected.
    for (keep, good) in [(0, false), (1, true), (10_000, true), (10_001, false)] {
        let response = node.send("POST", &format!("/v1/backup?to=here&keep={keep}"), &[], b"");
        let says = if good {
            "absolute path"
        } else {
            "from 1 to 10000"
        };
        assert!(
            response.status == 400 && detail(&response).contains(says),
            "{keep}: {}",
            response.text()
        );
    }
}

in_both_modes!(request_lengths_have_exact_bounds);
fn request_lengths_have_exact_bounds(mode: Mode) {
    let node = mode.start();
    // Only the length of the query matters.
    let query = |bytes: usize| {
        let key = format!("key=%2F{}", "k".repeat(100));
        let rest = "+".repeat(bytes - key.len() - "&after=".len());
        node.send(
            "GET",
            &format!("/v1/databases/d/list?{key}&after={rest}"),
            &[],
            b"",
        )
    };
    assert_ne!(query(8_192).status, 414);
    let long = query(8_193);
    assert_eq!(
        (long.status, long.json()["limit"].as_u64()),
        (414, Some(8_192))
    );
    assert!(
        detail(&long).contains("8193") && detail(&long).contains("8192"),
        "{}",
        detail(&long)
    );
    // A batch padded with spaces.
    let batch = |bytes: usize| {
        let text = json!({ "ops": [{ "put": "/k", "value": "v" }] }).to_string();
        node.db(
            "POST",
            "batch",
            format!("{text}{}", " ".repeat(bytes - text.len())).as_bytes(),
        )
    };
    assert_eq!(batch(8 << 20).status, 200);
    let long = batch((8 << 20) + 1);
    assert_eq!(
        (
            long.status,
            long.json()["limit"].as_u64(),
            long.json()["outcome"].as_str()
        ),
        (413, Some(8 << 20), Some("not_written"))
    );
    // Any other body.
    let other = |bytes: usize| {
        let text = r#"{"address": "nowhere"}"#;
        node.send(
            "POST",
            "/v1/peers",
            &[],
            format!("{text}{}", " ".repeat(bytes - text.len())).as_bytes(),
        )
    };
    assert_eq!(other(16 << 10).status, 400, "{}", other(16 << 10).text());
    let long = other((16 << 10) + 1);
    assert_eq!(
        (long.status, long.json()["limit"].as_u64()),
        (413, Some(16 << 10)),
        "{}",
        long.text()
    );
    assert!(detail(&long).contains("16384"), "{}", detail(&long));
}

#[test]
#[ignore = "slow"]
fn incomplete_requests_and_idle_connections_time_out() {
    let node = TestNode::start();
    let url = node.url();
    // In parallel, because the timeouts are 30 s, and 60 s for a body.
    let clients = [
        ("GET /healthz HTTP/1.1\r\nhost: local", ""),
        (
            "GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n",
            "HTTP/1.1 200 ",
        ),
        (
            "PUT /v1/databases/d/keys/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\nhalf",
            "HTTP/1.1 408 ",
        ),
    ];
    let clients = clients.map(|(said, response)| {
        let mut client = TcpStream::connect(url.strip_prefix("http://").unwrap()).unwrap();
        client.set_read_timeout(Some(2 * BODY_TIMEOUT)).unwrap();
        client.write_all(said.as_bytes()).unwrap();
        (client, response)
    });
    for (mut client, response) in clients {
        let mut heard = String::new();
        client
            .read_to_string(&mut heard)
            .expect("the server closes the connection");
        assert!(heard.starts_with(response), "{heard}");
    }
    assert_eq!(
        node.db("GET", "keys/k", b"").status,
        404,
        "half a value was written"
    );
}
