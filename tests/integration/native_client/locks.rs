//! Leases and locks, also with lost responses and delayed writes.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_lite::future::{self, block_on};
use quorate_client::{AsyncClient, Client, Delete, Grant, Loss, Node, Op, Put, Txn};
use quorate_codecs::etcd::{LockRequest, LockResponse, UnlockRequest, rpc};
use quorate_codecs::protobuf::Message;
use testkit::etcd::EtcdClient;
use testkit::freezing_proxy::FreezingProxy;
use testkit::{Cluster, TIMEOUT, put_op, wait_for_ok, wait_until};

use super::{LONG_TTL, SingleNode, config_of};

/// A TTL that tests wait for.
const SHORT_TTL: Duration = Duration::from_secs(6);

fn is_free(client: &mut Client, name: &[u8]) -> bool {
    client.try_lock(name, LONG_TTL, Duration::ZERO).unwrap().is_some()
}

#[test]
#[ignore = "extended: outlasts two leases of six seconds"]
fn a_holder_reports_its_loss_before_its_lease_expires() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let lock =
        Client::connect(config_of([proxy.address])).unwrap().lock(b"job", SHORT_TTL).unwrap();
    assert_eq!(lock.lost(SHORT_TTL + Duration::from_secs(1)), None, "the lease renews itself");

    // The server gets one more renewal, but the client does not learn that.
    proxy.freeze_after(&lock.lease().id().to_le_bytes());
    wait_until("a renewal is sent", || proxy.is_frozen());
    let frozen_at = Instant::now();
    std::thread::scope(|threads| {
        let reporter = threads.spawn(|| lock.lost(TIMEOUT));
        let successor = node.client().lock(b"job", LONG_TTL).unwrap();
        assert!(reporter.is_finished(), "the old holder has not been told");
        assert!(Instant::now() >= lock.lease().expires_at());
        assert!(successor.token() > lock.token());
    });
    assert!(lock.lease().valid_until() < frozen_at + SHORT_TTL * 3 / 4);

    proxy.thaw();
    assert_eq!(lock.check(), Err(Loss::NotRenewed));
}

#[test]
fn a_late_acknowledgement_counts_from_its_request() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let lease =
        Client::connect(config_of([proxy.address])).unwrap().keep_lease(SHORT_TTL * 2).unwrap();

    proxy.freeze_after(&lease.id().to_le_bytes());
    wait_until("a renewal is sent", || proxy.is_frozen());
    let sent_before = Instant::now();
    let old_expiry = lease.expires_at();
    proxy.thaw();

    wait_until("the renewal is acknowledged", || lease.expires_at() > old_expiry);
    assert!(lease.expires_at() <= sent_before + lease.ttl());
}

#[test]
fn a_holder_learns_of_a_revocation_and_is_fenced() {
    let node = SingleNode::start();
    let mut client = node.client();
    for deletes_key in [false, true] {
        let lock = client.lock(b"job", LONG_TTL).unwrap();
        let fenced_txn =
            Txn { nodes: vec![Node { compares: vec![lock.fence()], ..Node::default() }] };
        assert!(client.txn(fenced_txn.clone()).unwrap().0);

        match deletes_key {
            true => _ = client.delete(lock.key()).unwrap(),
            false => _ = client.revoke(lock.lease().id()).unwrap(),
        }
        assert_eq!(lock.lost(TIMEOUT), Some(Loss::Revoked));
        assert!(!client.txn(fenced_txn).unwrap().0);
        lock.release().unwrap();
    }

    let lease = client.keep_lease(SHORT_TTL).unwrap();
    client.revoke(lease.id()).unwrap();
    assert!(lease.lost(TIMEOUT).is_some());
}

