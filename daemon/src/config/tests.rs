use clap::{Args as _, FromArgMatches as _};

use super::*;
use crate::limits::{MAX_HISTORY_HOLDERS, MAX_HISTORY_SECONDS, MAX_SIZE_MIB, REBROADCAST_SECONDS};

fn parse_raw(text: &str, base: &Path) -> Result<Raw, String> {
    Settings::parse(text, base).map(Raw::from)
}

fn flags(line: &str) -> RunFlags {
    let command = RunFlags::augment_args(clap::Command::new("run").no_binary_name(true));
    RunFlags::from_arg_matches(&command.try_get_matches_from(line.split(' ')).unwrap()).unwrap()
}

fn is_toml(line: &str) -> bool {
    line.contains(" = ") || (line.starts_with('[') && line.ends_with(']'))
}

#[test]
fn uncommented_template_sets_every_setting() {
    let template = template(Path::new("data"));
    let lines: Vec<_> = template
        .lines()
        .map(|line| line.trim_start_matches("# "))
        .filter(|line| is_toml(line))
        .collect();
    for setting in Settings::parse(&lines.join("\n"), Path::new(""))
        .unwrap()
        .all()
    {
        assert!(setting.is_given(), "{}", setting.spec().key);
    }
}

#[test]
fn syntax_errors_name_what_pasting_left_behind() {
    for (line, cause) in [
        ("log =\u{a0}'info'", "no-break space U+00A0"),
        ("log = “info”", "curly quote"),
        ("\u{200b}log = 'info'", "invisible character U+200B"),
        ("```toml", "Markdown code fence"),
    ] {
        let text = format!("data_dir = '“\u{a0}'\n{line}\n");
        let error = Settings::parse(&text, Path::new("")).unwrap_err();
        assert!(
            error.starts_with("line 2") && error.contains(cause),
            "{error}"
        );
    }
}

#[test]
fn former_names_are_aliases() {
    let file = |text| parse_raw(text, Path::new(""));
    for raw in [
        file("[fleet]\nheartbeat_ms = 70\nretry_ms = 80").unwrap(),
        file("[fleet]\nbeat_ms = 70\nask_again_ms = 80").unwrap(),
        flags("--fleet-heartbeat-ms 70 --fleet-retry-ms 80").into_raw(),
        flags("--fleet-beat-ms 70 --fleet-ask-again-ms 80").into_raw(),
    ] {
        assert_eq!(
            (raw.fleet.beat_ms, raw.fleet.ask_again_ms),
            (Some(70), Some(80))
        );
    }
    assert_eq!(
        file("[fleet]\nbeat_ms = 70\nheartbeat_ms = 80").unwrap_err(),
        "line 3: fleet.heartbeat_ms: already set as fleet.beat_ms; remove one"
    );
}

