//! The two changes of leadership: `switch` from etcd to this cluster, and `back`. Each step is reported with its duration.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_realms::kv::source::Move;

use crate::desk::Order;
use crate::hub::{Hub, Result, ms};
use crate::{fence, follow, leases, proof, report};

/// How long an order waits for obstacles that pass by themselves.
const PREPARATION_MAX: Nanos = ms(30_000);
/// If etcd has not caught up by itself after this long, a return holds writes repeatedly, each time for `BRAKE`.
const BRAKE_AFTER: Nanos = ms(1000);
const BRAKE: Nanos = ms(500);
/// With a larger backlog of revisions, braking ends at once if it is hopeless. One hold says too little about a smaller one.
const BACKLOG_SMALL: u64 = 20_000;

const UNPROVEN: &str =
    "the proof has failed meanwhile, or a connection to etcd was lost; try again after the next proof";

/// Runs one step and reports its duration.
async fn step<T>(hub: &Hub, what: &str, task: impl Future<Output = Result<T>>) -> Result<T> {
    let begin = hub.now();
    let result = task.await.map_err(|why| format!("{what}: {why}"))?;
    hub.desk.step(what, hub.now().since(begin));
    Ok(result)
}

/// Waits until nothing stands in the way of this order.
async fn prepare(hub: &Hub, order: Order) -> Result<()> {
    let (end, brake_at) = (hub.now().plus(PREPARATION_MAX), hub.now().plus(BRAKE_AFTER));
    let mut has_braked = false;
    loop {
        let obstacles = report::obstacles(hub, order);
        if obstacles.is_empty() {
            return Ok(());
        }
        if hub.now() >= end || obstacles.iter().any(|obstacle| !obstacle.passes) {
            return Err(obstacles.into_iter().map(|obstacle| obstacle.text).collect::<Vec<_>>().join("\n"));
        }
        if matches!(order, Order::Back { .. })
            && hub.now() >= brake_at
            && report::lags_too_far(hub)
            && hub.work.borrow().fed.is_some()
        {
            if !std::mem::replace(&mut has_braked, true) {
                hub.desk.note(format!(
                    "etcd lags: until it has caught up, writes are held for {} ms at a time",
                    BRAKE.as_millis()
                ));
            }
            brake(hub, end).await?;
        } else {
            hub.sleep(ms(20)).await;
        }
    }
}

/// Lets a slower etcd catch up: holds writes for a moment, and then lets the held ones through. Fails if etcd cannot catch up by
/// `end` even so.
async fn brake(hub: &Hub, end: Nanos) -> Result<()> {
    let fed = || hub.work.borrow().fed.unwrap_or(0);
    let (before, revision) = (fed(), hub.commit(&Move::Return).await?.revision);
    let has_caught_up = hub.within(BRAKE, hub.until(|| fed() >= revision)).await.is_some();
    undo(hub).await?;
    let (done, left) = (fed().saturating_sub(before), revision.saturating_sub(fed()));
    if has_caught_up {
        hub.work.borrow_mut().lag = Some(Nanos(0));
    } else if left > BACKLOG_SMALL && left / done.max(1) > 4 * (end.since(hub.now()).0 / BRAKE.0) {
        return Err(format!("etcd is {left} revisions behind; lower the load until it has caught up"));
    }
    hub.sleep(ms(15)).await;
    Ok(())
}

/// If this fails, a new claim undoes the step.
async fn undo(hub: &Hub) -> Result<()> {
    hub.commit(&Move::Undo).await.map(drop).inspect_err(|_| hub.work.borrow_mut().owner = 0)
}

/// Runs the steps during which writes are held, and undoes them if they fail.
async fn hold_writes(hub: &Hub, pause_max: Nanos, steps: impl Future<Output = Result<()>>) -> Result<()> {
    let late = || {
        Err(format!(
            "it has not completed within {} ms; try again, or raise --max-pause-ms",
            pause_max.as_millis()
        ))
    };
    let Err(why) = hub.within(pause_max, steps).await.unwrap_or_else(late) else { return Ok(()) };
    undo(hub).await?;
    // The command that completes the steps may have been under way.
    Err(format!("{why}. This cluster is {} now", report::phase_name(hub.source().phase)))
}

