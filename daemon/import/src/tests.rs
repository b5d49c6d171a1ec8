use std::io;

use super::*;

/// Entries as `key=value`, errors as `error: ...`, then warnings.
fn transcript(reader: impl FnOnce(Sink<'_>) -> Report) -> Vec<String> {
    let mut lines = Vec::new();
    let report =
        reader(&mut |item| {
            match item {
                Ok(entry) => lines.extend(entry.values.iter().map(|value| {
                    format!("{}={}", entry.key, String::from_utf8_lossy(&value.bytes))
                })),
                Err(error) => lines.push(format!("error: {error}")),
            }
            ControlFlow::Continue(())
        });
    lines.extend(report.notes.iter().map(ToString::to_string));
    lines.extend(report.incomplete);
    lines
}

fn import_with(input: impl AsRef<[u8]>, change: impl FnOnce(&mut Options)) -> Vec<String> {
    let mut options = Options::default();
    change(&mut options);
    transcript(|sink| read(&mut input.as_ref(), &options, sink))
}

fn import(input: impl AsRef<[u8]>) -> Vec<String> {
    import_with(input, |_| {})
}

#[test]
fn formats_are_detected_in_utf8_and_utf16_with_any_line_end() {
    for text in [
        "{\"key\":\"/a\",\"value\":\"é, x\"}\n\n{\"Value\":\"007\",\"Key\":\"b\"}",
        r#"[{"key":"a","value":"é, x"},{"key":"b","encoding":"base64","value":"MDA3"},]"#,
        r#"[{"key":"a","flags":"0","value":"w6ksIHg="},{"key":"b","flags":0,"value":"MDA3"}]"#,
        r#"{"count":2,"header":{},"kvs":[{"key":"YQ==","value":"w6ksIHg="},{"key":"Yg==","value":"MDA3"}]}"#,
        "key,value\na,\"é, x\"\n  \nb,007",
        "sep=;\nVALUE ;Key;\né, x;a;\n;;\n007;b;\n",
        "key; value\na; é, x\nb; 007\n",
        "key\tvalue\tencoding\na\té, x\t\nb\tMDA3\tbase64\n",
        "/a,\"é, x\"\n/b,007\n",
    ] {
        for (mark, end) in [("", "\n"), ("\u{feff}", "\r\n"), ("", "\r")] {
            let text = format!("{mark}{}", text.replace('\n', end));
            let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
            for bytes in [
                text.clone().into_bytes(),
                utf16(u16::to_le_bytes),
                utf16(u16::to_be_bytes),
            ] {
                assert_eq!(import(bytes), ["/a=é, x", "/b=007"], "{text}");
            }
        }
    }
}

#[test]
fn other_json_values_keep_their_digits_and_field_order() {
    assert_eq!(
        import(
            r#"{"key":"a","value":{ "z": [1.10, 123456789012345678901], "a": "\" } " }} {"key":"b","value":null}"#
        ),
        [
            r#"/a={"z":[1.10,123456789012345678901],"a":"\" } "}"#,
            "/b=null"
        ]
    );
}

#[test]
fn everything_left_out_is_reported() {
    assert_eq!(
        import(
            r#"[{"key":"a","flags":7,"value":"","namespace":"n"},{"key":"a/","flags":0,"value":null}]"#
        ),
        [
            "/a=",
            "line 1, record 1: Consul flags not imported",
            "line 1, record 1: field \"namespace\" not imported",
            "line 1, record 2: empty folder marker skipped"
        ]
    );
    assert_eq!(
        import(
            r#"{"header":{},"kvs":[{"key":"YQ==","value":"eA==","lease":5}],"more":true,"count":9}"#
        ),
        [
            "/a=x",
            "error: line 1: etcd has 8 more keys than the input, which was exported with a limit; pass --allow-incomplete to accept that",
            "line 1, record 1: etcd lease not imported, so the key will not expire"
        ]
    );
    assert_eq!(
        import("Title\n\nkey,value,owner\na, 1 ,me\nb,2,you\n,,us\n"),
        [
            "/a= 1 ",
            "/b=2",
            "line 1: row above the header skipped",
            "line 4: column 3 (\"owner\") not imported (and 2 more)"
        ]
    );
}

#[test]
fn collisions_name_both_positions() {
    let input = "key,value\napp,1\napp/,2\n";
    let lines = import(input);
    assert_eq!(lines.len(), 2);
    assert!(lines[1].starts_with("error: line 3: key \"app/\" collides with line 2"));
    let replaced = [
        "/app=1",
        "/app=2",
        "line 3: /app replaces the value from line 2",
    ];
    assert_eq!(
        import_with(input, |options| options.allow_collisions = true),
        replaced
    );
    assert_eq!(import(input.replace('/', "")), replaced);
}

#[test]
fn errors_name_the_position_field_and_cause_but_not_the_value() {
    let cases: &[(&[u8], &str)] = &[
        (br#"{"value":"secret"}"#, "line 1: field \"key\": missing"),
        (b"\n[\n\"secret\"]", "line 3, record 1: not an object"),
        (
            br#"{"key":"a","value":"secret","value":1}"#,
            "field \"value\": given twice",
        ),
        (
            br#"{"key":"a","value":"secret","flags":0}"#,
            "field \"value\": not base64",
        ),
        (
            br#"{"key":"a","value":"","expires_ms":"secret"}"#,
            "field \"expires_ms\": expected a time",
        ),
        (
            br#"{"key":"a","value":"secret\ud800"}"#,
            "unpaired surrogate",
        ),
        (
            br#"{"key":"a","siblings":[{}]}"#,
            "sibling 1: field \"value\": missing",
        ),
        (br#"[{"key":"a","value":1}"#, "truncated"),
        (b"{\"key\":\"a\",\"value\":\"\xe9\"}", "--charset"),
        (
            b"key,value\r\na,\"1\r\n2\"\r\n\r\n..,secret\r\n",
            "line 5: key \"..\"",
        ),
        (
            b"key,value\na,\"secret\nb,2\n",
            "line 2: column 2: unclosed",
        ),
        (
            b"key,value\na,\"secret\nb,\"2\"\n",
            "line 2: column 2: unclosed",
        ),
        (
            b"key,value,\na,1,secret\n",
            "line 2: column 3: the table has only 2",
        ),
        (b"key,value\na\n", "line 2: column \"value\": missing"),
        (
            b"key,value\na,\xe9\n",
            "line 2: column \"value\": the text is not UTF-8",
        ),
        (
            br#"{"key":"a","value":"secret!","flags":1}"#,
            "pass --format json",
        ),
        (br#"{"key":"a","value":1,}"#, "trailing comma"),
        (b"key,value,Value\n", "several columns"),
        (b"name,secret\n", "add a header row"),
        (b"/a;secret,2\n", "add a header row"),
        (
            b"\xff\xfe\n\0\0\xd8",
            "line 2: the text is not valid UTF-16LE",
        ),
        (b"PK\x03\x04", "save the sheet as CSV"),
        (b" \n", "the input is empty"),
        (
            br#"{"key":"a","value":"secret","encoding":"hex"}"#,
            "expected utf8 or base64",
        ),
        (br#"{"db":{"password":"secret"}}"#, "pass --flatten"),
        (b"db:\n  password: secret\n", "YAML; pass --flatten"),
        (b"[db]\npassword = secret\n", "TOML or INI"),
        (b"a = 1\n[db]\npassword = secret\n", "TOML or INI"),
        (b"<?xml secret", "XML"),
        (
            b"A=1\nB=\"secret\"\n",
            "line 2: this line means different things",
        ),
    ];
    for (input, expected) in cases {
        let lines = import(input);
        let found = lines
            .iter()
            .any(|line| line.starts_with("error: ") && line.contains(expected));
        assert!(
            found && !lines.concat().contains("secret"),
            "{expected}: {lines:?}"
        );
    }
}

#[test]
fn options_override_detection() {
    let lines = import_with(b"Name,City\na,Z\xfcrich", |options| {
        options.charset = "windows-1252".parse().ok();
        options.key_column = Some("name".into());
        options.value_column = Some("city".into());
        options.prefix = Prefix::parse("old/").unwrap();
    });
    assert_eq!(lines, ["/old/a=Zürich"]);
    let input = r#"[{"key":"a","flags":0,"value":"text"}]"#;
    assert_eq!(
        import_with(input, |options| options.format = Some(Format::Json))[0],
        "/a=text"
    );
}

#[test]
fn endless_record_stops_at_the_limit() {
    for start in ["key,value\na,\"", "[{\"key\":\""] {
        let mut input = start.as_bytes().chain(io::repeat(b'x'));
        let lines = transcript(|sink| read(&mut input, &Options::default(), sink));
        assert!(lines[0].contains("exceeds the limit"), "{lines:?}");
    }
}

#[test]
fn directory_import_reads_files_and_reports_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    std::fs::create_dir_all(root.join("a/empty")).unwrap();
    std::fs::write(root.join("a/.b c"), "x\n").unwrap();
    std::fs::write(root.join("big"), vec![0; MAX_VALUE_BYTES + 1]).unwrap();
    std::os::unix::fs::symlink(root, root.join("loop")).unwrap();
    let lines = transcript(|sink| read_directory(root, &Options::default(), sink));
    let mut lines: Vec<_> = lines
        .iter()
        .map(|line| line.replace(root.to_str().unwrap(), ""))
        .collect();
    lines.sort();
    assert_eq!(
        lines,
        [
            "/a/.b c=x\n",
            "/a/empty: empty directory skipped",
            "/loop: symbolic link skipped",
            "error: /big: the value has 1048577 bytes, the limit is 1048576; store it with `kvdb file put`"
        ]
    );
}

fn sample(name: &str) -> String {
    let corpus =
        Path::new(&std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("../../fuzz/corpus/import");
    std::fs::read_to_string(corpus.join(name)).unwrap()
}

#[test]
fn truncated_json_is_never_taken_for_complete() {
    for name in ["consul", "etcd", "export"] {
        let input = sample(name);
        let input = input.trim_end().as_bytes();
        for length in 0..=input.len() {
            let text = import(&input[..length]).concat();
            let flagged = text.contains("error: ") || text.contains("incomplete");
            assert_eq!(flagged, length < input.len(), "{name} at {length}: {text}");
        }
    }
}

#[test]
fn export_or_salvage_file_that_is_cut_at_any_byte_is_an_error_unless_allowed() {
    for name in ["marked-export", "salvage"] {
        let input = sample(name);
        let first_line = input.find('\n').unwrap();
        let input = input.trim_end().as_bytes();
        for length in 0..=input.len() {
            let text = import(&input[..length]).concat();
            assert_eq!(
                text.contains("error: "),
                length < input.len(),
                "{name} at {length}: {text}"
            );
        }
        for length in first_line..input.len() {
            let allowed = import_with(&input[..length], |options| options.allow_incomplete = true);
            let text = allowed.concat();
            assert!(
                text.starts_with("/a=") && text.contains("cut short") && !text.contains("error: "),
                "{name} at {length}: {text}"
            );
        }
    }
}

#[test]
fn only_the_first_record_shows_that_the_input_was_saved() {
    let marked = sample("marked-export");
    for (input, expected) in [
        (marked.clone(), true),
        (format!("[{}]", marked.replace('\n', ",")), true),
        (sample("salvage"), true),
        (sample("export"), false),
        (marked.replace(r#""kvdb_export":true,"#, ""), false),
    ] {
        let mut found = Vec::new();
        read(&mut input.as_bytes(), &Options::default(), &mut |entry| {
            found.push(entry.unwrap().is_saved);
            ControlFlow::Continue(())
        });
        found.dedup();
        assert_eq!(found, [expected], "{input}");
    }
}

#[test]
fn conflict_keeps_every_value_even_if_its_winner_was_edited() {
    let export = sample("marked-export");
    assert_eq!(import(&export), ["/a=é", "/b=won", "/b=lost"]);
    assert_eq!(
        import(export.replace(r#"],"value":"won""#, r#"],"value":"edited""#)),
        ["/a=é", "/b=edited", "/b=won", "/b=lost"]
    );
    assert_eq!(
        import(r#"[{"key":"ann","value":"x","siblings":["bob"]}]"#),
        [
            "/ann=x",
            "line 1, record 1: field \"siblings\" not imported"
        ]
    );
}

fn import_file(name: &str, input: &str) -> Vec<String> {
    import_with(input, |options| options.file_name = Some(name.into()))
}

#[test]
fn env_files_follow_shell_quoting_without_expansion() {
    let input =
        "# x\nexport A=1 # x\nB = a#b\nC='\\n #'\nD=\"1\\n\\\"\r\n2\" # x\nE=${A}\nF=\nG g\nH='x";
    let expected = [
        "/A=1",
        "/B=a#b",
        "/C=\\n #",
        "/D=1\n\"\n2",
        "/E=${A}",
        "/F=",
        "error: line 9: expected NAME=value",
        "error: line 10: the quote is never closed",
        "line 7: ${...} is stored as written, not expanded",
    ];
    assert_eq!(import_file(".env.local", input), expected);
    assert_eq!(import("A=1\nB=x y\n"), ["/A=1", "/B=x y"]);
}

#[test]
fn properties_follow_java() {
    let input =
        "! x\na = \"1\" \nb/c: Z\\u00fc\\ud83d\\ude00\nd\\ e\\=  1, \\\n   #2\nf\ng=\\\\\nh=\\user";
    let expected = [
        "/a=\"1\" ",
        "/b/c=Zü😀",
        "/d e==1, #2",
        "/f=",
        "/g=\\",
        "error: line 8: invalid \\u escape; write a backslash as \\\\",
    ];
    assert_eq!(import_file("x.properties", input), expected);
    assert_eq!(import("! x\na=1\nb: x y\n"), ["/a=1", "/b=x y"]);
}

#[test]
fn env_file_without_a_telling_name_is_never_read_as_properties() {
    for (input, line) in [
        ("HOST=db # primary\nPASS='s3cret'\nDEBUG\n", 1),
        ("export A=1\nexport B=2\nunset C\n", 1),
        ("A=1\nunset C\n", 2),
        ("A=1\nDEBUG\n", 2),
        ("A=1\nB='open\n", 2),
        ("A=1\nB: 'x'\n", 2),
        ("A: 1\nB=x # y\n", 2),
    ] {
        let error = format!("error: line {line}: this line means different things");
        for lines in [import(input), import_file("settings.sh", input)] {
            assert!(
                lines.len() == 1 && lines[0].starts_with(&error),
                "{input}: {lines:?}"
            );
        }
    }
}

#[test]
fn env_files_may_have_bare_names_and_escaped_single_quotes() {
    assert_eq!(
        import_file(".env", "DEBUG\nA='it\\'s'\nB='C:\\' # x\nexport A # a=b\n"),
        [
            "/A=it's",
            "/B=C:\\",
            "line 1: name without a value skipped (and 1 more)"
        ]
    );
}

#[test]
fn yaml_is_read_as_compose_and_pyyaml_read_it() {
    let cases: &[(&str, &[&str])] = &[
        (
            "check:\n  test: [\n    \"CMD\",\n    \"true\",\n  ]\n",
            &["/check/test/0=CMD", "/check/test/1=true"],
        ),
        ("a:\n  b: {\n  'c': 'x\n  y'\n  }\n", &["/a/b/c=x y"]),
        ("\"<<\": {a: 1}\nb: <<\n", &["/<</a=1", "/b=<<"]),
        ("a: |\n  x\nb: |\n  y", &["/a=x\n", "/b=y"]),
        (
            "a: &a\nb: *a\nc: !!str\nd: ''\n",
            &["/a=", "/b=", "/c=", "/d="],
        ),
    ];
    for (input, expected) in cases {
        assert_eq!(
            import_with(input, |options| options.flatten = true),
            *expected
        );
    }
}

const DOCUMENTS: &str = "{\"_id\":\"a\",\"price\": 1.10}\n{\"_id\":\"b\",\"colour\":\"red\"}\n";

fn import_documents(input: &str) -> Vec<String> {
    import_with(input, |options| options.key_field = Some("_id".into()))
}

#[test]
fn documents_are_stored_whole_under_their_key_field() {
    let stored = [
        r#"/a={"_id":"a","price":1.10}"#,
        r#"/b={"_id":"b","colour":"red"}"#,
    ];
    assert_eq!(import_documents(DOCUMENTS), stored);
    assert_eq!(
        import_documents(&format!("[{}]", DOCUMENTS.replace('\n', ","))),
        stored
    );
    assert_eq!(
        import_documents(r#"{"_id":{"$oid":"5f1a"},"header":1} {"_ID":"x","_id":70}"#),
        [
            r#"/5f1a={"_id":{"$oid":"5f1a"},"header":1}"#,
            r#"/70={"_ID":"x","_id":70}"#
        ]
    );
    for (input, cause) in [
        (r#"{"id":"a"}"#, "missing"),
        (r#"{"_id":null}"#, "expected a string or a number"),
        (r#"{"_id":{"a":1}}"#, "expected a string or a number"),
        (r#"{"_id":"a","_id":"b"}"#, "given twice"),
        (
            r#"{"_id":"a","n":1}{"_id":"a","n":2}"#,
            "choose a field that is unique",
        ),
        ("[1]", "not an object"),
        ("_id,name\na,b", "--key-column"),
        ("```json\n{}", "code fence"),
        ("// note\n{}", "comments are not supported"),
    ] {
        let last = import_documents(input).pop().unwrap();
        assert!(
            last.starts_with("error: ") && last.contains(cause),
            "{input}: {last}"
        );
    }
}

#[test]
fn couchdb_export_gives_the_documents_of_its_rows() {
    let export = sample("couchdb");
    let stored = [
        r#"/tea={"_id":"tea","price":3.10}"#,
        r#"/jam={"_id":"jam"}"#,
    ];
    assert_eq!(import_documents(&export), stored);
    let page = export.replace(r#""total_rows":2"#, r#""total_rows":9"#);
    assert_eq!(
        import_documents(&page)[2],
        "the input has only 2 of CouchDB's 9 rows"
    );
    assert!(import(&export)[0].contains("pass --key-field _id"));
    for length in 0..export.trim_end().len() {
        let last = import_documents(&export[..length]).pop().unwrap();
        assert!(last.starts_with("error: "), "{length}: {last}");
    }
    let rows =
        r#"{"offset":0,"rows":[{"value":{"deleted":true},"doc":null},{"id":"a","value":{}}]}"#;
    let lines = import_documents(rows);
    assert!(lines[0].contains("record 2") && lines[0].contains("include_docs=true"));
    assert_eq!(lines[1], "line 1, record 1: deleted document skipped");
    let document = r#"{"total_rows":0,"rows":[],"_id":"a"}"#;
    assert_eq!(import_documents(document), [format!("/a={document}")]);
}

#[test]
fn error_for_wrapped_documents_says_how_to_select_them() {
    for (input, filter) in [
        (
            r#"{"docs":[{"_id":"a"}],"by":{"_id":"b"},"n":1}"#,
            ".docs[]",
        ),
        (r#"{"hits":{"hits":[{"_id":"a"}]}}"#, ".hits.hits[]"),
        (r#"{"results":[{"doc":{"_id":"a"}}]}"#, ".results[].doc"),
        (r#"[{"doc":{"_id":"a"}}]"#, ".[].doc"),
        (r#"{"x":{"_id":"a"},"y":{"_id":"b"}}"#, ".[]"),
        (r#"{"my-docs":[{"_id":"a"}]}"#, r#"."my-docs"[]"#),
    ] {
        let lines = import_documents(input);
        let advice = format!("`jq -c '{filter}'`");
        assert!(lines.len() == 1 && lines[0].ends_with(&advice), "{lines:?}");
    }
    assert!(!import_documents(r#"{"it's":[{"_id":"a"}]}"#)[0].contains("jq"));
}

#[test]
fn documents_are_merged_neither_by_advice_nor_by_flattening() {
    let advice = import(DOCUMENTS).concat();
    assert!(
        advice.contains("--key-field") && !advice.contains("--flatten"),
        "{advice}"
    );
    for input in [DOCUMENTS, "_id: a\n---\n_id: b\n"] {
        let lines = import_with(input, |options| options.flatten = true);
        assert!(
            lines
                .iter()
                .any(|line| line.contains("error: ") && line.contains("/_id would replace")),
            "{lines:?}"
        );
        assert!(!lines.contains(&"/_id=b".to_owned()));
    }
    let names: Vec<_> = (0..300).map(|number| format!("\"n{number}\":1")).collect();
    let wide = import(format!("{{{}}}", names.join(",")));
    assert!(
        wide.len() == 1 && wide[0].contains("pass --flatten"),
        "{wide:?}"
    );
}

#[test]
fn table_without_a_header_takes_columns_by_number() {
    let by_number = |input: &str, no_header| {
        import_with(input, |options| {
            options.key_column = Some("2".into());
            options.value_column = Some("1".into());
            options.no_header = no_header;
        })
    };
    assert_eq!(by_number("a, b\tx\nc\ty\n", true), ["/x=a, b", "/y=c"]);
    assert_eq!(by_number("sep=;\na;x\n", true), ["/x=a"]);
    assert_eq!(by_number("a\tx\nb\ty\tnote\n", true)[..2], ["/x=a", "/y=b"]);
    assert_eq!(by_number("#fff,white\n", true), ["/white=#fff"]);
    assert_eq!(
        by_number("# codes\n#name\tcode\nChad\tTD\n", true)[0],
        "/TD=Chad"
    );
    assert_eq!(by_number("a;x\n", false)[0], "/x=a");
    assert_eq!(by_number("1,2\n3,4\n", true), ["/2=1", "/4=3"]);
    let named = by_number("1,2\n3,4\n", false);
    assert!(
        named[0] == "/4=3" && named[1].contains("--no-header"),
        "{named:?}"
    );
    assert!(by_number("a,b;c\n", true)[0].contains("ambiguous"));
    assert!(by_number("a\n", true)[0].contains("fewer than 2 columns"));
}

#[test]
fn nested_configuration_has_one_key_per_leaf() {
    let flatten = |input: &str| import_with(input, |options| options.flatten = true);
    let leaves = [
        "/db/port=1.10",
        "/db/hosts/0=a",
        "/db/hosts/1=no",
        "/x=null",
    ];
    assert_eq!(
        flatten(r#"{"db": {"port": 1.10, "hosts": ["a", "no"]}, "x": null}"#),
        leaves
    );
    assert_eq!(
        flatten("db:\n  port: 1.10\n  hosts: [a, no]\nx: null\n"),
        leaves
    );
    assert_eq!(
        flatten("a: &a {x: 1, y: 2}\nb:\n  <<: *a\n  y:\n  z: ~\nc: []\n"),
        [
            "/a/x=1",
            "/a/y=2",
            "/b/y=",
            "/b/z=~",
            "/b/x=1",
            "line 6: empty object or array skipped"
        ]
    );
    let levels = (1..40).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]", n - 1));
    let bomb = format!("a0: &a0 x\n{}", levels.collect::<Vec<_>>().join("\n"));
    for (input, cause) in [
        (bomb.as_str(), "too large"),
        (&"[".repeat(10_000), "nesting exceeds"),
        (&"- ".repeat(10_000), "nesting exceeds"),
        ("a: &a [*a]", "its own parent"),
        ("a: [1", "invalid YAML"),
    ] {
        let lines = flatten(input);
        assert!(lines.len() == 1 && lines[0].contains(cause), "{lines:?}");
    }
}

#[test]
fn foreign_fields_are_ignored_with_a_warning() {
    for field in [
        r#""encoding":"string""#,
        r#""encoding":7"#,
        r#""flags":["x"]"#,
        r#""flags":null"#,
    ] {
        let lines = import(format!(r#"[{{"key":"a",{field},"value":"x"}}]"#));
        assert!(lines.len() == 2 && lines[0] == "/a=x", "{lines:?}");
    }
}

#[test]
fn consul_export_with_damaged_first_flags_names_them() {
    for flags in ["null", r#""none""#] {
        let input = format!(
            r#"[{{"key":"a","flags":{flags},"value":"eA=="}},{{"key":"b","flags":0,"value":"eA=="}}]"#
        );
        let lines = import(&input);
        assert_eq!(lines[..2], ["/a=eA==", "/b=eA=="]);
        assert!(
            lines
                .iter()
                .any(|it| it.contains(r#"field "flags" is not a number"#)),
            "{lines:?}"
        );
    }
}

#[test]
fn paged_etcd_export_is_complete_and_empty_input_can_be_allowed() {
    let pages = r#"{"kvs":[{"key":"YQ==","value":"eA=="}],"more":true,"count":2}
        {"kvs":[{"key":"Yg==","value":"eA=="}],"count":1}"#;
    assert_eq!(import(pages), ["/a=x", "/b=x"]);
    let allowed = import_with("", |options| options.allow_incomplete = true);
    assert_eq!(allowed, ["the input is empty"]);
}

#[test]
fn tsv_quotes_are_kept_on_request() {
    let input = "key\tvalue\na\t\"x\"\nb\t\"a\" and \"b\"\n";
    let kept = import_with(input, |options| options.keep_quotes = true);
    assert_eq!(kept, ["/a=\"x\"", "/b=\"a\" and \"b\""]);
    assert!(import(input)[2].contains("line 2: quotes around a cell removed"));
}
