//! A token's database and prefix hold on every route.

use serde_json::{Value, json};

use super::{ALL_SCOPES, User, open_stream, read_until};
use crate::support::{Mode, TestNode, in_both_modes};

/// Routes that confine their results instead of refusing, each tested separately.
const FILTERED: [&str; 6] = [
    "/openapi.json",
    "/v1/databases",
    "/v1/token",
    "/v1/tokens",
    "/v1/tokens/{name}",
    "/v1/watch",
];

/// A valid request for keys below `/ab` in `d`. Extend this if a new route responds with 400.
fn example(path: &str, operation: &Value) -> (String, &'static str) {
    let peer = kvdb::PeerId::random().to_string();
    let mut query = Vec::new();
    for parameter in operation["parameters"].as_array().unwrap() {
        query.push(match parameter["name"].as_str().unwrap() {
            _ if parameter["in"] != "query" => continue,
            name @ ("key" | "prefix") if !query.contains(&"key=/ab/k".to_owned()) => {
                format!("{name}=/ab/k")
            }
            name @ ("all" | "no_ttl") => format!("{name}=true"),
            name if name == "peer" || parameter["required"] == true => format!("{name}={peer}"),
            _ => continue,
        });
    }
    let body = match operation["operationId"].as_str().unwrap() {
        "add" | "add_by_query" => r#"{"add":1}"#,
        "batch" => r#"{"ops":[{"delete":"/a/k"},{"delete":"/ab/k"}]}"#,
        "discard_excluded" => r#"{"count":1}"#,
        "get_many" => r#"{"keys":["/ab/k"]}"#,
        "revoke_ticket" => r#"{"ticket_or_id":"x"}"#,
        "share" => r#"{"database":"d"}"#,
        "subscribe" => r#"{"ticket_or_name":"d"}"#,
        "write_many" => r#"{"writes":[{"op":{"delete":"/ab/k"}}]}"#,
        _ => "",
    };
    let path = path
        .replace("{db}", "d")
        .replace("{key}", "ab/k")
        .replace("{cid}", super::ABSENT_CID)
        .replace(['{', '}'], "");
    (format!("{path}?{}", query.join("&")), body)
}

in_both_modes!(every_route_refuses_requests_beyond_the_limits);
fn every_route_refuses_requests_beyond_the_limits(mode: Mode) {
    let node = mode.start();
    let root = User::root(&node.url());
    let users = [
        root.create_tenant(),
        root.create(
            "database",
            &json!({ "scopes": ALL_SCOPES, "database": "dd" }),
        ),
        root.create("prefix", &json!({ "scopes": ALL_SCOPES, "prefix": "/a" })),
    ];
    let document = root.check("GET", "/openapi.json", 200).json();
    let mut checked = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            if operation["security"].is_null() || FILTERED.contains(&path.as_str()) {
                continue;
            }
            let (target, body) = example(path, operation);
            // The body of a watch never ends.
            let method = method.to_uppercase().replace("GET", "HEAD");
            for user in &users {
                let response = user.send(&method, &target, body);
                let status = match response.status {
                    200 if path.ends_with("-many") => {
                        response.json()["results"][0]["error"]["status"].take()
                    }
                    status => status.into(),
                };
                assert_eq!(status, 403, "{method} {target}: {}", response.text());
            }
            checked += 1;
        }
    }
    assert!(checked >= 40, "{checked}");
}

