"""What the command line tells a person."""

import re
import shlex
import signal
import subprocess
from pathlib import Path

from cluster import BINARY, ENVIRONMENT, TIMEOUT, Cluster, Node, program, run, wait_until


def terminal(node: Node, line: str) -> str:
    command = f"{shlex.quote(str(BINARY))} {line}; true"
    return run(program("script"), "-qec", command, "/dev/null", KVDB_SERVER=node.url)


def pair(cluster: Cluster, first: str, second: str) -> tuple[Node, Node]:
    a, b = cluster.peer(first), cluster.peer(second)
    b.cli("subscribe", a.cli("share", "default").strip(), "--merge")
    b.cli("put", "/k", "v", "--require", "2", "--deadline", "1m")
    return a, b


def test_terminal_names_peers_and_pipes_keep_their_ids(cluster: Cluster) -> None:
    laptop, phone = pair(cluster, "laptop", "phone")
    peer_id = phone.json("GET", "/v1/status")["peer_id"]
    lines = ["status", "peers", "peers --known default", "siblings /k", "history /k", "verify --from phone", "purge /k"]
    for line in lines:
        shown, piped = terminal(laptop, line), laptop.cli(*line.split())
        assert ("phone" in shown, peer_id in shown) == (True, False), shown
        assert ("phone" in piped, peer_id in piped) == (False, True), piped
    assert peer_id in laptop.cli("known-peers", "default")
    assert "is connected" in terminal(laptop, "peers --known default --forget phone")
    phone.kill()
    laptop.kill()
    laptop.start(command="peer")
    shown = terminal(laptop, "status")
    assert ("health ok" in shown, "default: phone is offline; " in shown, "DOWN" in shown) == (True, True, False), shown


def test_peers_with_one_name_are_told_apart(cluster: Cluster) -> None:
    a, b = pair(cluster, "twin", "twin")
    (name,) = re.findall(r"twin~\w+", terminal(a, "history /k"))
    a.cli("subscribers", "default", "--read-only", name)
    wait_until(lambda: b.json("GET", "subscribers")["right"] == "read")


def test_miss_names_the_database(node: Node) -> None:
    for line in ["get /k", "rm /k", "siblings /k", "resolve /k", "history /k", "ls", "tree", "conflicts", "rm -r /k"]:
        assert "in database default (select another with --db)" in terminal(node, line), line
    assert node.cli("conflicts") == ""


def test_mistaken_database_names_get_the_right_advice(cluster: Cluster) -> None:
    node = cluster.peer("laptop")
    assert "created notes as an empty database" in terminal(node, "share notes")
    assert "created" not in terminal(node, "share notes")
    for command in ["conflicts", "ls", "tree", "export", "rm -r"]:
        assert "use `--db notes`" in terminal(node, f"{command} notes"), command
    assert "--db other" not in terminal(node, "ls other")
    assert "`kvdb subscribe`" in terminal(node, "get /k --db note")


def test_removed_peer_is_told_in_its_list_of_subscribers(cluster: Cluster) -> None:
    laptop, phone = pair(cluster, "laptop", "phone")
    laptop.cli("subscribers", "default", "--remove", "phone")
    wait_until(lambda: "this node was removed" in terminal(phone, "subscribers default"))
    assert "copy is deleted" in terminal(phone, "unsubscribe default --force")


def test_sharing_commands_take_the_database_as_a_flag(cluster: Cluster) -> None:
    node = cluster.peer("laptop")
    for command in ["share", "tickets", "subscribers", "pause"]:
        assert node.cli(command, "--db", "notes")
    assert "required" in terminal(node, "unsubscribe")
    assert node.cli("--db", "other-*", "pause", "notes") == "database notes paused\n"


def test_misplaced_invitation_is_not_shown(node: Node) -> None:
    for line in ["up", "peer", "join", "", "up --fleet-expect"]:
        shown = terminal(node, f"{line} kvdb1_secret")
        assert ("kvdb1_secret" in shown, "KVDB_FLEET_JOIN" in shown) == (False, True), shown


def test_invitation_says_from_where_it_works(cluster: Cluster) -> None:
    first, _, _ = cluster.fleet(3)
    assert "only on the member's network, at 10.0.0.1;" in terminal(first, "invite --address 10.0.0.1")
    assert "only on" not in terminal(first, "invite --address 203.0.113.1")


