//! Elections, their observers, and etcd's Election service.

use std::time::Duration;

use quorate_client::{Client, Delete, Error, Grant, Loss, Observer, Op};
use quorate_codecs::etcd::{CampaignRequest, LeaderRequest, LeaderResponse};
use quorate_codecs::protobuf::Message;
use testkit::etcd::EtcdClient;
use testkit::freezing_proxy::FreezingProxy;
use testkit::{TIMEOUT, put_op};

use super::{LONG_TTL, SingleNode, config_of};

fn next_value(observer: &mut Observer) -> Option<String> {
    observer.changed_within(TIMEOUT).unwrap().map(|kv| String::from_utf8(kv.value).unwrap())
}

#[test]
fn an_observer_sees_every_leader_and_value() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let election = node.client().election(b"chief").unwrap();
    let mut remote_client = Client::connect(config_of([proxy.address, node.address()])).unwrap();
    let mut observer = remote_client.election(b"chief").unwrap().observe();
    assert_eq!(next_value(&mut observer), None);
    assert_eq!(election.leader(), Ok(None));
    assert!(matches!(observer.changed_within(Duration::from_millis(10)), Err(Error::TimedOut(_))));

    let mut leadership = election.campaign(b"0", LONG_TTL).unwrap();
    assert!(election.try_campaign(b"never", LONG_TTL, Duration::ZERO).unwrap().is_none());
    std::thread::scope(|threads| {
        threads.spawn(|| election.campaign(b"second", LONG_TTL).unwrap().resign().unwrap());
        for n in 1..=50 {
            leadership.proclaim(n.to_string().as_bytes()).unwrap();
            if n == 25 {
                proxy.freeze();
            }
        }
        node.await_contenders("chief", 2);
        assert_eq!(election.leader().unwrap().unwrap().created, leadership.lock().token());
        leadership.resign().unwrap();
    });

    for n in 0..=50 {
        assert_eq!(next_value(&mut observer), Some(n.to_string()));
    }
    assert_eq!(next_value(&mut observer).unwrap(), "second");
    assert_eq!(next_value(&mut observer), None);
}

#[test]
fn an_observer_names_no_candidate_that_never_led() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let mut client = node.client();
    let puts: Vec<Op> = (0..3000).map(|n| put_op(format!("chief/{n:04}"), n.to_string())).collect();
    client.batch(&puts).unwrap();
    let mut remote_client = Client::connect(config_of([proxy.address, node.address()])).unwrap();
    let mut observer = remote_client.election(b"chief").unwrap().observe();
    assert_eq!(next_value(&mut observer).unwrap(), "0");

    // After the failover, the observer reads this deletion from the history, in several parts.
    proxy.freeze();
    client
        .delete_range(Delete { key: b"chief/".to_vec(), end: b"chief/2999".to_vec(), flags: 0 })
        .unwrap();
    assert_eq!(next_value(&mut observer).unwrap(), "2999");
}

#[test]
fn a_delayed_proclamation_does_not_replace_a_later_one() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let election = Client::connect(config_of([proxy.address, node.address()]))
        .unwrap()
        .election(b"chief")
        .unwrap();
    let mut leadership = election.campaign(b"first", LONG_TTL).unwrap();

    proxy.freeze_before(b"delayed");
    leadership.proclaim(b"delayed").unwrap();
    leadership.proclaim(b"last").unwrap();
    proxy.thaw();
    std::thread::sleep(Duration::from_millis(300));
    let mut client = node.client();
    client.put(b"barrier", b"").unwrap();
    assert_eq!(election.leader().unwrap().unwrap().value, b"last");

    client.delete(leadership.lock().key()).unwrap();
    assert_eq!(leadership.proclaim(b"deposed"), Err(Error::LeaseLost(Loss::Revoked)));
    assert_eq!(election.leader(), Ok(None));
}

#[test]
fn clients_of_etcd_take_part_in_an_election() {
    let node = SingleNode::start();
    let mut client = node.client();
    let mut etcd = EtcdClient::connect(node.server.address("etcd"), None).unwrap();
    let election = client.election(b"chief").unwrap();
    let leadership = election.campaign(b"native", LONG_TTL).unwrap();

    let request = LeaderRequest { name: b"chief".to_vec() }.encode_to_vec();
    let response = etcd.call("/v3electionpb.Election/Leader", &request).unwrap();
    assert_eq!(LeaderResponse::decode(&response[..]).unwrap().kv.unwrap().value, b"native");

    let (lease, _) = client.grant(Grant { lease: 0, ttl_s: LONG_TTL.as_secs() }).unwrap();
    let request =
        CampaignRequest { name: b"chief".to_vec(), lease, value: b"etcd".to_vec() }.encode_to_vec();
    std::thread::scope(|threads| {
        let candidate =
            threads.spawn(|| etcd.call("/v3electionpb.Election/Campaign", &request).unwrap());
        node.await_contenders("chief", 2);
        assert!(!candidate.is_finished());
        leadership.resign().unwrap();
    });
    assert_eq!(election.leader().unwrap().unwrap().value, b"etcd");
}
