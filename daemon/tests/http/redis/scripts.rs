//! The limits and the isolation of scripts. `tests/e2e` compares their results with Redis.

use harness::redis::{Connection, encode};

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
fn refusal_names_the_line_of_the_script() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for line in ["retrun(1)", "return redis.call('get', 'other')"] {
        let reply = eval(&mut client, &format!("redis.call('set', 'k', 1)\n\n{line}"));
        let start = "-REFUSED the script wrote nothing: user_script:3: '";
        assert!(reply.starts_with(start), "{line}: {reply}");
    }
}
