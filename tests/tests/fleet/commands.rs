//! Commands with several steps continue at the next server when theirs dies.

use std::io::Read as _;
use std::net::TcpListener;
use std::thread;

use harness::wait_for;

use super::DemoFleet;

fn fleet(members: usize) -> DemoFleet {
    let mut fleet = DemoFleet::with_defaults(members);
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet
}

/// The URL of a server that dies on every request.
fn dying_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            drop(connection.read(&mut [0; 4_096]));
        }
    });
    url
}

#[test]
#[ignore = "slow"]
fn prefix_deletion_continues_when_its_server_is_killed() {
    const KEYS: u64 = 30_000;
    let mut fleet = fleet(3);
    fleet[1].import("/p", 0, KEYS.try_into().unwrap());
    fleet.wait_converged("demo");
    let servers = [0, 1, 2].map(|at| fleet[at].url()).join(",");
    let mut command = fleet[1].cli(&["rm", "-r", "/p", "--db", "demo", "--server", &servers]);
    let deletion = thread::spawn(move || command.output().unwrap());
    wait_for("the first deletes", || {
        fleet[1].state().is_some_and(|(keys, _)| keys < KEYS)
    });
    fleet[0].kill();
    let output = deletion.join().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fleet[2].client(&["count", "/p"]).stdout, b"0\n");
}

#[test]
#[ignore = "slow"]
fn commands_are_repeated_after_their_server_has_closed_the_connection() {
    let fleet = fleet(4);
    let servers = format!("{},{}", dying_server(), fleet[0].url());
    let run = |args: &[&str]| {
        let output = fleet[0].client(&[args, &["--server", &servers]].concat());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    fleet[0].import("/p", 0, 3);
    assert!(run(&["purge", "/p/000000"]).starts_with("deleted=1\n"));
    assert_eq!(run(&["rm", "-r", "/p"]), "deleted=2\n");
    // The first server may have deleted the keys, or forgotten the member.
    assert_eq!(run(&["rm", "-r", "/p"]), "deleted=0\n");
    for _ in 0..2 {
        run(&["members", "forget", &fleet.ids[3], "--yes"]);
    }
}
