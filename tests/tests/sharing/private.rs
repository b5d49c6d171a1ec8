//! `kvdb peer --private`, and the token file. `networks::homes::users` has a second user and the default ports.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use harness::{Node, Process, output, program, redis, stdout};

/// Starts the node with these arguments, and waits until it has written its files.
fn start(node: &mut Node, args: &[&str]) {
    let runs = node.log().matches("ready http").count();
    node.spawn_command(&mut node.server(args));
    node.wait_until("the line `ready`", |node| {
        node.log().matches("ready http").count() > runs
    });
}

/// A command of the user who runs the node.
fn owner(node: &Node, args: &[&str]) -> Command {
    let mut command = node.cli(args);
    command.env("KVDB_DATA_DIR", node.path("data"));
    command
}

fn token(node: &Node) -> String {
    let text = fs::read_to_string(node.path("data/token")).unwrap();
    text.trim().to_owned()
}

fn mode(node: &Node, name: &str) -> u32 {
    node.path(name).metadata().unwrap().permissions().mode() & 0o777
}

fn is_open(node: &Node) -> bool {
    node.get("/v1/status").unwrap().status != 401
}

#[test]
fn private_peer_serves_only_the_token_of_its_run_until_it_is_opened() {
    let mut node = Node::new(program());
    redis::enable(node.set("KVDB_LOG", "debug"));
    start(&mut node, &["peer", "--private"]);
    let first = token(&node);
    assert_eq!(mode(&node, "data/token"), 0o600);
    stdout(&mut owner(&node, &["put", "/diary", "mine"]));
    let refused = output(&mut node.cli(&["get", "/diary"]), "");
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is private"));
    let mut client = redis::Connection::to(&node);
    assert!(client.ask("GET diary").contains("NOAUTH"));
    assert!(
        client
            .ask(&format!("AUTH {first}; SET k v; GET k"))
            .ends_with('v')
    );
    let revoked = output(
        &mut owner(&node, &["token", "revoke", &first, "--force"]),
        "",
    );
    assert_eq!(revoked.status.code(), Some(2));

    // A second start fails, and leaves the files alone.
    assert_eq!(
        output(&mut node.server(&["peer"]), "").status.code(),
        Some(3)
    );
    assert_eq!(token(&node), first);

    for command in ["peer", "run"] {
        node.kill();
        start(node.set("KVDB_P2P_ALLOW", ""), &[command]);
        assert!(!is_open(&node) && token(&node) != first);
        let outdated = output(node.cli(&["get", "/diary"]).env("KVDB_TOKEN", &first), "");
        assert_eq!(outdated.status.code(), Some(2));
        assert_eq!(stdout(&mut owner(&node, &["get", "/diary"])), "mine");
    }
    let last = token(&node);
    stdout(&mut owner(&node, &["backup", "backup"]));
    node.stop();
    assert!(!node.path("data/token").exists());
    for secret in [first, last] {
        let mut search = Command::new("grep");
        search.args(["-r", &secret]).arg(node.dir.path());
        assert_eq!(search.status().unwrap().code(), Some(1));
    }

    for args in [&["peer", "--private", "false"][..], &["peer"]] {
        start(&mut node, args);
        assert!(is_open(&node));
        node.stop();
    }
    fs::remove_dir_all(node.path("data")).unwrap();
    stdout(&mut node.cli(&["restore", "backup", "data"]));
    start(&mut node, &["peer"]);
    assert!(!is_open(&node));
}

/// The head of the request that the owner's CLI sends to a listener.
fn request_to(listener: &TcpListener, node: &Node, servers: &str) -> String {
    let mut command = owner(node, &["get", "/diary", "--server", servers]);
    let _client = Process::spawn(&mut command);
    let (stream, _) = listener.accept().unwrap();
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    lines.take_while(|it| !it.is_empty()).collect()
}

#[test]
fn token_goes_to_no_other_server_and_not_to_the_port_of_a_dead_peer() {
    let mut node = Node::new(program());
    start(&mut node, &["peer", "--private"]);
    let secret = token(&node);
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other.local_addr().unwrap().to_string();
    assert!(!request_to(&other, &node, &address).contains(&secret));
    node.kill();
    assert_eq!(token(&node), secret);
    let successor = TcpListener::bind(("127.0.0.1", node.http)).unwrap();
    assert!(!request_to(&successor, &node, &node.url()).contains(&secret));
}

#[test]
fn console_link_has_no_token_if_the_node_knows_the_user() {
    let mut node = Node::new(program());
    start(&mut node, &["peer"]);
    let link = stdout(owner(&node, &["console", "--print"]).env_remove("KVDB_SERVER"));
    assert_eq!(link.trim(), format!("{}/ui/", node.url()));
}

#[test]
fn console_gets_the_token_from_a_private_file_instead_of_an_argument() {
    let mut node = Node::new(program());
    start(&mut node, &["peer", "--private"]);
    let link = format!("{}/ui/#token={}", node.url(), token(&node));
    assert_eq!(
        stdout(&mut owner(&node, &["console", "--print"])).trim(),
        link
    );
    for _ in 0..2 {
        let page = stdout(owner(&node, &["console"]).env("BROWSER", "echo"));
        assert!(fs::read_to_string(page.trim()).unwrap().contains(&link));
        assert_eq!(mode(&node, page.trim()), 0o600);
    }
    let other = stdout(node.cli(&["console"]).env("BROWSER", "echo"));
    assert_eq!(other.trim(), format!("{}/ui/", node.url()));
    let failed = output(owner(&node, &["console"]).env("BROWSER", "false"), "");
    assert!(String::from_utf8_lossy(&failed.stderr).contains("--print"));
    node.stop();
    assert_eq!(
        output(&mut owner(&node, &["console"]), "").status.code(),
        Some(3)
    );
}
