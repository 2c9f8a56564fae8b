//! The leader's part: claims the move, and runs the tasks of its phase beside the operator's orders.

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_realms::kv::source::{Move, Phase};

use crate::hub::{Hub, Result, Work, ms};
use crate::{feed, fence, follow, leases, load, orders, proof};

/// The phases that share their tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Idle,
    /// With the number of the load.
    Loading(u64),
    Following,
    Feeding,
    /// This cluster leads, and the way back is closed.
    Closed,
}

fn stage(hub: &Hub) -> Stage {
    let source = hub.source();
    match source.phase {
        _ if hub.work.borrow().is_paused => Stage::Idle,
        Phase::None => Stage::Idle,
        Phase::Loading => Stage::Loading(source.loads),
        Phase::Following | Phase::Fencing => Stage::Following,
        _ if source.feeds() => Stage::Feeding,
        _ => Stage::Closed,
    }
}

pub async fn run(hub: &Hub) {
    loop {
        let epoch = hub.find(|| hub.view().leads).await;
        let deposed = async {
            hub.until(|| hub.view().leads != Some(epoch)).await;
            Err("this node is no longer the leader".to_owned())
        };
        if let Err(why) = or(deposed, lead(hub)).await {
            hub.desk.abandon(&why);
        }
        hub.work.take();
        hub.sleep(ms(20)).await;
    }
}

/// Returns when the claim is lost.
async fn lead(hub: &Hub) -> Result<()> {
    let phases = async {
        hub.until(|| hub.source().phase != Phase::None || hub.work.borrow().owner != 0).await;
        if hub.work.borrow().owner == 0 {
            claim(hub).await?;
        }
        let lost = async {
            hub.until(|| hub.work.borrow().owner == 0).await;
            Err("another node has taken over the move".to_owned())
        };
        let renewals = hub.repeat("renewing etcd's leases", ms(20), async || {
            // Finding the leases that are due takes longer if there are many.
            let kept = hub.work.borrow().kept.as_ref().map_or(0, |kept| kept.len() as u64);
            hub.sleep(Nanos(kept * 500)).await;
            leases::renew_due(hub).await
        });
        or(lost, endless(or(renewals, run_stages(hub)))).await
    };
    or(phases, endless(orders::run(hub))).await
}

/// Lets a task that never ends race with one that may fail.
async fn endless(task: impl Future<Output = ()>) -> Result<()> {
    task.await;
    Ok(())
}

/// Takes the move over from an earlier leader. Its switch or return is abandoned, which is always safe.
pub async fn claim(hub: &Hub) -> Result<()> {
    let _held = hub.chores.take(hub).await;
    hub.commit(&Move::Claim).await?;
    hub.commit(&Move::Undo).await.map(drop)
}

async fn run_stages(hub: &Hub) {
    loop {
        let current = stage(hub);
        {
            let work = &mut *hub.work.borrow_mut();
            let Work { owner, is_paused, doubts, settles, .. } = *work;
            let kept = work.kept.take().filter(|_| current == Stage::Feeding);
            let lags = std::mem::take(&mut work.lags);
            *work = Work { owner, is_paused, doubts: doubts + 1, settles, kept, lags, ..Work::default() };
        }
        tracing::info!("move: {}", crate::report::phase_name(hub.source().phase));
        or(hub.until(|| stage(hub) != current), run_stage(hub, current)).await;
    }
}

async fn run_stage(hub: &Hub, stage: Stage) {
    let clients = hub.repeat("", ms(5000), async || {
        let _held = hub.chores.take(hub).await;
        hub.count_clients().await;
        Ok(())
    });
    match stage {
        Stage::Idle => std::future::pending().await,
        // The seal keeps others out. If it is gone, the operator has opened etcd on purpose.
        Stage::Closed if !hub.source().password.is_empty() => std::future::pending().await,
        Stage::Loading(_) => {
            hub.repeat("loading", ms(0), async || {
                let result = load::run(hub).await;
                hub.sleep(ms(if result.is_err() && hub.best().is_ok() { 2000 } else { 0 })).await; // A snapshot is expensive.
                result
            })
            .await;
        }
        Stage::Following => or(follow::run(hub), or(proof::run(hub), clients)).await,
        Stage::Feeding => or(feed::run(hub), clients).await,
        Stage::Closed => {
            hub.repeat("fencing etcd", ms(10_000), async || {
                let number = hub.source().fences + 1;
                fence::raise(hub, hub.best()?, number).await.map(drop)
            })
            .await;
        }
    }
}
