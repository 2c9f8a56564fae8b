//! Rust's etcd-client against a server: interop-etcd-client HOST:PORT[,HOST:PORT...]

use std::error::Error;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, EventType, GetOptions, LockOptions,
    PutOptions, ResignOptions, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, WatchFilterType,
    WatchOptions, WatchStream,
};

type Outcome = Result<(), Box<dyn Error>>;

/// Long enough for a slow machine.
const PATIENCE: Duration = Duration::from_secs(30);

macro_rules! same {
    ($got:expr, $want:expr) => {
        // The compared value may be a part of a temporary: `match` keeps that alive.
        match (&$got, &$want) {
            (got, want) if got != want => {
                return Err(format!("line {}: {got:?} came, not {want:?}", line!()).into());
            }
            _ => {}
        }
    };
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let hosts = std::env::args().nth(1).expect("usage: interop-etcd-client HOST:PORT[,HOST:PORT...]");
    let hosts: Vec<&str> = hosts.split(',').collect();
    let options = ConnectOptions::new().with_require_leader(true).with_connect_timeout(PATIENCE);
    let client = Client::connect(&hosts, Some(options)).await.expect("no server responds");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is right").as_nanos();
    let mut failed = false;
    macro_rules! run {
        ($($check:ident)*) => {$(
            let root = format!("interop-{now:x}/{}/", stringify!($check));
            let began = Instant::now();
            let outcome = match tokio::time::timeout(PATIENCE, $check(client.clone(), &root)).await {
                Ok(outcome) => outcome.map_err(|why| why.to_string()),
                Err(_) => Err(format!("it took longer than {PATIENCE:?}")),
            };
            failed |= !tell(stringify!($check), outcome, began);
        )*};
    }
    run!(keys transactions watches leases locks elections members);
    std::process::exit(failed.into());
}

fn tell(name: &str, outcome: Result<(), String>, began: Instant) -> bool {
    match &outcome {
        Ok(()) => println!("ok rust {name} ({:.1} s)", began.elapsed().as_secs_f64()),
        Err(why) => println!("FAILED rust {name}: {why}"),
    }
    outcome.is_ok()
}

async fn keys(mut client: Client, root: &str) -> Outcome {
    let key = format!("{root}k");
    same!(client.get(&*key, None).await?.count(), 0);
    let first = client.put(&*key, "one", None).await?;
    same!(first.prev_key().is_none(), true);
    let second = client.put(&*key, "two", Some(PutOptions::new().with_prev_key())).await?;
    same!(second.prev_key().map(|kv| kv.value().to_vec()), Some(b"one".to_vec()));
    let found = client.get(&*key, None).await?;
    let kv = &found.kvs()[0];
    same!((kv.value_str()?, kv.version()), ("two", 2));
    same!(kv.create_revision(), first.header().ok_or("no header")?.revision());
    same!(kv.mod_revision(), second.header().ok_or("no header")?.revision());
    for n in 0..5 {
        client.put(format!("{root}{n}"), format!("{}", 9 - n), None).await?;
    }
    let by_value =
        GetOptions::new().with_prefix().with_sort(SortTarget::Value, SortOrder::Descend).with_limit(2);
    let found = client.get(root, Some(by_value)).await?;
    same!((found.count(), found.more()), (6, true));
    same!(found.kvs().iter().map(|kv| kv.value_str()).collect::<Result<Vec<_>, _>>()?, ["two", "9"]);
    let gone = client.delete(root, Some(DeleteOptions::new().with_prefix().with_prev_key())).await?;
    same!((gone.deleted(), gone.prev_kvs().len()), (6, 6));
    Ok(())
}

async fn transactions(mut client: Client, root: &str) -> Outcome {
    let (a, b) = (format!("{root}a"), format!("{root}b"));
    let create = Txn::new()
        .when([Compare::create_revision(&*a, CompareOp::Equal, 0)])
        .and_then([TxnOp::put(&*a, "1", None), TxnOp::get(&*a, None)])
        .or_else([TxnOp::get(&*a, None)]);
    let done = client.txn(create.clone()).await?;
    same!((done.succeeded(), done.op_responses().len()), (true, 2));
    let again = client.txn(create).await?;
    same!(again.succeeded(), false);
    let TxnOpResponse::Get(found) = &again.op_responses()[0] else { return Err("no range came".into()) };
    same!(found.kvs()[0].value_str()?, "1");
    let inner = Txn::new()
        .when([Compare::value(&*a, CompareOp::Equal, "1")])
        .and_then([TxnOp::put(&*b, "2", None), TxnOp::delete(&*a, None)]);
    same!(client.txn(Txn::new().and_then([TxnOp::txn(inner)])).await?.succeeded(), true);
    same!(client.get(&*a, None).await?.count(), 0);
    same!(client.get(&*b, None).await?.kvs()[0].value_str()?, "2");
    Ok(())
}