#[test]
fn delayed_writes_of_an_acquisition_do_no_harm() {
    let node = SingleNode::start();
    let mut other_client = node.client();
    let connect = |proxy: &FreezingProxy| {
        let mut client = Client::connect(config_of([proxy.address, node.address()])).unwrap();
        // This opens the connection for locks.
        client.keep_lease(LONG_TTL).unwrap().revoke().unwrap();
        client
    };
    let deliver = |proxy: &FreezingProxy| {
        proxy.thaw();
        // A delayed write that has no effect leaves no trace, so the test can only give it some
        // time.
        std::thread::sleep(Duration::from_millis(300));
        node.client().put(b"barrier", b"").unwrap();
    };

    // The key is created, but the response is lost.
    let proxy = FreezingProxy::start(node.address());
    proxy.freeze_after(b"job/");
    let lock = connect(&proxy).lock(b"job", LONG_TTL).unwrap();
    assert_eq!(node.contenders("job")[0].created, lock.token());
    lock.release().unwrap();

    // The creation of the key arrives after the release.
    let proxy = FreezingProxy::start(node.address());
    proxy.freeze_before(b"job/");
    connect(&proxy).lock(b"job", LONG_TTL).unwrap().release().unwrap();
    deliver(&proxy);
    assert_eq!(node.contenders("job"), []);

    // The release arrives after the same client has acquired the lock again.
    let proxy = FreezingProxy::start(node.address());
    let mut client = connect(&proxy);
    let lock = client.lock(b"job", LONG_TTL).unwrap();
    proxy.freeze();
    lock.release().unwrap();
    let lock = client.lock(b"job", LONG_TTL).unwrap();
    deliver(&proxy);
    assert!(!is_free(&mut other_client, b"job"));
    assert_eq!(lock.check(), Ok(()));
}

#[test]
fn a_contender_that_gives_up_leaves_the_queue() {
    let node = SingleNode::start();
    let client = block_on(AsyncClient::connect(node.config())).unwrap();
    let holder = block_on(client.lock(b"job", LONG_TTL)).unwrap();

    // The lock is not reentrant.
    assert!(
        block_on(client.try_lock(b"job", LONG_TTL, Duration::from_millis(50))).unwrap().is_none()
    );

    // Drop the future after each possible number of responses.
    for poll_count in 1..12 {
        let mut acquisition = Box::pin(client.lock(b"job", LONG_TTL));
        for _ in 0..poll_count {
            assert!(block_on(future::poll_once(&mut acquisition)).is_none());
            block_on(client.put(b"barrier", b"")).unwrap();
        }
    }
    node.await_contenders("job", 1);

    drop(holder);
    assert!(block_on(client.try_lock(b"job", LONG_TTL, Duration::ZERO)).unwrap().is_some());
}

#[test]
fn a_waiter_is_not_granted_the_lock_too_early() {
    let node = SingleNode::start();
    let mut client = node.client();
    let holder = client.lock(b"job", LONG_TTL).unwrap();
    let middle_key = b"job/middle";
    client.put(middle_key, b"").unwrap();

    std::thread::scope(|threads| {
        let waiter = threads.spawn(|| node.client().lock(b"job", LONG_TTL).unwrap());
        node.await_contenders("job", 3);

        // The waiter loses its own key, and must queue up again.
        let first_key = node.contenders("job").into_iter().max_by_key(|kv| kv.created).unwrap();
        client.revoke(first_key.lease).unwrap();
        node.await_contenders("job", 3);

        // Its predecessor leaves, but the holder stays.
        client.delete(middle_key).unwrap();
        std::thread::sleep(Duration::from_millis(300));
        assert!(!waiter.is_finished());

        holder.release().unwrap();
        assert!(waiter.join().unwrap().token() > first_key.created);
    });
}