/// Takes over from etcd, or rehearses that. Returns the time without writes.
pub async fn switch(hub: &Hub, order: Order) -> Result<Nanos> {
    let is_real = order != Order::Rehearse;
    let pause_max = if let Order::Switch { pause_max, .. } = order { pause_max } else { PREPARATION_MAX };
    step(hub, "checking etcd", async {
        let held = hub.chores.take(hub).await;
        hub.count_clients().await;
        drop(held);
        prepare(hub, order).await
    })
    .await?;
    let _held = hub.chores.take(hub).await;
    let result = take_over(hub, hub.best()?, is_real, pause_max).await;
    if hub.source().follows() {
        hub.work.borrow_mut().kept = None;
        if let (Ok(member), Err(_)) = (hub.best(), &result) {
            let fences = hub.source().fences;
            // The tasks of the phase go on trying.
            let _ = fence::lift(hub, member, fences).await;
            let _ = fence::unseal(hub).await;
        }
    }
    if !is_real {
        report::obstacles(hub, Order::SWITCH).into_iter().for_each(|obstacle| hub.desk.note(obstacle.text));
        if result.as_ref().is_ok_and(|pause| *pause > Order::PAUSE_MAX) {
            hub.desk.note("a switch that takes so long is undone, unless you raise --max-pause-ms".into());
        }
    }
    result
}

async fn take_over(hub: &Hub, member: usize, is_real: bool, pause_max: Nanos) -> Result<Nanos> {
    let contact = proof::proven(hub, member).ok_or(UNPROVEN)?;
    let seals = is_real && !hub.view().has_users;
    if seals {
        step(hub, "preparing the seal", fence::prepare_seal(hub, member)).await?;
    }
    // A lease that has expired on etcd, but is not revoked yet, would be revoked there as soon as the fence is lifted.
    step(hub, if is_real { "renewing all leases" } else { "copying all leases" }, async {
        follow::copy_compaction(hub, member).await?;
        let listed = leases::copy(hub, member).await?;
        if is_real {
            leases::keep(hub, &listed);
            hub.within(PREPARATION_MAX, leases::await_renewals(hub))
                .await
                .ok_or("etcd does not answer in time")?;
        }
        Ok(())
    })
    .await?;
    let begin = hub.now();
    hold_writes(hub, pause_max, async {
        step(hub, "holding writes", hub.commit(if is_real { &Move::Fence } else { &Move::Look })).await?;
        let number = hub.source().fences;
        let revision = match is_real {
            true => step(hub, "fencing etcd", fence::raise(hub, member, number)).await?,
            false => step(hub, "asking etcd in place of the fence", fence::pretend(hub, member)).await?,
        };
        step(hub, &format!("catching up to revision {revision}"), async {
            hub.until(|| hub.view().revision >= revision).await;
            Ok(())
        })
        .await?;
        step(hub, "copying the last leases", async {
            if !planted::is(Bug::SkipLastLeases) {
                let listed = leases::copy(hub, member).await?;
                is_real.then(|| leases::keep(hub, &listed));
            }
            follow::copy_compaction(hub, member).await?;
            match follow::has_same_users(hub, member).await? {
                true => Ok(()),
                false => Err("etcd's users have just changed; try again".to_owned()),
            }
        })
        .await?;
        if proof::proven(hub, member) != Some(contact) {
            return Err(UNPROVEN.into());
        }
        if seals {
            step(hub, "sealing etcd", fence::seal(hub, member)).await?;
            // The seal may end the watch, which is no longer needed.
            if hub.links.borrow().shared_id(member) != Some(contact.link) {
                return Err(UNPROVEN.into());
            }
        }
        let last = if is_real { Move::Lead { revision } } else { Move::Look };
        step(hub, "taking over", hub.commit(&last)).await.map(drop)
    })
    .await?;
    Ok(hub.now().since(begin))
}

/// Lets etcd lead again. Returns the time without writes.
pub async fn back(hub: &Hub, pause_max: Nanos) -> Result<Nanos> {
    step(hub, "waiting for etcd to catch up", prepare(hub, Order::BACK)).await?;
    let (member, begin) = (hub.best()?, hub.now());
    hold_writes(hub, pause_max, async {
        step(hub, "holding writes", hub.commit(&Move::Return)).await?;
        let revision = step(hub, "sending the last changes and leases", async {
            let number = hub.work.borrow().settles + 1;
            hub.work.borrow_mut().settles = number;
            Ok(hub.find(|| Some(hub.work.borrow().settled).filter(|settled| settled.0 >= number)).await.1)
        })
        .await?;
        step(hub, &format!("handing over at revision {revision}"), async {
            let is_same = hub.revision(member).await? == revision || planted::is(Bug::WriteWhileReturning);
            if !is_same || proof::proven(hub, member).is_none() {
                return Err("etcd's data is in doubt; try again after the next proof".into());
            }
            hub.commit(&Move::HandBack { revision }).await.map(drop)
        })
        .await
    })
    .await?;
    let opened = step(hub, "opening etcd to clients", fence::open(hub, member)).await;
    opened.map_err(|why| format!("{why}. etcd leads, and writes resume as soon as it answers"))?;
    Ok(hub.now().since(begin))
}
