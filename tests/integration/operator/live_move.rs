//! Tests of `quorate move`. Another quorate node acts as the source etcd.

use quorate_codecs::etcd::{AuthNameRequest, rpc};
use quorate_codecs::protobuf::Message;
use testkit::CLUSTER_ID;
use testkit::etcd::EtcdClient;

use super::*;

fn has_role(etcd: &mut EtcdClient, name: &str) -> bool {
    let response = etcd.call(rpc::ROLE_LIST.path, &[]).unwrap();
    String::from_utf8_lossy(&response).contains(name)
}

fn add_role(etcd: &mut EtcdClient, name: &str) {
    etcd.call(rpc::ROLE_ADD.path, &AuthNameRequest { name: name.into() }.encode_to_vec()).unwrap();
}

/// A leader takes the seal lock before its log records the switch, and releases the lock after the
/// log records the end. A crash at either point leaves only the lock's role.
#[test]
fn a_seal_lock_that_a_crash_has_left_is_released() {
    let dir = temp_dir();
    let mut source = Server::new(&dir.join("source"));
    source.listen("etcd").start();
    let mut target = Server::new(&dir.join("target"));
    target
        .set("cluster", CLUSTER_ID)
        .set("move-servers", format!("http://{}", source.address("etcd")));
    target.set("move-from", "etcd").listen("etcd").start();
    retry_until_output(&["move", "start", "--admin", &target.admin_address()], "");

    let own_lock = format!("quorate-move-{}", CLUSTER_ID[16..].trim_start_matches('0'));
    let foreign_lock = "quorate-move-ff";
    let mut etcd = EtcdClient::connect(source.address("etcd"), None).unwrap();
    target.kill();
    add_role(&mut etcd, &own_lock);
    add_role(&mut etcd, foreign_lock);
    target.start();
    wait_until("the lock is released", || !has_role(&mut etcd, &own_lock));

    add_role(&mut etcd, &own_lock);
    retry_until_output(
        &["move", "finish", "--detach", "--yes", "--admin", &target.admin_address()],
        "",
    );
    assert!(!has_role(&mut etcd, &own_lock));
    assert!(has_role(&mut etcd, foreign_lock));
}