#[test]
fn unknown_keys_and_wrong_types_are_reported_together() {
    let error =
        parse_raw("log = 1\nstore = 2\n[http]\nport = 3\n[htp]", Path::new("")).unwrap_err();
    for part in [
        "line 1: log: invalid type",
        "line 2: store: must be a section",
        "line 4: http.port: unknown key, expected one of listen, ",
        "line 5: htp: unknown key",
    ] {
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn log_is_silent_only_on_request() {
    for (given, used, warnings) in [
        ("", "info", 0),
        (" , ", "info", 0),
        ("WARNING", "warn", 0),
        ("debug, kvdb=warning", "debug,kvdb=warn", 0),
        ("hoarder", "hoarder", 0),
        ("off", "off", 0),
        ("verbose", "info,verbose", 1),
        ("kvbd=debug", "info,kvbd=debug", 1),
    ] {
        let settings = Settings::parse(&format!("data_dir = 'd'\nlog = {given:?}"), Path::new(""));
        let config = settings.unwrap().resolve().unwrap();
        assert_eq!(
            (config.base.log.as_str(), config.warnings.len()),
            (used, warnings)
        );
    }
    let layered = flags("--log=")
        .into_raw()
        .over(flags("--log=debug").into_raw());
    assert_eq!(layered.log.as_deref(), Some("debug"));
}

#[test]
fn file_errors_have_line_numbers_and_paths_are_relative_to_the_file() {
    let error = parse_raw(
        "durability = \"sync\"\n[http]\nlissten = \"x\"\n",
        Path::new("/etc"),
    )
    .unwrap_err();
    assert!(
        error.starts_with("line 3: ") && error.contains("lissten"),
        "{error}"
    );
    let error = parse_raw("[store]\nblock_cache_mib = -1\n", Path::new("/etc")).unwrap_err();
    assert!(error.starts_with("line 2: "), "{error}");
    let raw = parse_raw("data_dir = \"data\"\n", Path::new("/etc/kvdb")).unwrap();
    assert_eq!(raw.data_dir, Some(PathBuf::from("/etc/kvdb/data")));
}

#[test]
fn a_value_of_a_wrong_type_is_not_shown_since_it_may_be_a_secret() {
    let secret = "1234554321, expected 1234554321";
    for text in [
        format!("[http]\ntokens = {secret:?}\n"),
        format!("[[http.tokens]]\ntoken = \"a\"\nscopes = {secret:?}\n"),
        "[p2p]\nnetwork_key = 1234554321\n".to_owned(),
    ] {
        let error = parse_raw(&text, Path::new("")).unwrap_err();
        assert!(
            error.contains("invalid type, expected ") && !error.contains("1234554321"),
            "{error}"
        );
    }
}

quickcheck::quickcheck! {
    fn arbitrary_files_never_panic(at: usize, line: String, number: i64, cut: u16) -> bool {
        let template = template(Path::new("/var/lib/kvdb"));
        let mut lines: Vec<String> = template.lines().map(|line| line.trim_start_matches("# ").to_owned()).filter(|line| is_toml(line)).collect();
        let at = at % lines.len();
        let name = lines[at].split(" = ").next().unwrap_or_default().to_owned();
        lines[at] = if number % 3 == 0 { line.clone() } else { format!("{name} = {number}") };
        let mut text = lines.join("\n");
        let end = usize::from(cut) % (2 * text.len());
        text.truncate((0..=end.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0));
        for text in [text, line] {
            if let Ok(raw) = parse_raw(&text, Path::new("/nowhere")) {
                let _ = Config::resolve(raw);
            }
        }
        true
    }
}

#[test]
fn the_upper_layer_wins_and_lists_are_replaced() {
    let lower = parse_raw(
        "log = \"warn\"\ndatabases = [\"a\"]\n[p2p]\nnetwork_key_file = \"k\"\n",
        Path::new(""),
    )
    .unwrap();
    let flags = flags("--databases b, --p2p-network-key 00 --http-tokens read+write=secret=1");
    let both = flags.into_raw().over(lower);
    assert_eq!(
        (both.log.as_deref(), both.databases),
        (Some("warn"), Some(vec!["b".to_owned()]))
    );
    assert_eq!(
        (both.p2p.network_key.as_deref(), both.p2p.network_key_file),
        (Some("00"), None)
    );
    let token = RawToken {
        token: "secret=1".into(),
        scopes: vec!["read".into(), "write".into()],
    };
    assert_eq!(both.http.tokens, Some(vec![token]));
}

#[test]
fn a_loss_is_accepted_by_its_number_only() {
    let parse =
        |value: &str| parse_raw(&format!("[store]\naccept_loss = {value}\n"), Path::new(""));
    assert_eq!(parse("7").unwrap().store.accept_loss, Some(7));
    assert_eq!(parse("false").unwrap().store.accept_loss, None);
    assert!(parse("true").is_err() && parse("-1").is_err());
}

#[test]
fn template_contains_the_defaults() {
    let template = template(Path::new("/var/lib/kv \"db\""));
    let raw = parse_raw(&template, Path::new("/")).unwrap();
    assert_eq!(raw.data_dir, Some(PathBuf::from("/var/lib/kv \"db\"")));
    let written = Config::resolve(raw).unwrap();
    let bare = Raw {
        data_dir: Some(PathBuf::from("/var/lib/kv \"db\"")),
        ..Raw::default()
    };
    assert_eq!(
        format!("{written:?}"),
        format!("{:?}", Config::resolve(bare).unwrap())
    );
}

fn faults(text: &str) -> Vec<Fault> {
    Config::resolve(toml::from_str(text).unwrap())
        .err()
        .map_or_default(|error| error.0)
}

#[test]
fn all_faults_come_at_once_each_with_key_value_and_bounds() {
    let found = faults(
        r#"
        databases = ["ok", ".bad"]
        durability = "maybe"
        [http]
        listen = "localhost:7070"
        [p2p]
        listen = ["127.0.0.1:7071"]
        allow = ["nobody"]
        rebroadcast_seconds = 0
        network_key = "12"
        [store]
        block_cache_mib = 0
        max_wal_mib = 99999999999
        [history]
        holders = 1000
        max_mib = 20000
        [fleet]
        members = ["nobody"]
        holders = 6
        suspect_ms = 900
        quiet_ms = 86400001
        max_open_databases = 1024
        max_moving = 1025
        reserve_mib = 1073741825
        "#,
    );
    let keys: Vec<&str> = found.iter().map(|fault| fault.key).collect();
    let expected = [
        "data_dir",
        "databases",
        "durability",
        "http.listen",
        "fleet.members",
        "fleet.holders",
        "fleet.suspect_ms",
        "fleet.quiet_ms",
        "fleet.max_open_databases",
        "fleet.max_moving",
        "fleet.reserve_mib",
        "p2p.network_key",
        "p2p.listen",
        "p2p.allow",
        "p2p.rebroadcast_seconds",
        "store.block_cache_mib",
        "store.max_wal_mib",
        "history.holders",
        "history.max_mib",
    ];
    assert_eq!(keys, expected);
    let text = ConfigError(found).to_string();
    assert!(
        text.contains("p2p.rebroadcast_seconds = 0: must be from 1 to 3600"),
        "{text}"
    );
    assert!(
        text.contains("store.block_cache_mib = 0: must be from 1 to 1048576"),
        "{text}"
    );
    assert!(!text.contains("\"12\""), "a network key is never shown");
}

#[test]
fn every_number_at_its_ends_and_beyond() {
    let year = MAX_HISTORY_SECONDS;
    for (section, key, low, high) in [
        ("", "expiry_grace_seconds", 0, year),
        (
            "p2p",
            "rebroadcast_seconds",
            REBROADCAST_SECONDS.0,
            REBROADCAST_SECONDS.1,
        ),
        ("store", "block_cache_mib", 1, MAX_SIZE_MIB),
        ("store", "write_buffer_mib", 1, MAX_SIZE_MIB),
        ("store", "max_wal_mib", 1, MAX_SIZE_MIB),
        ("history", "holders", 0, MAX_HISTORY_HOLDERS),
        ("history", "min_age_seconds", 0, year),
        ("history", "interval_seconds", 0, year),
        ("history", "hard_mib", 1, MAX_SIZE_MIB),
    ] {
        let with = |number: u64| {
            let section = if section.is_empty() {
                String::new()
            } else {
                format!("[{section}]\n")
            };
            faults(&format!("data_dir = \"d\"\n{section}{key} = {number}\n"))
        };
        for good in [low, high] {
            assert!(with(good).is_empty(), "{key} = {good}: {:?}", with(good));
        }
        for bad in [low.checked_sub(1), Some(high + 1)].into_iter().flatten() {
            let text = ConfigError(with(bad)).to_string();
            assert!(
                text.contains(&format!("{key} = {bad}: must be from {low} to {high}")),
                "{text}"
            );
        }
    }
}

#[test]
fn only_loopback_is_open_without_tokens_and_bad_tokens_stop_the_start() {
    let open = "data_dir = \"d\"\n[http]\nlisten = \"0.0.0.0:7070\"\n";
    assert!(faults(open)[0].problem.contains("http.tokens"));
    let with = |token: &str, scopes: &str| {
        faults(&format!(
            "{open}[[http.tokens]]\ntoken = {token:?}\nscopes = {scopes}\n"
        ))
    };
    assert!(with("sixteen-bytes-at-least", "[\"read\"]").is_empty());
    for (token, scopes) in [
        ("", "[\"read\"]"),
        ("short", "[\"read\"]"),
        ("sixteen-bytes-at-least", "[]"),
        ("sixteen-bytes-at-least", "[\"all\"]"),
        ("sixteen-bytes-at-least", "[\"short\"]"),
    ] {
        let found = with(token, scopes);
        assert!(!found.is_empty(), "{token} {scopes}");
        assert!(
            found
                .iter()
                .all(|fault| fault.key == "http.tokens" && !fault.to_string().contains("short"))
        );
    }
}

const MEMBERS: [&str; 2] = [
    "12D3KooWGzBAoAtC4QRaWwqWnLkBqhEmjrmMbPpKUHDVSGgVFLjR",
    "12D3KooWPjceQrSwdWXPyLLeABRXmuqt69Rg3sBYbU1Nft9HyQ6X",
];

#[test]
fn only_members_are_let_in_unless_more_are_named_and_half_a_fleet_is_refused() {
    let fleet = |p2p: &str, fleet: &str| {
        let text = format!("data_dir = \"d\"\n[p2p]\n{p2p}\n[fleet]\n{fleet}\n");
        Config::resolve(toml::from_str(&text).unwrap())
    };
    let members = format!("members = {MEMBERS:?}");
    let config = fleet("", &members).unwrap();
    let allow = config.node.network.unwrap().allow.unwrap();
    assert_eq!(allow.len(), 2);
    assert_eq!(
        config
            .fleet
            .map(|fleet| (fleet.holders, fleet.options.members.len())),
        Some((2, 2))
    );
    let single = fleet("", "single = true").unwrap();
    assert_eq!(single.fleet.map(|fleet| fleet.holders), Some(1));
    assert_eq!(
        single.node.network.unwrap().allow.map(|allow| allow.len()),
        Some(0)
    );
    assert_eq!(fleet("", "members = []").unwrap().fleet, None);
    for (p2p, text, key) in [
        ("enabled = false", members.clone(), "p2p.enabled"),
        (
            &format!("allow = [{:?}]", MEMBERS[0]),
            members.clone(),
            "p2p.allow",
        ),
        ("", "holders = 2".to_owned(), "fleet.members"),
        ("", "single = true\nholders = 2".to_owned(), "fleet.holders"),
        ("", format!("{members}\nsingle = true"), "fleet.single"),
        ("", format!("{members}\nholders = 3"), "fleet.holders"),
        ("", format!("{members}\ndead_ms = 3000"), "fleet.dead_ms"),
        (
            "",
            format!("{members}\nindirect_ms = 6001"),
            "fleet.indirect_ms",
        ),
        (
            "",
            format!("{members}\nask_again_ms = 49"),
            "fleet.ask_again_ms",
        ),
        (
            "",
            format!("{members}\nleave_attempt_ms = 600001"),
            "fleet.leave_attempt_ms",
        ),
    ] {
        let faults = fleet(p2p, &text).unwrap_err().0;
        assert!(
            faults.iter().any(|fault| fault.key == key),
            "{p2p} {text}: {faults:?}"
        );
    }
}

#[test]
fn replication_can_be_turned_off() {
    let config =
        Config::resolve(toml::from_str("data_dir = \"d\"\n[p2p]\nenabled = false\n").unwrap())
            .unwrap();
    assert!(config.node.network.is_none());
}

#[test]
fn settings_that_cannot_take_effect_are_named() {
    let resolve = |text: &str| {
        let settings = Settings::parse(&format!("data_dir = 'd'\n{text}"), Path::new(""));
        settings.unwrap().resolve()
    };
    for (text, warning) in [
        (
            "[p2p]\nenabled = false\nupnp = true",
            "p2p.upnp has no effect without p2p.enabled = true",
        ),
        (
            "[redis]\ndatabases = ['a']",
            "redis.databases has no effect without redis.listen",
        ),
    ] {
        assert_eq!(resolve(text).unwrap().warnings, [warning]);
    }
    for (text, advice) in [
        (
            "[fleet]\nname = 'a'",
            "fleet.name; remove that setting, or use `kvdb peer`",
        ),
        (
            "[fleet]\nzone = 'a'",
            "fleet.zone; remove that setting, or use `kvdb up`",
        ),
    ] {
        let error = resolve(text).unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
}

#[test]
fn file_that_an_earlier_init_wrote_still_loads() {
    let read = |text| Settings::parse(text, "".as_ref());
    assert!(read("[p2p]\nopen_relay = false\n").is_ok());
    assert!(read("[p2p]\nopen_relays = false\n").is_err());
}
