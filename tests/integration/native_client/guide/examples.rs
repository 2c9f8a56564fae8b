//! The code blocks of `docs/applications.md`, in their order.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{
    AsyncClient, Client, Compare, CompareOp, Config, Error, HistoryQuery, KeptLease, Node, Put,
    Range, Session, Status, Step, Target, Txn,
};

const TTL: Duration = Duration::from_secs(10);

pub fn connect(servers: &[&str]) -> Result<Client, Error> {
    let config = Config::new(servers.iter().copied()).exactly_once(Session::default());
    Client::connect(config)
}

/// Writes a key if `condition` holds. Returns whether it did.
fn put_if(
    client: &mut Client,
    condition: Compare,
    key: &[u8],
    value: &[u8],
) -> Result<bool, Error> {
    let put = Put { key: key.to_vec(), value: value.to_vec(), ..Put::default() };
    let node =
        Node { compares: vec![condition], then: vec![Step::Put(put)], otherwise: Vec::new() };
    let (has_succeeded, _) = client.txn(Txn { nodes: vec![node] })?;
    Ok(has_succeeded)
}

pub fn increment(client: &mut Client, key: &[u8]) -> Result<u64, Error> {
    loop {
        let old = client.get(key)?.unwrap_or_default(); // An absent key has revision 0.
        let count = old.value.try_into().map_or(0, u64::from_be_bytes) + 1;

        let target = Target::Mod(old.modified);
        let is_unchanged =
            Compare { key: key.to_vec(), end: Vec::new(), op: CompareOp::Equal, target };
        if put_if(client, is_unchanged, key, &count.to_be_bytes())? {
            return Ok(count);
        }
    }
}

pub type Services = BTreeMap<Vec<u8>, Vec<u8>>;

/// Calls `on_change` with all keys below `services/`, until it returns false.
pub fn follow_services(
    client: &mut Client,
    mut on_change: impl FnMut(&Services) -> bool,
) -> Result<(), Error> {
    loop {
        match follow_until_error(client, &mut on_change) {
            // Changes are missing, so read all keys again.
            Err(Error::Rejected(Status::Compacted)) => {}
            result => return result,
        }
    }
}

fn follow_until_error(
    client: &mut Client,
    on_change: &mut impl FnMut(&Services) -> bool,
) -> Result<(), Error> {
    let range =
        Range { key: b"services/".to_vec(), end: b"services0".to_vec(), ..Range::default() };
    let found = client.range(range.clone())?;
    let mut services: Services = found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();

    let revision = found.revision + 1;
    let watch = client.watch(HistoryQuery {
        key: range.key,
        end: range.end,
        revision,
        ..HistoryQuery::default()
    })?;
    while on_change(&services) {
        let Some(batch) = client.next_changes(watch, Duration::MAX)? else { continue };
        for change in batch.changes {
            match change.deleted {
                true => services.remove(&change.current.key),
                false => services.insert(change.current.key, change.current.value),
            };
        }
    }
    client.cancel_watch(watch)
}

/// The key exists until the returned lease is dropped or lost.
pub fn register(client: &mut Client, name: &str, address: &str) -> Result<KeptLease, Error> {
    let lease = client.keep_lease(TTL)?;
    let key = format!("services/{name}").into_bytes();
    client.put_with(Put { key, value: address.into(), lease: lease.id(), flags: 0 })?;
    Ok(lease)
}

/// Returns false if another holder has taken over.
pub fn write_report(client: &mut Client) -> Result<bool, Error> {
    let lock = client.lock(b"locks/report", TTL)?;
    for progress in ["started", "halfway", "done"] {
        lock.check()?; // Do not begin a step without the lock.
        if !put_if(client, lock.fence(), b"report", progress.as_bytes())? {
            return Ok(false);
        }
    }
    lock.release()?;
    Ok(true)
}

/// Runs `work` as the leader. Stops it if the leadership is lost.
pub async fn lead(
    client: &AsyncClient,
    address: &str,
    work: impl AsyncFnOnce(u64),
) -> Result<(), Error> {
    let election = client.election(b"elections/scheduler")?;
    let leadership = election.campaign(address.as_bytes(), TTL).await?;

    let lock = leadership.lock();
    let loss = async { Err(lock.lost().await) };
    let completion = async {
        work(lock.token()).await;
        Ok(())
    };
    futures_lite::future::or(loss, completion).await?; // With Tokio, use `select!`.
    leadership.resign().await
}

/// Waits until there is a leader, and returns its address.
pub async fn find_leader(client: &AsyncClient) -> Result<Vec<u8>, Error> {
    let mut observer = client.election(b"elections/scheduler")?.observe();
    loop {
        if let Some(leader) = observer.changed().await? {
            return Ok(leader.value);
        }
    }
}
