//! Listings against a naive reference.

use std::collections::BTreeSet;
use std::time::Duration;

use harness::{Fleet, http, resident, scale, wait_for, wait_ok};
use serde_json::{Value, json};

use crate::support::{Mode, TestNode, in_both_modes};

fn fill(node: &TestNode, keys: &[String]) {
    for chunk in keys.chunks(1_000) {
        let ops: Vec<Value> = chunk
            .iter()
            .map(|key| json!({"put": key, "value": key}))
            .collect();
        assert_eq!(
            node.db(
                "POST",
                "batch",
                json!({ "ops": ops }).to_string().as_bytes()
            )
            .status,
            200
        );
    }
}

/// A record's key, or its prefix with a trailing slash.
fn name(record: &Value) -> String {
    let prefix = || format!("{}/", record["prefix"].as_str().unwrap());
    record["key"].as_str().map_or_else(prefix, str::to_owned)
}

fn names(records: &[Value]) -> Vec<String> {
    records.iter().map(name).collect()
}

/// The options of a listing.
#[derive(Clone, Copy, Default)]
struct ReferenceQuery<'a> {
    prefix: &'a str,
    after: Option<&'a str>,
    limit: Option<usize>,
    reverse: bool,
    fold: bool,
}

/// All keys, filtered one by one, then folded.
fn reference(keys: &[&str], query: ReferenceQuery<'_>) -> Vec<String> {
    let ReferenceQuery {
        prefix,
        after,
        limit,
        reverse,
        fold,
    } = query;
    let start = format!("{}/", prefix.trim_end_matches('/'));
    let passed = |key: &str| match after {
        None => false,
        Some(below) if below.ends_with('/') && !reverse => key < below || key.starts_with(below),
        Some(after) if reverse => key >= after,
        Some(after) => key <= after,
    };
    let name = |key: &&str| match key[start.len()..].find('/') {
        Some(at) if fold => format!("{}/", &key[..start.len() + at]),
        _ => (*key).to_owned(),
    };
    let names: BTreeSet<String> = keys
        .iter()
        .filter(|key| key.starts_with(&start) && !passed(key))
        .map(name)
        .collect();
    let mut names: Vec<String> = names.into_iter().collect();
    if reverse {
        names.reverse();
    }
    names.truncate(limit.unwrap_or(usize::MAX));
    names
}

