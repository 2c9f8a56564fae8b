//! Follows etcd: its changes by one watch on all keys, and everything else by asking.

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_realms::kv::Past;
use quorate_realms::kv::source::{Move, Phase};
use quorate_wire::protobuf::{number_in, within};

use crate::hub::{Hub, Result, ms};
use crate::load::{self, Batch};
use crate::old::{PATIENCE, PROBE, RANGE, probe};
use crate::translate::{event, repeated};
use crate::{fence, leases};

/// The fields of a `WatchResponse`.
const CREATED: u64 = 3;
const CANCELED: u64 = 4;
const COMPACTED: u64 = 5;
const REASON: u64 = 6;
const FRAGMENT: u64 = 7;
const EVENTS: u64 = 11;

/// A watch that is behind and brings nothing for this long is opened anew.
const STALL_MAX: Nanos = ms(3000);

pub async fn run(hub: &Hub) {
    let changes = hub.repeat("following", ms(0), async || {
        let member = hub.find(|| hub.best().ok()).await;
        let result = or(watch(hub, member), notice_stall(hub, member)).await;
        hub.work.borrow_mut().watching = None;
        result
    });
    let lag = hub.repeat("reading etcd's revision", ms(200), async || measure_lag(hub).await);
    let chores = hub.repeat("copying leases", ms(1000), async || {
        let (member, begin) = (hub.best()?, hub.now());
        let held = hub.chores.take(hub).await;
        leases::copy(hub, member).await?;
        drop(held);
        // A list of very many leases must not keep etcd busy.
        hub.sleep(Nanos(hub.now().since(begin).0.min(PATIENCE.0) * 10)).await;
        Ok(())
    });
    let compaction = hub.repeat("copying compactions", ms(500), async || {
        let _held = hub.chores.take(hub).await;
        copy_compaction(hub, hub.best()?).await
    });
    let users = hub.repeat("copying users", ms(1000), async || {
        let member = hub.best()?;
        if !hub.source().is_sealed
            && !has_same_users(hub, member).await?
            && hub.source().phase == Phase::Following
        {
            load::copy_users(hub, member).await?;
        }
        Ok(())
    });
    let alarms = hub.repeat("lifting the fence", ms(1000), async || {
        let over = hub.source().fences.saturating_sub(u64::from(hub.source().phase != Phase::Following));
        fence::lift(hub, hub.best()?, over).await
    });
    let seal = hub.repeat("removing the seal", ms(1000), async || {
        let _held = hub.chores.take(hub).await;
        fence::unseal(hub).await
    });
    or(or(changes, lag), or(or(chores, compaction), or(users, or(alarms, seal)))).await;
}

/// Applies etcd's events until the watch fails.
async fn watch(hub: &Hub, member: usize) -> Result<()> {
    // etcd may have been restored from a backup since the last watch.
    hub.work.borrow_mut().doubts += 1;
    let (revision, _) = (hub.commit(&Move::Doubt).await?.revision, hub.revision(member).await?);
    // The position of the last proposed command: a complete revision, and the number of changes beyond it.
    let mut after = (revision, hub.source().partial);
    hub.work.borrow_mut().resumed_at = revision + u64::from(after.1 > 0);
    let (call, applied) = (hub.watch(member, (&[0], &[0]), revision + 1), after.1);
    // The revision and the number of the next event, if it continues a revision.
    let (mut batch, mut next, mut complete) = (Batch::default(), (revision + 1, 0), revision);
    let mut command = |complete: u64, partial: u32| {
        let after = std::mem::replace(&mut after, (complete, partial));
        move |changes| Move::Follow { after, changes, complete }
    };
    loop {
        let failed = async {
            batch.settle(0).await?;
            std::future::pending().await
        };
        let response = or(async { Ok::<_, String>(hub.find(|| call.next()).await?) }, failed).await?;
        let response = response.ok_or_else(|| format!("{} has ended the watch", call.url))?;
        if number_in(&response, COMPACTED) != 0 {
            tracing::warn!(
                "move: etcd has compacted revision {} before it was copied, so it is loaded again",
                complete + 1
            );
            let cluster = hub.source().cluster;
            return hub.commit(&Move::Start { cluster }).await.map(drop);
        }
        if number_in(&response, CANCELED) != 0 {
            return Err(format!(
                "{} has cancelled the watch: {}",
                call.url,
                within(&response, REASON).escape_ascii()
            ));
        }
        if number_in(&response, CREATED) != 0 {
            hub.work.borrow_mut().watching = Some(member);
            hub.is_well("following");
        }
        for record in repeated(&response, EVENTS).map(event) {
            if record.modified == next.0 + 1 && next.1 > 0 {
                (complete, next) = (next.0, (record.modified, 0));
            }
            if planted::is(Bug::FollowOverGap) && record.modified > next.0 {
                next.0 = record.modified;
            }
            if record.modified != next.0 {
                return Err(format!("{} sent revision {} after {complete}", call.url, record.modified));
            }
            let past = Past::of((record.modified, next.1), record);
            if next.0 > revision + 1 || next.1 >= applied {
                if batch.is_full_for(&past)? {
                    batch.propose(hub, command(complete, next.1)).await?;
                }
                batch.push(&past);
            }
            next.1 += 1;
        }
        if number_in(&response, FRAGMENT) == 0 && next.1 > 0 {
            (complete, next) = (next.0, (next.0 + 1, 0));
        }
        if !call.has_message() && !batch.is_empty() && next.1 == 0 {
            batch.propose(hub, command(complete, 0)).await?;
        }
    }
}