in_both_modes!(prefix_token_reaches_the_counters_whose_subtotals_it_covers);
fn prefix_token_reaches_the_counters_whose_subtotals_it_covers(mode: Mode) {
    let mut node = mode.start();
    let root = User::root(&node.url());
    let tenant = root.create_tenant();
    let writer = root.create("writer", &json!({ "scopes": ["write"], "prefix": "/b" }));
    let path = format!("counters/a?request={:032x}", 1);
    let add = |user: &User, path: &str| user.send("POST", path, r#"{"add":3}"#).json();
    assert_eq!(add(&writer, "counters/b/n")["op"], "put");
    writer.check("GET", "counters/b/n", 403);
    assert_eq!(add(&tenant, &path)["op"], "put");
    node.restart();
    let tenant = tenant.at(&node.url());
    assert_eq!(add(&tenant, &path)["op"], "repeated");
    assert_eq!(tenant.check("GET", "counters/a", 200).json()["value"], 3);
}

in_both_modes!(prefix_token_reaches_exactly_the_keys_below_it);
fn prefix_token_reaches_exactly_the_keys_below_it(mode: Mode) {
    let node = mode.start();
    let root = User::root(&node.url());
    let tenant = root.create_tenant();
    let wide = read_until(open_stream(&root.client(), "watch"), "id: ");
    let outside = ["0", "a", "a.", "a0", "ab", "ab/k", "A/k", "b/a/k"];
    for key in outside {
        assert_eq!(
            root.send("PUT", &format!("keys/{key}"), "private").status,
            200
        );
        tenant.check("GET", &format!("keys/{key}"), 403);
        tenant.check("DELETE", &format!("keys/{key}"), 403);
    }
    tenant.check("GET", "keys/a/%2e%2e/ab", 400);
    tenant.check("GET", "list?regex=%5E/a/", 403);
    let dot = tenant.check("PUT", "keys/a/k", 200).json()["dot"].take();
    for route in [
        "keys//a//k",
        "siblings?key=/a/k",
        "history?key=/a/k",
        "conflicts?prefix=/a/k",
        "list?prefix=/a&after=/-",
        "list?prefix=/a/&after=/z&reverse=true&delimiter=/",
        "list?prefix=/a&regex=%5E/ab",
        &format!("wait?dot={}", dot.as_str().unwrap()),
    ] {
        assert!(
            !tenant.check("GET", route, 200).text().contains("private"),
            "{route}"
        );
    }
    // Another watch's token is only a position.
    for from in ["list", wide.rsplit("id: ").next().unwrap()] {
        let watch = open_stream(&tenant.client(), &format!("watch?prefix=/a&from={from}"));
        let events = read_until(watch, "/a/k");
        assert!(
            events.contains("/a/k") && !events.contains("private"),
            "{events}"
        );
    }
    for route in ["purge?key=/a/k", "compact"] {
        tenant.check("POST", route, 403);
    }
    assert_eq!(
        tenant.check("POST", "delete-prefix?prefix=/a", 200).json()["deleted"],
        1
    );
    assert_eq!(
        root.check("GET", "list", 200)
            .text()
            .matches("private")
            .count(),
        outside.len()
    );
}

in_both_modes!(preconditions_and_request_ids_reveal_nothing_beyond_the_prefix);
fn preconditions_and_request_ids_reveal_nothing_beyond_the_prefix(mode: Mode) {
    let node = mode.start();
    let root = User::root(&node.url());
    let tenant = root.create_tenant();
    let id = "ab".repeat(16);
    for op in ["put", "repeated"] {
        for (user, key) in [(&tenant, "a/k"), (&root, "b/k")] {
            let written = user
                .check("PUT", &format!("keys/{key}?request={id}"), 200)
                .json();
            assert_eq!(written["op"], op);
            assert!(mode == Mode::Standalone || written["request"] == id);
        }
    }
    let [present, absent] = ["/b/k", "/b/none"].map(|key| {
        let ops = json!([{ "delete": "/a/k" }, { "delete": key, "if_absent": true }]);
        tenant.send("POST", "batch", &json!({ "ops": ops }).to_string())
    });
    assert_eq!((present.status, present.text()), (403, absent.text()));
    tenant.check("GET", "keys/a/k", 200);
}

in_both_modes!(database_list_shows_only_what_the_token_covers);
fn database_list_shows_only_what_the_token_covers(mode: Mode) {
    let node = mode.start();
    let root = User::root(&node.holder().url());
    let owner = root.create("owner", &json!({ "scopes": ALL_SCOPES, "database": "c" }));
    owner.check("PUT", "/v1/databases/c", 201);
    root.check("PUT", "/v1/databases/e", 201);
    let tenant = root.create_tenant();
    let list = tenant.check("GET", "/v1/databases?limit=1", 200).json();
    assert_eq!(list["databases"][0]["name"], "d");
    assert!(list["next"].is_null() && list["databases"][1].is_null());
    for field in ["keys", "digest", "revision", "directory"] {
        assert!(list["databases"][0][field].is_null(), "{field}");
    }
    assert_eq!(
        tenant.check("GET", "/v1/databases?after=d", 200).json()["databases"],
        json!([])
    );
    let [present, absent] =
        ["e", "f"].map(|name| owner.check("GET", &format!("/v1/databases/{name}"), 403));
    assert_eq!(present.text(), absent.text());
}

#[test]
fn registry_is_not_reachable_as_a_database() {
    let node = TestNode::fleet(1).remove(0);
    let root = User::root(&node.url());
    root.check("PUT", "/v1/databases/_fleet", 400);
    root.check("GET", "/v1/databases/_fleet/list?stale=true", 404);
    root.check("PUT", "/v1/databases/_fleet/keys/access/x", 404);
    root.check("DELETE", "/v1/databases/_fleet", 404);
}

#[test]
fn limited_admin_manages_only_narrower_tokens() {
    let node = TestNode::start();
    let root = User::root(&node.url());
    let own = json!({ "scopes": ["read", "admin"], "database": "d", "prefix": "/a", "ttl_ms": 3_600_000 });
    let admin = root.create("admin", &own);
    let narrow = json!({ "scopes": ["read"], "database": "d", "prefix": "/a/b" });
    for (field, value, status) in [
        ("scopes", json!(["write"]), 403),
        ("database", json!(null), 403),
        ("database", json!("dd"), 403),
        ("prefix", json!(null), 403),
        ("prefix", json!("/"), 403),
        ("prefix", json!("/ab"), 403),
        ("ttl_ms", json!(7_200_000), 403),
        ("prefix", json!(""), 400),
        ("prefixes", json!(["/a"]), 400),
        ("scopes", json!([]), 400),
        ("ttl_ms", json!(0), 400),
    ] {
        let mut request = narrow.clone();
        request[field] = value;
        assert_eq!(
            admin.try_create("child", &request).status,
            status,
            "{request}"
        );
    }
    let child = admin.create("child", &narrow);
    for name in ["child", "a%0Ab", "-a", &"n".repeat(65)] {
        assert_eq!(admin.try_create(name, &narrow).status, 400, "{name}");
    }
    let visible = [&admin, &child].map(|user| user.client().current_token().unwrap());
    assert_eq!(admin.client().tokens().unwrap().tokens, visible);
    assert_eq!(visible[0].expires_ms, visible[1].expires_ms);
    admin.check("DELETE", "/v1/tokens/root?force=true", 404);
    admin.check("DELETE", "/v1/tokens/child", 200);
}