#[test]
fn locks_work_among_deleted_keys_and_compactions() {
    let node = SingleNode::start();
    let mut client = node.client();
    // Deleted keys surround the contenders' keys, so a scan has several pages.
    let keys: Vec<String> = (0..6000).map(|n| format!("job/{:x}-{n}", n % 16)).collect();
    let delete_op =
        |key: &String| Op::Delete(Delete { key: key.clone().into(), ..Delete::default() });
    for keys in keys.chunks(500) {
        let ops: Vec<Op> =
            keys.iter().flat_map(|key| [put_op(key.clone(), ""), delete_op(key)]).collect();
        client.batch(&ops).unwrap();
    }

    let tokens = Mutex::new(Vec::new());
    let contend = || {
        let mut client = node.client();
        for _ in 0..5 {
            let lock = client.lock(b"job", LONG_TTL).unwrap();
            let mut tokens = tokens.try_lock().expect("two holders");
            tokens.push(lock.token());
            if tokens.len() > 30 {
                let revision = client.put(b"other", b"").unwrap();
                client.compact(revision).unwrap();
            } else {
                client.totals().unwrap();
            }
        }
    };
    std::thread::scope(|threads| (0..12).for_each(|_| _ = threads.spawn(contend)));

    let tokens = tokens.into_inner().unwrap();
    assert!(tokens.len() == 60 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
fn a_waiter_survives_a_compaction_while_it_is_disconnected() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let mut client = node.client();
    let holder = client.lock(b"job", LONG_TTL).unwrap();

    std::thread::scope(|threads| {
        let waiter = threads.spawn(|| {
            let mut client = Client::connect(config_of([proxy.address, node.address()])).unwrap();
            client.lock(b"job", LONG_TTL).unwrap()
        });
        node.await_contenders("job", 2);
        std::thread::sleep(Duration::from_millis(100));

        proxy.freeze();
        holder.release().unwrap();
        let revision = client.put(b"other", b"").unwrap();
        client.compact(revision).unwrap();
        assert_eq!(waiter.join().unwrap().check(), Ok(()));
    });
}

#[test]
fn a_lock_survives_the_failure_of_its_server() {
    let cluster = Cluster::start();
    let leader = cluster.leader();
    let mut nodes = cluster.nodes();
    nodes.sort_by_key(|node| node.id != leader);
    let mut client =
        Client::connect(config_of(nodes.iter().map(|node| node.address("native")))).unwrap();
    let lock = client.lock(b"job", Duration::from_secs(16)).unwrap();

    nodes[0].pause();
    let paused_at = Instant::now();
    wait_until("a renewal at another server", || {
        assert_eq!(lock.check(), Ok(()));
        lock.lease().expires_at() > paused_at + lock.lease().ttl()
    });

    lock.release().unwrap();
    assert!(
        wait_for_ok("a free lock", || client.try_lock(b"job", LONG_TTL, Duration::ZERO)).is_some()
    );
}

#[test]
fn native_locks_and_those_of_etcd_exclude_each_other() {
    let node = SingleNode::start();
    let mut client = node.client();
    let mut etcd = EtcdClient::connect(node.server.address("etcd"), None).unwrap();
    let (lease, _) = client.grant(Grant { lease: 0, ttl_s: LONG_TTL.as_secs() }).unwrap();
    let request = LockRequest { name: b"job".to_vec(), lease }.encode_to_vec();

    let holder = client.lock(b"job", LONG_TTL).unwrap();
    client
        .put_with(Put { key: b"attached".to_vec(), lease: holder.lease().id(), ..Put::default() })
        .unwrap();
    let response = std::thread::scope(|threads| {
        let waiter = threads.spawn(|| etcd.call(rpc::LOCK.path, &request).unwrap());
        node.await_contenders("job", 2);
        assert!(!waiter.is_finished());
        holder.release().unwrap();
        waiter.join().unwrap()
    });
    assert_eq!(client.get(b"attached"), Ok(None));

    assert!(!is_free(&mut client, b"job"));
    let key = LockResponse::decode(&response[..]).unwrap().key;
    etcd.call(rpc::UNLOCK.path, &UnlockRequest { key }.encode_to_vec()).unwrap();
    assert!(is_free(&mut client, b"job"));
}
