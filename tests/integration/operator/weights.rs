//! Tests that an operator can configure the weights of clients, and change them at run time.

use super::*;

#[test]
fn a_weight_changes_on_all_members_that_respond() {
    let cluster = Cluster::start();
    cluster.await_ready(&[1, 2, 3]);
    let file = cluster.file();
    let weight =
        |args: &[&str]| quorate(&[&["weight", "--cluster", path_str(&file)], args].concat());
    let rows = || Vec::from_iter(weight(&[]).stdout.lines().skip(1).map(words));
    assert_contains(&weight(&[]).stdout, &["All clients have the weight 1"]);

    assert!(weight(&["certificate CN=a&b,O=c", "0.5"]).status.success());
    assert_eq!(rows(), ["certificate CN=a&b,O=c 0.5 0.5 0.5"]);
    assert_contains(&weight(&["10.0.0.7", "0"]).stderr, &["from 0.01 to 100"]);
    assert_contains(&weight(&[&"a".repeat(5000), "2"]).stderr, &["at most 256 bytes"]);

    // The command needs no leader.
    cluster.kill(&[2, 3]);
    assert_contains(&weight(&["certificate CN=a&b,O=c", "2"]).stderr, &["except on node 2, 3"]);
    assert_eq!(rows()[0], "certificate CN=a&b,O=c 2");
}

#[test]
fn weights_come_from_the_configuration() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.path().join("data"));
    server.set("client-weights", "certificate CN=ann,O=acme=4").start();

    let output = run_ok(&["weight", "--admin", &server.address("admin").to_string()]);
    assert_eq!(output.lines().last().map(words).unwrap(), "certificate CN=ann,O=acme 4");

    let args = ["serve", "--data", path_str(dir.path()), "--client-weights", "10.0.0.7"];
    assert_contains(&quorate(&args).stderr, &["client-weights", "CLIENT=WEIGHT"]);
}

fn words(line: &str) -> String {
    Vec::from_iter(line.split_whitespace()).join(" ")
}