def test_interrupted_write_reports_its_request_id(cluster: Cluster) -> None:
    laptop, phone = pair(cluster, "laptop", "phone")
    phone.kill()
    # A test that runs in the background inherits an ignored SIGINT.
    command = ["env", "--default-signal=INT", str(BINARY), "put", "/new", "v", "--require=2", "--deadline=1m"]
    with subprocess.Popen(command, env=ENVIRONMENT | {"KVDB_SERVER": laptop.url}, stderr=subprocess.PIPE) as put:
        wait_until(lambda: laptop.get("/new").ok)
        put.send_signal(signal.SIGINT)
        assert re.search(rb"may exist; retry with --request \w{32}", put.communicate(timeout=TIMEOUT)[1])
    assert put.returncode == -signal.SIGINT


def test_placement_shows_a_dead_holder(cluster: Cluster) -> None:
    first, _, third = cluster.fleet(3)
    assert first.cli("claims").startswith("claim ")
    third.kill()
    wait_until(lambda: re.search("2/3.*node-3 +dead", terminal(first, "placement")))


def test_only_writer_confirms_its_write_as_advised_once_it_has_a_subscriber(cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    ticket, put = laptop.cli("share", "default").strip(), "put /k v --if-absent --require 2 --deadline 1m"
    (request,) = re.findall(r"only writer.*(--request \w+)", terminal(laptop, put))
    phone.cli("subscribe", ticket, "--merge")
    assert "2 copies" in terminal(laptop, f"{put} {request}")


def test_recursive_delete_prints_a_command_that_undoes_it(cluster: Cluster) -> None:
    node = cluster.peer("laptop")
    node.cli("db", "create", "notes")
    prefix = "/it's $HOME\x1b"
    for value in "first", "second", "third":
        node.cli("put", f"{prefix}/a", value, "--db", "notes")
    node.cli("put", f"{prefix}/lock", "x", "--ttl", "1h", "--db", "notes")
    shown = terminal(node, f"rm -r {shlex.quote(prefix)} --db notes")
    assert "1 key has an expiry" in shown
    (arguments,) = re.findall(r"run: kvdb (undo .*?)\r?\n", shown)
    run(program("bash"), "-c", f"{shlex.quote(str(BINARY))} {arguments}")
    assert node.cli("get", f"{prefix}/a", "--db", "notes") == "third"
    assert re.search("deleted +5 B .*Z +laptop", terminal(node, "trash --db notes"))
    assert re.search("trash .* 3 values, back to ", terminal(node, "status"))


def test_typed_purge_asks_before_it_erases_other_keys_from_the_trash(cluster: Cluster) -> None:
    node = cluster.peer("laptop")
    node.cli("put", "/notes", "kept")
    node.cli("rm", "/notes")

    def typed(line: str, reply: str) -> subprocess.CompletedProcess[str]:
        command = [str(program("script")), "-qec", f"exec {shlex.quote(str(BINARY))} {line}", "/dev/null"]
        env = {**ENVIRONMENT, "KVDB_SERVER": node.url}
        return subprocess.run(
            command, env=env, input=reply, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )

    declined = typed("purge /typo", "n\n")
    assert (declined.returncode, "such as /notes" in declined.stdout) == (2, True), declined.stdout
    assert "kept" in node.cli("trash", "--json")
    assert typed("purge /notes", "n\n").returncode == 0
    assert node.cli("trash", "--json") == ""


def test_recursive_delete_promises_no_undo_without_a_trash(cluster: Cluster) -> None:
    node = cluster.add()
    node.flags += ["--store-trash", "false"]
    node.start()
    node.put("/a/1", b"")
    assert "undo" not in terminal(node, "rm -r /a")
    assert "trash off" in terminal(node, "status")


def test_get_and_put_warn_of_a_losing_value_although_output_is_redirected(node: Node, tmp_path: Path) -> None:
    lines = tmp_path / "lines.json"
    lines.write_text(
        '{"key": "/c", "siblings": [{"value": "a"}, {"value": "b"}]}'
        '{"key": "/equal", "siblings": [{"value": "a"}, {"value": "a"}]}'
    )
    node.cli("import", str(lines))
    file = shlex.quote(str(tmp_path / "value"))
    assert terminal(node, f"get /equal > {file}") == ""
    assert terminal(node, f"put /equal --file {file} > /dev/null") == ""
    assert "latest of 2 concurrent values" in terminal(node, f"get /c > {file}")
    assert "replaced 1 concurrent value" in terminal(node, f"put /c --file {file} > /dev/null")
    assert (node.cli("get", "/c"), node.cli("conflicts")) == ("a", "")
