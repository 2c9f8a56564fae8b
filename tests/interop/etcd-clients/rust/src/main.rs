//! Tests the crate `etcd-client` against a server. Usage: `interop-etcd-client
//! HOST:PORT[,HOST:PORT...]`

use std::error::Error;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, EventType, GetOptions, LockOptions,
    PutOptions, ResignOptions, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, WatchFilterType,
    WatchOptions, WatchStream,
};

type Outcome = Result<(), Box<dyn Error>>;

/// The time limit for each check. It is long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(30);

macro_rules! ensure_eq {
    ($actual:expr, $expected:expr) => {
        // Use `match` instead of `let`, because it keeps alive any temporaries that the compared
        // values borrow from.
        match (&$actual, &$expected) {
            (actual, expected) if actual != expected => {
                return Err(format!("line {}: {actual:?} came, not {expected:?}", line!()).into());
            }
            _ => {}
        }
    };
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let hosts =
        std::env::args().nth(1).expect("usage: interop-etcd-client HOST:PORT[,HOST:PORT...]");
    let hosts: Vec<&str> = hosts.split(',').collect();
    let options = ConnectOptions::new().with_require_leader(true).with_connect_timeout(TIMEOUT);
    let client = Client::connect(&hosts, Some(options)).await.expect("no server responds");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is right").as_nanos();
    let mut has_failed = false;
    macro_rules! run {
        ($($check:ident)*) => {$(
            let root = format!("interop-{now:x}/{}/", stringify!($check));
            let started_at = Instant::now();
            let outcome = match tokio::time::timeout(TIMEOUT, $check(client.clone(), &root)).await {
                Ok(outcome) => outcome.map_err(|error| error.to_string()),
                Err(_) => Err(format!("it took longer than {TIMEOUT:?}")),
            };
            has_failed |= !report(stringify!($check), outcome, started_at);
        )*};
    }
    run!(keys transactions watches leases locks elections members);
    std::process::exit(has_failed.into());
}

fn report(name: &str, outcome: Result<(), String>, started_at: Instant) -> bool {
    match &outcome {
        Ok(()) => println!("ok rust {name} ({:.1} s)", started_at.elapsed().as_secs_f64()),
        Err(error) => println!("FAILED rust {name}: {error}"),
    }
    outcome.is_ok()
}

async fn keys(mut client: Client, root: &str) -> Outcome {
    let key = format!("{root}k");
    ensure_eq!(client.get(&*key, None).await?.count(), 0);
    let first_put = client.put(&*key, "one", None).await?;
    ensure_eq!(first_put.prev_key().is_none(), true);
    let second_put = client.put(&*key, "two", Some(PutOptions::new().with_prev_key())).await?;
    ensure_eq!(second_put.prev_key().map(|kv| kv.value().to_vec()), Some(b"one".to_vec()));
    let response = client.get(&*key, None).await?;
    let kv = &response.kvs()[0];
    ensure_eq!((kv.value_str()?, kv.version()), ("two", 2));
    ensure_eq!(kv.create_revision(), first_put.header().ok_or("no header")?.revision());
    ensure_eq!(kv.mod_revision(), second_put.header().ok_or("no header")?.revision());
    for n in 0..5 {
        client.put(format!("{root}{n}"), format!("{}", 9 - n), None).await?;
    }
    let sort_by_value = GetOptions::new()
        .with_prefix()
        .with_sort(SortTarget::Value, SortOrder::Descend)
        .with_limit(2);
    let response = client.get(root, Some(sort_by_value)).await?;
    ensure_eq!((response.count(), response.more()), (6, true));
    ensure_eq!(
        response.kvs().iter().map(|kv| kv.value_str()).collect::<Result<Vec<_>, _>>()?,
        ["two", "9"]
    );
    let deletion =
        client.delete(root, Some(DeleteOptions::new().with_prefix().with_prev_key())).await?;
    ensure_eq!((deletion.deleted(), deletion.prev_kvs().len()), (6, 6));
    Ok(())
}

async fn transactions(mut client: Client, root: &str) -> Outcome {
    let a = format!("{root}a");
    let b = format!("{root}b");
    let create_txn = Txn::new()
        .when([Compare::create_revision(&*a, CompareOp::Equal, 0)])
        .and_then([TxnOp::put(&*a, "1", None), TxnOp::get(&*a, None)])
        .or_else([TxnOp::get(&*a, None)]);
    let response = client.txn(create_txn.clone()).await?;
    ensure_eq!((response.succeeded(), response.op_responses().len()), (true, 2));
    let second_response = client.txn(create_txn).await?;
    ensure_eq!(second_response.succeeded(), false);
    let TxnOpResponse::Get(response) = &second_response.op_responses()[0] else {
        return Err("no range came".into());
    };
    ensure_eq!(response.kvs()[0].value_str()?, "1");
    let inner_txn = Txn::new()
        .when([Compare::value(&*a, CompareOp::Equal, "1")])
        .and_then([TxnOp::put(&*b, "2", None), TxnOp::delete(&*a, None)]);
    ensure_eq!(client.txn(Txn::new().and_then([TxnOp::txn(inner_txn)])).await?.succeeded(), true);
    ensure_eq!(client.get(&*a, None).await?.count(), 0);
    ensure_eq!(client.get(&*b, None).await?.kvs()[0].value_str()?, "2");
    Ok(())
}

