//! Tests that replace certificates and revocation lists while the nodes are serving.

use testkit::{Signal, signal, wait_until};

use super::*;

/// Overwrites the certificate file and then the key file of `target` with those of `source`.
fn overwrite_credentials(target: &Credentials, source: &Credentials) {
    std::fs::copy(&source.cert, &target.cert).unwrap();
    std::fs::copy(&source.key, &target.key).unwrap();
}

#[test]
fn reloaded_files_apply_to_new_connections_and_invalid_files_are_ignored() {
    let tmp = temp_dir();
    let authority = Authority::new(tmp.path(), "ours");
    let [next_cert, ann_cert, bob_cert] = ["next", "ann", "bob"]
        .map(|name| authority.issue(name, &format!("/CN={name}"), &["127.0.0.1"], 10));
    let crl = authority.revoke(None);
    let (mut node, server_cert) = new_server(tmp.path(), &authority);
    node.set("tls-crl", crl.display()).spawn();
    let config = || authority.client_config(Some(&ann_cert));
    let fetch_status = || {
        http::request(node.address("admin"), Some(&config()), "GET /status", "", b"")
            .unwrap()
            .text()
    };
    let connect_as = |credentials: &Credentials| await_client(&node, &authority.ca, credentials);
    // A rejected client retries until its timeout.
    let is_rejected = |credentials: &Credentials| {
        connect(&node, &authority.ca, Some(credentials), Duration::from_millis(500)).is_err()
    };
    let mut clients = [&ann_cert, &bob_cert].map(connect_as);
    let mut assert_all_served =
        || clients.iter_mut().for_each(|client| client.put(b"key", b"value").map(drop).unwrap());
    assert!(fetch_status().contains("CN=server"));

    // The node detects a new certificate without a signal.
    overwrite_credentials(&server_cert, &next_cert);
    node.await_log("certificate of \"CN=next\"");
    let response = fetch_status();
    assert!(response.contains("CN=next") && !response.contains("CN=server"), "{response}");
    assert!(
        response.contains("revocation list") && response.contains("\"expires_at\":\"20"),
        "{response}"
    );
    assert_all_served();

    // After the revocation, Bob's new connections are rejected, but his existing connection stays
    // open.
    connect_as(&bob_cert);
    authority.revoke(Some(&bob_cert));
    signal(node.pid, Signal::HUP);
    wait_until("the node rejects the certificate", || {
        is_rejected(&bob_cert) && node.log().contains("has been revoked")
    });
    connect_as(&ann_cert);
    assert_all_served();

    // The node logs an error for a truncated revocation list, and keeps using the previous list.
    std::fs::write(&crl, "-----BEGIN X509 CRL-----\nMIIB").unwrap();
    node.await_log("keeps using the previous files");
    assert!(
        node.log().lines().any(|line| line.contains("ERROR") && line.contains("crl.pem")),
        "{}",
        node.log()
    );
    assert!(is_rejected(&bob_cert), "the list that was read before is forgotten");
    connect_as(&ann_cert);
    assert_all_served();
    let response = fetch_status();
    let (_, reload_errors) =
        response.split_once("\"reload_errors\":[\"").expect("the status names the invalid file");
    assert!(
        reload_errors.contains("crl.pem") && response.contains("revocation list"),
        "{response}"
    );
    authority.revoke(None);
    wait_until("the valid list is loaded", || fetch_status().contains("\"reload_errors\":[]"));
}

#[test]
fn a_member_with_a_revoked_certificate_is_disconnected_until_it_gets_a_new_one() {
    let dir = &temp_dir();
    let authority = Authority::new(dir, "ours");
    let (mut nodes, credentials) = new_cluster(dir, &authority);
    let crl = authority.revoke(None);
    nodes.iter_mut().for_each(|node| node.set("tls-crl", crl.display()).spawn());
    let mut third_client = await_client(&nodes[2], &authority.ca, &credentials[0]);
    wait_for("a write", || third_client.put(b"before", b"").ok());

    authority.revoke(Some(&credentials[2]));
    nodes[0].await_log("closing a link to a peer");
    nodes[1].await_log("closing a link to a peer");
    let mut first_client = await_client(&nodes[0], &authority.ca, &credentials[0]);
    wait_for("a write without the third node", || first_client.put(b"without", b"").ok());
    assert!(third_client.get(b"without").is_err(), "it still belongs to a majority");

    overwrite_credentials(&credentials[2], &authority.issue_node("again", 3));
    wait_for("the third node to rejoin", || third_client.get(b"without").ok().flatten());
}