in_both_modes!(pages_are_bounded_and_cover_the_listing);
fn pages_are_bounded_and_cover_the_listing(mode: Mode) {
    let node = mode.start();
    for key in ["a", "b", "c", "d/e", "f"] {
        node.db("PUT", &format!("keys/{key}"), &vec![b'x'; 600_000]);
    }
    let page = |query: &str| {
        let page = node.db("GET", &format!("list-page?{query}"), b"").json();
        let keys = page["keys"].as_array().unwrap().iter();
        let keys: String = keys.map(|entry| entry["key"].as_str().unwrap()).collect();
        format!("{keys} {} {}", page["prefixes"], page["next"])
    };
    assert_eq!(page(""), r#"/a/b [] "/b""#);
    assert_eq!(page("after=/b&delimiter=/"), r#"/c/f ["/d"] null"#);
    assert_eq!(page("after=/b&delimiter=/&limit=2"), r#"/c ["/d"] "/d/""#);
}

in_both_modes!(listing_options_match_a_reference);
fn listing_options_match_a_reference(mode: Mode) {
    let node = mode.start();
    let keys = [
        "/a", "/a/1", "/a/2", "/a-b", "/ab", "/a/1/x", "/v", "/a/v", "/a/p",
    ];
    fill(&node, &keys.map(str::to_owned));
    let mut compared = 0;
    for prefix in ["", "/", "/a", "a/", "/a/1", "/v", "/none"] {
        for after in [
            None,
            Some("/a"),
            Some("/a/1"),
            Some("/a/1/"),
            Some("/a-b"),
            Some("/a/"),
            Some("/zzz"),
            Some("/0"),
        ] {
            for limit in [None, Some(1), Some(2), Some(100)] {
                for (reverse, fold) in [(false, false), (false, true), (true, false), (true, true)]
                {
                    let after_text = after.map_or_default(|after| format!("&after={after}"));
                    let limit_text = limit.map_or_default(|limit| format!("&limit={limit}"));
                    let delimiter = if fold { "&delimiter=/" } else { "" };
                    let query = format!(
                        "prefix={prefix}&reverse={reverse}&keys_only=1{after_text}{limit_text}{delimiter}"
                    );
                    let normal = format!("/{}", prefix.trim_matches('/'));
                    let (records, _) = node.list(&query);
                    assert_eq!(
                        names(&records),
                        reference(
                            &keys,
                            ReferenceQuery {
                                prefix: &normal,
                                after,
                                limit,
                                reverse,
                                fold
                            }
                        ),
                        "{query}"
                    );
                    compared += 1;
                }
            }
        }
    }
    assert!(compared > 500);
}

in_both_modes!(listed_prefix_matches_whole_segments);
fn listed_prefix_matches_whole_segments(mode: Mode) {
    let node = mode.start();
    fill(
        &node,
        &["/foo", "/foo/1", "/foobar", "/foo-1"].map(str::to_owned),
    );
    for (prefix, expected) in [
        ("/foo", "/foo/1\n"),
        ("/foo/", "/foo/1\n"),
        ("/fo", ""),
        ("", "/foo\n/foo-1\n/foo/1\n/foobar\n"),
    ] {
        let listed = node.kvdb(&["ls", prefix], b"");
        assert_eq!(
            (
                listed.status.code(),
                String::from_utf8_lossy(&listed.stdout).as_ref()
            ),
            (Some(0), expected),
            "{prefix}"
        );
        let (records, _) = node.list(&format!("prefix={prefix}"));
        assert_eq!(names(&records), expected.lines().collect::<Vec<_>>());
        let exported = node.kvdb(&["export", prefix], b"");
        let lines = String::from_utf8(exported.stdout).unwrap().lines().count();
        assert_eq!(
            (exported.status.code(), lines),
            match expected.lines().count() {
                0 => (Some(1), 0),
                keys => (Some(0), keys + 1),
            }
        );
    }
    let folded = node.kvdb(&["ls", "--delimiter"], b"").stdout;
    assert_eq!(
        String::from_utf8(folded).unwrap(),
        "/foo\n/foo-1\n/foo/\n/foobar\n"
    );
    let help = String::from_utf8(node.kvdb(&["ls", "--help"], b"").stdout).unwrap();
    for key in ["/foo/1", "/foobar", "/foo-1"] {
        assert!(help.contains(key), "the help shows this very example");
    }
}

in_both_modes!(pages_of_any_size_cover_the_listing);
fn pages_of_any_size_cover_the_listing(mode: Mode) {
    let node = mode.start();
    let all: Vec<String> = (0..3_000)
        .map(|n| format!("/{}/{n:05}", if n % 3 == 0 { "b" } else { "a" }))
        .collect();
    fill(&node, &all);
    let mut expected: Vec<String> = all
        .iter()
        .filter(|key| key.starts_with("/a/"))
        .cloned()
        .collect();
    for (limit, reverse) in [
        (1, false),
        (500, false),
        (499, true),
        (10_000, false),
        (2_000, false),
    ] {
        if reverse {
            expected.reverse();
        }
        let mut after = String::new();
        let mut found = Vec::new();
        let most = if limit == 1 { 20 } else { usize::MAX };
        while found.len() < most {
            let (records, end) = node.list(&format!(
                "prefix=/a&limit={limit}&reverse={reverse}{after}&keys_only=true"
            ));
            assert!(records.len() <= limit);
            found.extend(names(&records));
            match end["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => break,
            }
        }
        let whole = expected.iter().take(most).cloned().collect::<Vec<_>>();
        assert_eq!(found, whole, "limit {limit}");
        if reverse {
            expected.reverse();
        }
    }
    let (records, end) = node.list("delimiter=/&limit=1");
    assert_eq!(
        (names(&records), end["next"].as_str()),
        (vec!["/a/".to_owned()], Some("/a/"))
    );
    let (records, end) = node.list("delimiter=/&limit=1&after=/a/");
    assert_eq!(
        (names(&records), end["next"].as_str()),
        (vec!["/b/".to_owned()], None)
    );
}

in_both_modes!(disconnect_frees_the_listing_slot);
fn disconnect_frees_the_listing_slot(mode: Mode) {
    use std::io::{Read as _, Write as _};
    let node = mode.start();
    let ops: Vec<Value> = (0..64)
        .map(|n| json!({"put": format!("/big/{n}"), "value": "x".repeat(60_000)}))
        .collect();
    assert_eq!(
        node.db(
            "POST",
            "batch",
            json!({ "ops": ops }).to_string().as_bytes()
        )
        .status,
        200
    );
    // More clients than listing slots disconnect early. Their slots must be freed.
    for _ in 0..200 {
        let mut stream =
            std::net::TcpStream::connect(node.url().strip_prefix("http://").unwrap()).unwrap();
        stream
            .write_all(b"GET /v1/databases/d/list HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .unwrap();
        let mut some = [0; 16];
        stream.read_exact(&mut some).unwrap();
    }
    wait_for("a free slot", || {
        node.db("GET", "list?limit=1", b"").status != 429
    });
    assert_eq!(node.list("prefix=/big").0.len(), 64);
}

/// A naive matcher for a case's patterns.
type Naive = fn(&str) -> bool;

in_both_modes!(regular_expressions_match_a_reference);
fn regular_expressions_match_a_reference(mode: Mode) {
    let node = mode.start();
    let keys = [
        "/a", "/a/1", "/a/2", "/a-b", "/ab", "/a/1/x", "/v", "/a/v", "/a/p",
    ];
    fill(&node, &keys.map(str::to_owned));
    let patterns: [(&[&str], Naive); 7] = [
        (&[], |_| true),
        (&["1"], |key| key.contains('1')),
        (&["^/a$"], |key| key == "/a"),
        (&["x$", "^/v"], |key| {
            key.ends_with('x') || key.starts_with("/v")
        }),
        (&["^/a/[0-9]"], |key| {
            key.starts_with("/a/1") || key.starts_with("/a/2")
        }),
        (&["nothing"], |_| false),
        (&["/a.b", "(?i)/AB"], |key| key == "/a-b" || key == "/ab"),
    ];
    for (patterns, matches) in patterns {
        let kept: Vec<&str> = keys.iter().copied().filter(|key| matches(key)).collect();
        let regex = [&[""], patterns].concat().join("&regex=");
        for (prefix, after, limit) in [
            ("/", None, None),
            ("/a", None, Some(1)),
            ("/", Some("/a/1"), Some(2)),
            ("/v", None, None),
        ] {
            for (reverse, fold) in [(false, false), (false, true), (true, false), (true, true)] {
                let after_text = after.map_or_default(|after| format!("&after={after}"));
                let limit_text = limit.map_or_default(|limit| format!("&limit={limit}"));
                let delimiter = if fold { "&delimiter=/" } else { "" };
                let query = format!(
                    "prefix={prefix}&reverse={reverse}&keys_only=1{after_text}{limit_text}{delimiter}{regex}"
                );
                let (records, _) = node.list(&query);
                assert_eq!(
                    names(&records),
                    reference(
                        &kept,
                        ReferenceQuery {
                            prefix,
                            after,
                            limit,
                            reverse,
                            fold
                        }
                    ),
                    "{query}"
                );
            }
        }
        let flags: Vec<&str> = patterns
            .iter()
            .flat_map(|pattern| ["--regex", pattern])
            .collect();
        let listed = node.kvdb(&[&["ls"], flags.as_slice()].concat(), b"");
        assert_eq!(
            String::from_utf8(listed.stdout)
                .unwrap()
                .lines()
                .collect::<Vec<_>>(),
            reference(
                &kept,
                ReferenceQuery {
                    prefix: "/",
                    ..ReferenceQuery::default()
                }
            )
        );
    }
    let refused = |query: &str| {
        let response = node.db("GET", &format!("list?{query}"), b"");
        let problem = response.json();
        assert_eq!(
            (response.status, problem["code"].as_str()),
            (400, Some("bad_pattern")),
            "{query}"
        );
        problem["limit"].as_u64()
    };
    assert_eq!(refused("regex=("), None);
    assert_eq!(refused(&vec!["regex=a"; 17].join("&")), Some(16));
    assert_eq!(
        refused(&format!("regex={}", "a".repeat(1_025))),
        Some(1_024)
    );
    assert_eq!(refused("regex=(\\p{L}{100}){100}"), Some(1 << 20));
    assert_eq!(
        node.kvdb(&["ls", "--regex", "["], b"").status.code(),
        Some(2)
    );
}

#[test]
fn slow_listing_is_a_complete_snapshot() {
    use std::io::{BufRead as _, BufReader};
    let node = TestNode::start();
    let keys: Vec<String> = (0..60_000).map(|n| format!("/slow/{n:06}")).collect();
    fill(&node, &keys);
    let stream = http::stream(&node.url(), "/v1/databases/d/list?prefix=/slow", "").unwrap();
    let mut lines = BufReader::with_capacity(256, stream)
        .lines()
        .map(Result::unwrap)
        .skip_while(|line| !line.is_empty())
        .skip(1);
    let mut found = Vec::new();
    // A full run reads one key per second for five minutes.
    let (slow, pause) = scale(
        (40, Duration::from_millis(20)),
        (300, Duration::from_secs(1)),
    );
    for (round, gone) in keys.chunks(keys.len() / slow).enumerate() {
        let line = lines.next().unwrap();
        found.push(
            serde_json::from_str::<Value>(&line).unwrap()["key"]
                .as_str()
                .unwrap()
                .to_owned(),
        );
        // The node serves other requests meanwhile.
        let ops: Vec<Value> = gone.iter().map(|key| json!({ "delete": key })).collect();
        assert_eq!(
            node.db(
                "POST",
                "batch",
                json!({ "ops": ops }).to_string().as_bytes()
            )
            .status,
            200
        );
        assert_eq!(
            node.list("prefix=/slow&limit=1").0.len(),
            usize::from(round + 1 < slow)
        );
        std::thread::sleep(pause);
    }
    let mut end = None;
    for line in lines {
        let record: Value = serde_json::from_str(&line).unwrap();
        match record["key"].as_str() {
            Some(key) => found.push(key.to_owned()),
            None => end = record["end"]["count"].as_u64(),
        }
    }
    assert_eq!((found.len(), end), (keys.len(), Some(keys.len() as u64)));
    assert_eq!(found, keys);
}

in_both_modes!(stalled_listings_block_no_writer_and_complete);
fn stalled_listings_block_no_writer_and_complete(mode: Mode) {
    use std::io::Read as _;
    // Separate processes, so that other tests do not count toward their memory.
    let program = env!("CARGO_BIN_EXE_kvdb");
    let mut nodes = vec![harness::Node::new(program)];
    if mode == Mode::Fleet {
        let mut fleet = Fleet::new(program, 2)
            .with("KVDB_FLEET_HOLDERS", "1")
            .with("KVDB_FLEET_DEAD_MS", "300000");
        fleet.start();
        let holder = fleet.wait_converged("default")[0];
        nodes = fleet.nodes;
        nodes.swap(1, holder);
    } else {
        nodes[0].start();
    }
    let node = &nodes[0];
    let path = "/v1/databases/default";
    // 16 MB, or 2 GB in full.
    let parts = scale(32, 4_000);
    for part in 0..parts {
        let put = |n| json!({"put": format!("/big/{part:04}/{n:03}"), "value": "x".repeat(1_000)});
        let batch = json!({ "ops": (0..500).map(put).collect::<Vec<_>>() }).to_string();
        wait_ok("a batch", || {
            node.request("POST", &format!("{path}/batch?durability=buffered"), &batch)
        });
    }
    let memory = || nodes.iter().map(|node| resident(node.pid())).sum::<u64>() >> 20;
    let write = |count| {
        for n in 0..count {
            let put = node.request("PUT", &format!("{path}/keys/new/{n}"), "v");
            assert_eq!(put.unwrap().status, 200);
        }
    };
    let before = memory();
    let open = |n: usize| {
        let list = format!("{path}/list?prefix=/big&keys_only={}", n % 2 == 1);
        let mut stream = http::stream(&node.url(), &list, "").unwrap();
        stream.read_exact(&mut [0; 16]).unwrap();
        stream
    };
    let end = format!("{{\"end\":{{\"count\":{},\"next\":null}}}}", parts * 500);
    let finish = |stream| {
        assert!(
            http::tail(stream).contains(&end),
            "the listing is incomplete"
        );
    };
    let stalled: Vec<_> = (0..20).map(open).collect();
    write(100);
    // In the time that this listing takes, the stalled ones could have buffered their results.
    finish(open(0));
    let mut peak = memory();
    std::thread::scope(|scope| {
        for stream in stalled {
            scope.spawn(|| finish(stream));
        }
        write(scale(10, 1_000));
        peak = peak.max(memory());
    });
    let grown = peak.saturating_sub(before);
    assert!(grown <= scale(80, 256), "20 listings took {grown} MiB");
}