/// Fails when the copy is behind and does not advance, or when the member stops answering.
async fn notice_stall(hub: &Hub, member: usize) -> Result<()> {
    let position = || (hub.view().revision, hub.view().source.partial);
    let stalled = async {
        loop {
            let (before, begin) = (position(), hub.now());
            hub.sleep(STALL_MAX).await;
            if position() == before && hub.work.borrow().lags_since.is_some_and(|since| since <= begin) {
                return Err("the watch has brought no changes, although etcd is ahead".to_owned());
            }
        }
    };
    let lost = async {
        hub.until(|| hub.usable().all(|other| other != member)).await;
        Err(format!("{} does not answer, or has no leader", hub.config.servers[member].url()))
    };
    or(stalled, lost).await
}

/// Measures how long the copy needs to reach etcd's current revision.
async fn measure_lag(hub: &Hub) -> Result<()> {
    let own = hub.view().revision;
    let revision = async { Ok::<_, String>(hub.revision(hub.best()?).await?) }.await;
    let revision = revision.inspect_err(|_| hub.work.borrow_mut().lag = None)?;
    if revision < own {
        let failure = Some(format!(
            "etcd is at revision {revision}, behind its copy: it has lost data or was restored"
        ));
        hub.commit(&Move::Proved { revision: own, failure }).await?;
    }
    hub.time_lag(|| hub.view().revision >= revision).await;
    Ok(())
}

impl Hub {
    /// Records the time until the follower, whichever system that is, has caught up.
    pub async fn time_lag(&self, has_caught_up: impl FnMut() -> bool) {
        let begin = self.now();
        self.work.borrow_mut().lags_since = Some(begin);
        self.until(has_caught_up).await;
        let work = &mut *self.work.borrow_mut();
        (work.lag, work.lags_since) = (Some(self.now().since(begin)), None);
    }
}

/// Compacts the copy to etcd's compaction revision. Compactions are not events, but a watch below one names it.
pub async fn copy_compaction(hub: &Hub, member: usize) -> Result<()> {
    let known = hub.view().compacted.max(1);
    match hub.call(member, RANGE, &probe(known)).await {
        Err(failure) if failure.is_compacted() => {}
        Err(failure) if failure.says("future revision") => return Ok(()), // etcd follows, and lags.
        result => return Ok(result.map(drop)?),
    }
    let call = hub.watch(member, (PROBE, &[]), known);
    while let Some(response) = hub.next(&call, PATIENCE).await? {
        let revision = number_in(&response, COMPACTED);
        if revision > 0 {
            hub.within(PATIENCE, hub.until(|| hub.view().revision >= revision))
                .await
                .ok_or("the copy is behind")?;
            hub.commit(&Move::Compact { revision }).await?;
            hub.until(|| hub.view().compacted >= revision).await;
            return Ok(());
        }
    }
    Err(format!("{} has not named its compaction revision", call.url))
}

/// Users do not matter while authentication is off on both sides. The seal changes their revision then.
pub async fn has_same_users(hub: &Hub, member: usize) -> Result<bool> {
    let (is_on, revision) = hub.auth_status(member).await?;
    let view = hub.view();
    Ok(is_on == view.has_users && (!is_on || revision == view.auth_revision))
}