/// The next message that has events, as types, keys and values.
async fn events(stream: &mut WatchStream) -> Result<Vec<(EventType, String, String)>, Box<dyn Error>> {
    loop {
        let message = stream.message().await?.ok_or("the watch ended")?;
        if message.canceled() {
            return Err(format!("the watch was cancelled: {}", message.cancel_reason()).into());
        }
        let mut found = Vec::new();
        for event in message.events() {
            let kv = event.kv().ok_or("an event has no key")?;
            found.push((event.event_type(), kv.key_str()?.to_string(), kv.value_str()?.to_string()));
        }
        if !found.is_empty() {
            return Ok(found);
        }
    }
}

async fn watches(mut client: Client, root: &str) -> Outcome {
    let (a, b) = (format!("{root}a"), format!("{root}b"));
    let mut stream = client.watch(root, Some(WatchOptions::new().with_prefix().with_prev_key())).await?;
    let created = stream.message().await?.ok_or("the watch ended")?;
    same!((created.created(), created.canceled(), created.events().len()), (true, false, 0));
    let began = client.put(&*a, "1", None).await?.header().ok_or("no header")?.revision();
    client.txn(Txn::new().and_then([TxnOp::put(&*b, "2", None), TxnOp::delete(&*a, None)])).await?;
    same!(events(&mut stream).await?, [(EventType::Put, a.clone(), "1".to_string())]);
    let both = [(EventType::Put, b.clone(), "2".to_string()), (EventType::Delete, a.clone(), String::new())];
    same!(events(&mut stream).await?, both);
    stream.request_progress().await?;
    let progress = stream.message().await?.ok_or("the watch ended")?;
    same!((progress.watch_id(), progress.events().len()), (-1, 0));
    same!(progress.header().ok_or("no header")?.revision() > began, true);
    stream.cancel(created.watch_id()).await?;
    same!(stream.message().await?.ok_or("the watch ended")?.canceled(), true);

    // On the same stream: from an earlier revision on, deletions only.
    let late = WatchOptions::new().with_prefix().with_start_revision(began).with_watch_id(7);
    stream.watch(root, Some(late.with_filters([WatchFilterType::NoPut]))).await?;
    same!(stream.message().await?.ok_or("the watch ended")?.watch_id(), 7);
    same!(events(&mut stream).await?, [(EventType::Delete, a, String::new())]);
    Ok(())
}

async fn leases(mut client: Client, root: &str) -> Outcome {
    let lease = client.lease_grant(60, None).await?;
    same!(lease.ttl(), 60);
    client.put(root, "1", Some(PutOptions::new().with_lease(lease.id()))).await?;
    same!(client.get(root, None).await?.kvs()[0].lease(), lease.id());
    let (mut keeper, mut answers) = client.lease_keep_alive(lease.id()).await?;
    for _ in 0..3 {
        keeper.keep_alive().await?;
        let answer = answers.message().await?.ok_or("the renewals ended")?;
        same!((answer.id(), answer.ttl()), (lease.id(), 60));
    }
    let left = client.lease_time_to_live(lease.id(), None).await?;
    same!((left.granted_ttl(), left.ttl() > 50), (60, true));
    same!(client.leases().await?.leases().iter().any(|one| one.id() == lease.id()), true);
    client.lease_revoke(lease.id()).await?;
    same!(client.get(root, None).await?.count(), 0);
    same!(client.lease_keep_alive(lease.id()).await.is_err(), true);
    Ok(())
}

async fn locks(mut client: Client, root: &str) -> Outcome {
    let lease = client.lease_grant(60, None).await?.id();
    let held = client.lock(root, Some(LockOptions::new().with_lease(lease))).await?;
    same!(held.key().starts_with(root.as_bytes()), true);
    let mut other = client.clone();
    let name = root.to_string();
    let waiting = tokio::spawn(async move { other.lock(name, None).await.map(|held| held.key().to_vec()) });
    tokio::time::sleep(Duration::from_millis(300)).await;
    same!(waiting.is_finished(), false);
    client.unlock(held.key()).await?;
    client.unlock(waiting.await??).await?;
    Ok(())
}

async fn elections(mut client: Client, root: &str) -> Outcome {
    let lease = client.lease_grant(60, None).await?.id();
    let won = client.campaign(root, "one", lease).await?;
    let leader = won.leader().ok_or("no leader")?.clone();
    same!(client.leader(root).await?.kv().ok_or("no leader")?.value_str()?, "one");
    let mut seen = client.observe(root).await?;
    same!(seen.message().await?.ok_or("it ended")?.kv().ok_or("no leader")?.value_str()?, "one");
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    same!(client.leader(root).await.is_err(), true);
    Ok(())
}

async fn members(mut client: Client, _root: &str) -> Outcome {
    let members = client.member_list().await?;
    let status = client.status().await?;
    same!(members.members().iter().any(|member| member.id() == status.leader()), true);
    same!(status.version().split('.').all(|part| part.parse::<u32>().is_ok()), true);
    Ok(())
}
