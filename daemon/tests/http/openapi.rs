//! `/openapi.json` against the server that publishes it.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::support::TestNode;

/// Each operation with its method and an example path.
fn operations(document: &Value) -> Vec<(String, String, &Value)> {
    let mut operations = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let path = path
            .replace("{peer}", &kvdb::PeerId::random().to_string())
            .replace(['{', '}'], "");
        for (method, operation) in item.as_object().unwrap() {
            operations.push((method.to_uppercase(), path.clone(), operation));
        }
    }
    assert!(operations.len() >= 40, "{document}");
    operations
}

#[test]
fn document_is_self_contained_and_describes_every_operation() {
    let response = TestNode::start().send("GET", "/openapi.json", &[], b"");
    let document = response.json();
    for reference in response.text().split(r##""$ref":"#"##).skip(1) {
        let pointer = reference.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
    let mut ids = BTreeSet::new();
    for (_, _, operation) in operations(&document) {
        let id = operation["operationId"].as_str().unwrap();
        assert!(ids.insert(id), "{id} is used twice");
        assert!(operation["summary"].is_string(), "{id}");
        for status in ["200", "default"] {
            assert!(
                operation["responses"][status]["content"].is_object(),
                "{id} {status}"
            );
        }
    }
}

#[test]
fn every_variant_of_an_enum_has_its_own_named_schema() {
    let document = TestNode::start()
        .send("GET", "/openapi.json", &[], b"")
        .json();
    let schemas = document["components"]["schemas"].as_object().unwrap();
    for (name, schema) in schemas {
        let variants = schema["oneOf"].as_array().map_or(&[][..], Vec::as_slice);
        let names: BTreeSet<_> = variants
            .iter()
            .filter_map(|it| it["$ref"].as_str())
            .collect();
        assert_eq!(names.len(), variants.len(), "{name}: {schema}");
    }
    assert_eq!(schemas["GetResultAbsent"]["required"][0], "absent");
}

#[test]
fn every_operation_needs_exactly_its_documented_scope() {
    let scopes = ["read", "write", "admin"];
    let tokens = scopes
        .map(|scope| format!("[[http.tokens]]\ntoken = '{scope:-<16}'\nscopes = ['{scope}']\n"));
    let node = TestNode::with(&tokens.concat());
    let send = |scope: &str, method: &str, path: &str| {
        let token = format!("Bearer {scope:-<16}");
        node.send(method, path, &[("authorization", &token)], b"")
    };
    let document = send("read", "GET", "/openapi.json").json();
    for (method, path, operation) in operations(&document) {
        if path == "/v1/token" {
            let statuses = ["unknown", "write"].map(|scope| send(scope, &method, &path).status);
            assert_eq!(statuses, [401, 200]);
            continue;
        }
        let Some(needed) = operation["security"][0]["token"][0].as_str() else {
            assert!(["/healthz", "/readyz"].contains(&path.as_str()), "{path}");
            continue;
        };
        let reads = method == "GET"
            || ["/get-many", "/export-car", "/v1/watch"]
                .iter()
                .any(|it| path.ends_with(it));
        assert!(reads || needed != "read", "{method} {path}");
        assert_eq!(send("unknown", &method, &path).status, 401, "{path}");
        // The body of a watch never ends.
        let brief = method.replace("GET", "HEAD");
        for scope in scopes {
            assert_eq!(
                send(scope, &brief, &path).status == 403,
                scope != needed,
                "{method} {path} as {scope}"
            );
        }
        let strict = send(needed, &method, &format!("{path}?typo=1")).text();
        assert!(strict.contains("unknown parameter"), "{path}: {strict}");
        let probe = send("unknown", "OPTIONS", &path);
        assert_eq!((probe.status, probe.header("allow")), (401, None), "{path}");
    }
}