/// Returns the type, key and value of each event in the next message that has events.
async fn events(
    stream: &mut WatchStream,
) -> Result<Vec<(EventType, String, String)>, Box<dyn Error>> {
    loop {
        let message = stream.message().await?.ok_or("the watch ended")?;
        if message.canceled() {
            return Err(format!("the watch was cancelled: {}", message.cancel_reason()).into());
        }
        let mut events = Vec::new();
        for event in message.events() {
            let kv = event.kv().ok_or("an event has no key")?;
            events.push((
                event.event_type(),
                kv.key_str()?.to_string(),
                kv.value_str()?.to_string(),
            ));
        }
        if !events.is_empty() {
            return Ok(events);
        }
    }
}

async fn watches(mut client: Client, root: &str) -> Outcome {
    let a = format!("{root}a");
    let b = format!("{root}b");
    let mut stream =
        client.watch(root, Some(WatchOptions::new().with_prefix().with_prev_key())).await?;
    let create_response = stream.message().await?.ok_or("the watch ended")?;
    ensure_eq!(
        (create_response.created(), create_response.canceled(), create_response.events().len()),
        (true, false, 0)
    );
    let first_revision = client.put(&*a, "1", None).await?.header().ok_or("no header")?.revision();
    client.txn(Txn::new().and_then([TxnOp::put(&*b, "2", None), TxnOp::delete(&*a, None)])).await?;
    ensure_eq!(events(&mut stream).await?, [(EventType::Put, a.clone(), "1".to_string())]);
    let txn_events = [
        (EventType::Put, b.clone(), "2".to_string()),
        (EventType::Delete, a.clone(), String::new()),
    ];
    ensure_eq!(events(&mut stream).await?, txn_events);
    stream.request_progress().await?;
    let progress = stream.message().await?.ok_or("the watch ended")?;
    ensure_eq!((progress.watch_id(), progress.events().len()), (-1, 0));
    ensure_eq!(progress.header().ok_or("no header")?.revision() > first_revision, true);
    stream.cancel(create_response.watch_id()).await?;
    ensure_eq!(stream.message().await?.ok_or("the watch ended")?.canceled(), true);

    // A second watch on the same stream starts at an earlier revision, and reports only deletions.
    let options =
        WatchOptions::new().with_prefix().with_start_revision(first_revision).with_watch_id(7);
    stream.watch(root, Some(options.with_filters([WatchFilterType::NoPut]))).await?;
    ensure_eq!(stream.message().await?.ok_or("the watch ended")?.watch_id(), 7);
    ensure_eq!(events(&mut stream).await?, [(EventType::Delete, a, String::new())]);
    Ok(())
}

async fn leases(mut client: Client, root: &str) -> Outcome {
    let lease = client.lease_grant(60, None).await?;
    ensure_eq!(lease.ttl(), 60);
    client.put(root, "1", Some(PutOptions::new().with_lease(lease.id()))).await?;
    ensure_eq!(client.get(root, None).await?.kvs()[0].lease(), lease.id());
    let (mut keeper, mut responses) = client.lease_keep_alive(lease.id()).await?;
    for _ in 0..3 {
        keeper.keep_alive().await?;
        let response = responses.message().await?.ok_or("the renewals ended")?;
        ensure_eq!((response.id(), response.ttl()), (lease.id(), 60));
    }
    let time_to_live = client.lease_time_to_live(lease.id(), None).await?;
    ensure_eq!((time_to_live.granted_ttl(), time_to_live.ttl() > 50), (60, true));
    ensure_eq!(client.leases().await?.leases().iter().any(|item| item.id() == lease.id()), true);
    client.lease_revoke(lease.id()).await?;
    ensure_eq!(client.get(root, None).await?.count(), 0);
    ensure_eq!(client.lease_keep_alive(lease.id()).await.is_err(), true);
    Ok(())
}

async fn locks(mut client: Client, root: &str) -> Outcome {
    let lease = client.lease_grant(60, None).await?.id();
    let lock = client.lock(root, Some(LockOptions::new().with_lease(lease))).await?;
    ensure_eq!(lock.key().starts_with(root.as_bytes()), true);
    let mut other_client = client.clone();
    let name = root.to_string();
    let waiting_task =
        tokio::spawn(
            async move { other_client.lock(name, None).await.map(|lock| lock.key().to_vec()) },
        );
    tokio::time::sleep(Duration::from_millis(300)).await;
    ensure_eq!(waiting_task.is_finished(), false);
    client.unlock(lock.key()).await?;
    client.unlock(waiting_task.await??).await?;
    Ok(())
}

async fn elections(mut client: Client, root: &str) -> Outcome {
    let lease = client.lease_grant(60, None).await?.id();
    let campaign = client.campaign(root, "one", lease).await?;
    let leader = campaign.leader().ok_or("no leader")?.clone();
    ensure_eq!(client.leader(root).await?.kv().ok_or("no leader")?.value_str()?, "one");
    let mut observer = client.observe(root).await?;
    ensure_eq!(
        observer.message().await?.ok_or("it ended")?.kv().ok_or("no leader")?.value_str()?,
        "one"
    );
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    ensure_eq!(client.leader(root).await.is_err(), true);
    Ok(())
}

async fn members(mut client: Client, _root: &str) -> Outcome {
    let members = client.member_list().await?;
    let status = client.status().await?;
    ensure_eq!(members.members().iter().any(|member| member.id() == status.leader()), true);
    ensure_eq!(status.version().split('.').all(|part| part.parse::<u32>().is_ok()), true);
    Ok(())
}
