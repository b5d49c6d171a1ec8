//! The limits and the isolation of scripts. `tests/e2e` compares their results with Redis.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use harness::redis::{Connection, encode};
use harness::{Node, StopAtEnd, wait_for};

use super::alone;

fn eval(client: &mut Connection, source: &str) -> String {
    client.send(&encode(["EVAL", source, "1", "k"])).unwrap();
    client.receive().unwrap()
}

#[test]
fn script_beyond_a_limit_writes_nothing_even_inside_pcall() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for (body, cause) in [
        ("while true do end", "CPU time"),
        (
            "while true do pcall(function() while true do end end) end",
            "CPU time",
        ),
        ("('a'):rep(99):find(('a*'):rep(30) .. 'b')", "CPU time"),
        ("long:find(long:sub(5e5) .. 'b', 1, true)", "CPU time"),
        ("long:gsub('(b?)', ('%1'):rep(1e5))", "CPU time"),
        ("long:gmatch('.-b')()", "CPU time"),
        ("long:match(('a?'):rep(1e5))", "too complex"),
        ("while true do string.rep('', 2^31 - 1) end", "CPU time"),
        ("while true do local _ = long:upper() end", "wrote nothing"),
        (
            "local t = {} for i = 1, 5e4 do t[i] = long end table.sort(t)",
            "CPU time",
        ),
        ("table.insert({}, -2^31, 1)", "CPU time"),
        ("while true do redis.call('set', 'k', long) end", "CPU time"),
        ("long.dump()", "'dump' is undefined"),
        ("table.foreach({}, type)", "unsupported"),
        ("redis.setresp(3)", "unsupported"),
        ("redis.set_repl(0)", "unsupported"),
        ("return {map = {}}", "unsupported"),
        (
            "return long .. long .. long .. long .. long",
            "its result exceeds",
        ),
        ("long:rep(1e3)", "bytes of memory"),
        ("redis.pcall('get', 'other')", "not in KEYS"),
        ("redis.pcall('sadd', 'k', 1)", "unknown command 'sadd'"),
        ("redis.pcall('flushdb')", "unsupported in scripts"),
        ("redis.pcall('eval', '', 0)", "unsupported in scripts"),
    ] {
        let source = format!(
            "redis.call('set', 'k', 1); local long = ('a'):rep(1e6); return select(2, pcall(function() {body} end))"
        );
        let reply = eval(&mut client, &source);
        assert!(
            reply.starts_with("-REFUSED") && reply.contains(cause),
            "{body}: {reply}"
        );
        assert_eq!(client.ask("EXISTS k"), ":0", "{body}");
    }
    for (source, cause) in [
        ("local t = {} t[1] = t return t", "its result exceeds"),
        (
            "local t = {} for _ = 1, 30 do t = {t, t} end return t",
            "wrote nothing",
        ),
        (
            "local function f() string.gsub('a', 'a', f) end f()",
            "stack overflow",
        ),
        ("return unpack({}, -2^31, 2^31)", "too many results"),
        ("\x1bLua", "Error compiling"),
    ] {
        let reply = eval(&mut client, source);
        assert!(
            reply.starts_with('-') && reply.contains(cause),
            "{source}: {reply}"
        );
    }
    let replies = client.ask("INCR n; EVAL repeat\tuntil(false) 1 n; INCR n");
    assert!(
        replies.starts_with(":1; -REFUSED") && replies.ends_with("; :2"),
        "{replies}"
    );
    let garbage = "local s = ('x'):rep(1e6) for i = 1, 30 do local _ = s .. i end return 1";
    assert_eq!(eval(&mut client, garbage), ":1");
    // Too slow for a shared round.
    assert_eq!(
        eval(
            &mut client,
            "redis.call('incr', 'k') for _ = 1, 11e4 do end return redis.call('get', 'k')"
        ),
        "1"
    );
}

#[test]
fn script_sees_neither_the_host_nor_other_scripts() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for name in "io os debug package require dofile loadfile load loadstring getfenv newproxy coroutine print".split(' ') {
        assert!(eval(&mut client, &format!("return {name}")).ends_with("is undefined or unsupported"), "{name}");
    }
    assert_eq!(
        eval(
            &mut client,
            "string.kept = 1 rawset(_G, 'kept', 1) return kept"
        ),
        ":1"
    );
    assert_eq!(
        eval(
            &mut client,
            "return string.kept or rawget(_G, 'kept') or ('').err"
        ),
        "nil"
    );
}

#[test]
fn least_recently_used_script_is_evicted() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    let names: Vec<_> = (0..512)
        .chain([0, 512])
        .map(|n| client.ask(&format!("SCRIPT LOAD return({n})")))
        .collect();
    let commands = format!(
        "SCRIPT EXISTS {}; EVALSHA {} 0",
        names[..3].join(" "),
        names[2]
    );
    assert_eq!(client.ask(&commands), "[:1 :0 :1]; :2");
}

#[test]
fn refusal_names_the_line_of_the_script_and_is_counted() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for line in ["retrun(1)", "return redis.call('get', 'other')"] {
        let reply = eval(&mut client, &format!("redis.call('set', 'k', 1)\n\n{line}"));
        let start = "-REFUSED the script wrote nothing: user_script:3: '";
        assert!(reply.starts_with(start), "{line}: {reply}");
    }
    eval(&mut client, "error('own')");
    let series = r#"kvdb_http_requests_total{route="redis_eval",status="422"}"#;
    assert_eq!(node.metric(series), 2);
}

/// Each client repeats its command until `beside` returns, which can ask how many replies they have had.
fn repeat<T>(
    node: &Node,
    commands: &[&str],
    beside: impl FnOnce(&dyn Fn() -> usize) -> T,
) -> (T, Vec<String>) {
    let is_done = &AtomicBool::new(false);
    let replies = &Mutex::new(Vec::new());
    let result = std::thread::scope(|scope| {
        let _stop = StopAtEnd(is_done);
        for command in commands {
            let mut client = Connection::to(node);
            scope.spawn(move || {
                while !is_done.load(SeqCst) {
                    let reply = client.ask(command);
                    replies.lock().unwrap().push(reply);
                }
            });
        }
        beside(&|| replies.lock().unwrap().len())
    });
    (result, replies.lock().unwrap().clone())
}

#[test]
fn endless_script_does_not_hold_up_other_commands() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for (script, command, reply) in [
        ("EVAL repeat\tuntil(false) 1 k", "SET k 1", "+OK"),
        ("EVAL repeat\tuntil(false) 0", "HGET h f", "nil"),
    ] {
        let (count, errors) = repeat(&node, &[script], |stopped| {
            let mut count = 0;
            while stopped() < 4 {
                assert_eq!(client.ask(command), reply);
                count += 1;
            }
            count
        });
        // Behind the script, one command would finish for each of its calls.
        assert!(
            count > 3 * errors.len(),
            "{command}: {count} beside {errors:?}"
        );
    }
}

#[test]
fn slow_script_is_atomic_and_finishes_beside_writes_to_its_key_and_endless_scripts() {
    let node = alone(&[]);
    let source = "local n = redis.call('get', 'k') or 0 for _ = 1, 11e4 do end return redis.call('set', 'k', n + 1)";
    let mut commands = vec!["EVAL repeat\tuntil(false) 1 k"; 64];
    commands.push("INCR k");
    let mut client = Connection::to(&node);
    let (slow, replies) = repeat(&node, &commands, |_| {
        [(); 5].map(|()| eval(&mut client, source))
    });
    assert_eq!(slow, ["+OK"; 5]);
    let (counts, errors): (Vec<_>, Vec<_>) = replies.iter().partition(|it| it.starts_with(':'));
    assert_eq!(client.ask("GET k"), (counts.len() + 5).to_string());
    assert_eq!(errors.iter().find(|it| !it.contains("CPU time")), None);
}

#[test]
fn stopped_scripts_are_logged_at_a_limited_rate_without_their_text() {
    let node = alone(&[(
        "KVDB_HTTP_TOKENS",
        "read+write+admin=admin-token-for-tests,read+write=other-token-for-tests",
    )]);
    let mut client = Connection::to(&node);
    client.ask("AUTH admin-token-for-tests");
    let name = client.ask("SCRIPT LOAD repeat\tuntil(false)");
    client.ask(&format!("INCR k; EVALSHA {name} 1 k; EVALSHA {name} 0"));
    for n in 0..20 {
        eval(&mut client, &format!("return private_{n}"));
    }
    client.ask("AUTH other-token-for-tests");
    eval(&mut client, "return private_other");
    let log = wait_for("the log", || {
        Some(node.log()).filter(|log| log.matches("stopped a Redis").count() >= 17)
    });
    let lines: Vec<_> = log
        .lines()
        .filter(|it| it.contains("stopped a Redis"))
        .collect();
    assert_eq!((lines.len(), log.matches(&name).count()), (17, 1), "{log}");
    assert!(
        lines[0].contains(&name) && lines[0].contains("http.tokens[0]"),
        "{log}"
    );
    assert!(
        !log.contains("private_") && !log.contains("admin-token-for-tests"),
        "{log}"
    );
}

#[test]
#[ignore = "slow"]
fn many_endless_scripts_fail_with_their_cause_and_spare_other_tokens() {
    let tokens = "read+write=author-token-for-tests,read+write=other-token-for-tests";
    let node = alone(&[("KVDB_HTTP_TOKENS", tokens)]);
    // On the one thread that a small machine has for them, they take longer than the deadline.
    let script = |n| format!("s=('x'):rep(1e5) while {n} do s:upper() end").replace(' ', "\t");
    let commands: Vec<_> = (0..64)
        .map(|n| format!("AUTH author-token-for-tests; EVAL local\t{} 1 k", script(n)))
        .collect();
    let commands: Vec<_> = commands.iter().map(String::as_str).collect();
    let mut other = Connection::to(&node);
    other.ask("AUTH other-token-for-tests");
    let slow = "for _ = 1, 11e4 do end return redis.call('set', 'k', 1)";
    let ((), errors) = repeat(&node, &commands, |replies| {
        while replies() < commands.len() {
            assert_eq!(other.ask("SET k 1"), "+OK");
            assert_eq!(eval(&mut other, slow), "+OK");
        }
    });
    assert_eq!(errors.iter().find(|it| !it.contains("CPU time")), None);
}
