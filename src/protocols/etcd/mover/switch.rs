//! The two procedures that change the primary: `switch` from etcd to this cluster, and the rollback
//! `switch_back`. Each of their steps is reported with its duration.

use quorate_base::Nanos;
use quorate_kv::move_state::MoveOp;

use crate::mover::error::{Error, Result};
use crate::mover::mailbox::MoveCommand;
use crate::mover::report::{self, BlockerKind};
use crate::mover::shared::Shared;
use crate::mover::{fence, follow, leases, monitor, ms, verification};

/// The maximum time that a command waits for the temporary conditions that block it to clear (see
/// `report::find_blockers`).
const PREPARATION_TIMEOUT: Nanos = ms(30_000);
/// While etcd lags, a rollback holds the writes again and again. It gives up if etcd would need
/// longer than this to catch up.
const THROTTLE_TIME_MAX: Nanos = ms(300_000);
/// A rollback estimates that time once it has held writes for this long.
const THROTTLE_TRIAL: Nanos = ms(5_000);
/// How often a switch counts etcd's clients before it believes that some are left.
const CLIENT_SAMPLES_MAX: usize = 25;

/// Runs one step and reports its duration.
async fn timed_step<T>(
    shared: &Shared,
    name: &str,
    task: impl Future<Output = Result<T>>,
) -> Result<T> {
    let start = shared.now();
    let result =
        task.await.map_err(|error| Error::Step { step: name.into(), cause: error.into() })?;
    shared.mailbox.record_step(name, shared.now().since(start));
    Ok(result)
}

/// Waits until nothing blocks `command`. Fails after `PREPARATION_TIMEOUT`, or at once if a blocker
/// is permanent. The hash of a large state may take longer than that timeout.
async fn wait_until_unblocked(shared: &Shared, command: MoveCommand) -> Result<()> {
    let deadline = shared.now().plus(PREPARATION_TIMEOUT);
    loop {
        let mut blockers = report::find_blockers(shared, command);
        // A verification cannot begin while etcd lags behind a compaction. A rollback must then
        // hold the writes first.
        if shared.leader.borrow().replicated_revision.is_some()
            && !shared.leader.borrow().is_verifying
        {
            blockers.retain(|blocker| blocker.kind != BlockerKind::Unverified);
        }
        if blockers.is_empty() {
            return Ok(());
        }
        let is_overdue = shared.now() >= deadline && !shared.leader.borrow().is_verifying;
        if is_overdue || blockers.iter().any(|blocker| blocker.kind == BlockerKind::Permanent) {
            return Err(Error::Blocked(blockers.into_iter().map(|blocker| blocker.text).collect()));
        }
        shared.sleep(ms(20)).await;
    }
}

/// Holds writes for `hold_time` at a time, until etcd is verified and catches up within one such
/// pause. Returns the start of that pause, which has not ended yet.
async fn hold_until_caught_up(shared: &Shared, hold_time: Nanos) -> Result<Nanos> {
    let replicated_revision = || {
        shared
            .leader
            .borrow()
            .replicated_revision
            .unwrap_or(shared.move_state().replicated_revision)
    };

    let mut first_pause = None;
    let mut caught_up_at = None;
    loop {
        wait_until_unblocked(shared, MoveCommand::BACK).await?;
        let start = shared.now();
        let start_revision = replicated_revision();
        let revision = shared.commit(&MoveOp::Return).await?.revision;
        shared
            .wait_until(|| {
                replicated_revision() >= revision || shared.is_past(start.plus(hold_time))
            })
            .await;
        let backlog @ 1.. = revision.saturating_sub(replicated_revision()) else {
            let Some(reason) = report::pending_verification(shared) else { return Ok(start) };
            abort(shared).await?;
            if start.since(*caught_up_at.get_or_insert(start)) > PREPARATION_TIMEOUT {
                return Err(Error::Blocked(vec![reason.into()]));
            }
            first_pause = None;
            shared.sleep(ms(100)).await;
            continue;
        };

        abort(shared).await?;
        let (first_start, first_backlog) = *first_pause.get_or_insert_with(|| {
            let millis = hold_time.as_millis();
            shared.mailbox.add_note(format!(
                "etcd lags: until it has caught up, writes are held for {millis} ms at a time"
            ));
            (start, backlog)
        });

        let elapsed = start.since(first_start);
        let progress = first_backlog.saturating_sub(backlog);
        if elapsed > THROTTLE_TRIAL
            && first_backlog * elapsed.as_millis() > progress * THROTTLE_TIME_MAX.as_millis()
        {
            return Err(Error::Backlog(backlog));
        }

        // Let the held writes pass, and few others.
        shared.timeout(ms(100), shared.wait_until(|| shared.applied().revision > revision)).await;
        let revision_max = revision + replicated_revision().saturating_sub(start_revision) / 8;
        shared
            .timeout(ms(10), shared.wait_until(|| shared.applied().revision > revision_max))
            .await;
    }
}

/// Aborts the switch or rollback in progress. If the abort fails, gives up this mover's ownership
/// of the move, because the next `commands::claim` performs the abort too.
async fn abort(shared: &Shared) -> Result<()> {
    shared
        .commit(&MoveOp::Abort)
        .await
        .map(drop)
        .inspect_err(|_| shared.leader.borrow_mut().owner = 0)
}

/// Runs the steps that pause writes. Aborts them if they fail or take longer than `pause_max`.
async fn with_writes_paused(
    shared: &Shared,
    start: Nanos,
    pause_max: Nanos,
    steps: impl Future<Output = Result<()>>,
) -> Result<()> {
    let Err(error) = shared
        .timeout(start.plus(pause_max).since(shared.now()), steps)
        .await
        .unwrap_or(Err(Error::PauseExceeded(pause_max)))
    else {
        return Ok(());
    };
    abort(shared).await?;
    // The final command may have committed before the abort, so report the actual phase.
    Err(Error::Aborted {
        cause: error.into(),
        phase: report::phase_name(shared.move_state().phase),
    })
}

/// Makes this cluster the primary, or rehearses the switch. Returns the duration of the write
/// pause.
pub async fn switch(shared: &Shared, command: MoveCommand) -> Result<Nanos> {
    let is_real_switch = command != MoveCommand::Rehearse;
    let pause_max = if let MoveCommand::Switch { pause_max, .. } = command {
        pause_max
    } else {
        PREPARATION_TIMEOUT
    };

    timed_step(shared, "checking etcd", async {
        // Count last, because the wait for the other conditions can be long.
        wait_until_unblocked(shared, MoveCommand::Rehearse).await?;
        let guard = shared.copy_lock.lock(shared).await;
        let ignores_clients =
            matches!(command, MoveCommand::Switch { overrides, .. } if overrides.ignore_clients);
        shared.count_clients(if ignores_clients { 1 } else { CLIENT_SAMPLES_MAX }).await;
        monitor::check_seal(shared).await?;
        drop(guard);
        wait_until_unblocked(shared, command).await
    })
    .await?;

    let _guard = shared.copy_lock.lock(shared).await;
    let result = take_over(shared, shared.best_member()?, is_real_switch, pause_max).await;
    if shared.move_state().is_following() {
        shared.leader.borrow_mut().lease_renewals = None;
        if let (Ok(member), Err(_)) = (shared.best_member(), &result) {
            let fence_count = shared.move_state().fences;
            // Ignore errors, because the periodic tasks in `follow` retry both steps.
            let _ = fence::lift(shared, member, fence_count).await;
            let _ = fence::unseal(shared).await;
        }
    }

    if !is_real_switch {
        for blocker in report::find_blockers(shared, MoveCommand::SWITCH) {
            shared.mailbox.add_note(blocker.text);
        }
        if result.as_ref().is_ok_and(|pause| *pause > MoveCommand::PAUSE_MAX) {
            shared
                .mailbox
                .add_note("a switch that takes so long is undone, unless you raise --max-pause-ms");
        }
    }
    result
}

async fn take_over(
    shared: &Shared,
    member: usize,
    is_real_switch: bool,
    pause_max: Nanos,
) -> Result<Nanos> {
    let connection = verification::verified_connection(shared, member).ok_or(Error::NotVerified)?;
    let needs_seal = is_real_switch && !shared.applied().is_auth_enabled;
    if needs_seal {
        timed_step(shared, "preparing the seal", fence::prepare_seal(shared, member)).await?;
    }

    // Renew the leases before raising the fence. Otherwise some might expire behind the fence, and
    // etcd would revoke them as soon as the fence is lifted.
    let step = if is_real_switch { "renewing all leases" } else { "copying all leases" };
    timed_step(shared, step, prepare_leases(shared, member, is_real_switch)).await?;

    let start = shared.now();
    with_writes_paused(shared, start, pause_max, async {
        let first_op = if is_real_switch { MoveOp::Fence } else { MoveOp::GetState };
        timed_step(shared, "holding writes", shared.commit(&first_op)).await?;
        let fence_number = shared.move_state().fences;
        let revision = if is_real_switch {
            timed_step(shared, "fencing etcd", fence::raise(shared, member, fence_number)).await?
        } else {
            let step = "reading from etcd in place of the fence";
            timed_step(shared, step, fence::dry_run(shared, member)).await?
        };

        timed_step(shared, &format!("catching up to revision {revision}"), async {
            shared.wait_until(|| shared.applied().revision >= revision).await;
            Ok(())
        })
        .await?;
        let last_copy = copy_last_leases(shared, member, is_real_switch);
        timed_step(shared, "copying the last leases", last_copy).await?;

        if verification::verified_connection(shared, member) != Some(connection) {
            return Err(Error::NotVerified);
        }
        if needs_seal {
            timed_step(shared, "sealing etcd", fence::seal(shared, member)).await?;
            // Enabling authentication may end the mover's watch, which is no longer needed.
            if !verification::is_connection_verified(shared, member) {
                return Err(Error::NotVerified);
            }
        }

        let final_op =
            if is_real_switch { MoveOp::TakeOver { revision } } else { MoveOp::GetState };
        timed_step(shared, "taking over", shared.commit(&final_op)).await.map(drop)
    })
    .await?;
    Ok(shared.now().since(start))
}

/// Copies etcd's leases. A real switch also renews them.
async fn prepare_leases(shared: &Shared, member: usize, is_real_switch: bool) -> Result<()> {
    follow::copy_compaction(shared, member).await?;
    let etcd_leases = leases::copy(shared, member).await?;
    if is_real_switch {
        leases::keep_alive(shared, &etcd_leases);
        shared
            .timeout(PREPARATION_TIMEOUT, leases::await_renewals(shared))
            .await
            .ok_or(Error::SourceTimeout)?;
    }
    Ok(())
}

/// Copies what the watch does not deliver, and checks that etcd's users have not changed.
async fn copy_last_leases(shared: &Shared, member: usize, is_real_switch: bool) -> Result<()> {
    let etcd_leases = leases::copy(shared, member).await?;
    if is_real_switch {
        leases::keep_alive(shared, &etcd_leases);
    }

    follow::copy_compaction(shared, member).await?;
    if follow::has_same_users(shared, member).await? { Ok(()) } else { Err(Error::UsersChanged) }
}

/// Makes etcd the primary again. Returns the duration of the write pause.
pub async fn switch_back(shared: &Shared, pause_max: Nanos) -> Result<Nanos> {
    timed_step(shared, "checking etcd", wait_until_unblocked(shared, MoveCommand::BACK)).await?;
    let catch_up = hold_until_caught_up(shared, Nanos(pause_max.0 / 9 * 5));
    let start = timed_step(shared, "waiting for etcd to catch up", catch_up).await?;

    with_writes_paused(shared, start, pause_max, async {
        let member = shared.best_member()?;
        let revision = timed_step(shared, "sending the last changes and leases", async {
            let sync_request = shared.leader.borrow().lease_sync_requests + 1;
            shared.leader.borrow_mut().lease_sync_requests = sync_request;
            shared
                .wait_until(|| shared.leader.borrow().last_lease_sync.request >= sync_request)
                .await;
            Ok(shared.leader.borrow().last_lease_sync.revision)
        })
        .await?;
        timed_step(shared, &format!("handing over at revision {revision}"), async {
            let is_same_revision = shared.source_revision(member).await? == revision;
            if !is_same_revision || verification::verified_connection(shared, member).is_none() {
                return Err(Error::SourceInDoubt);
            }
            shared.commit(&MoveOp::HandBack { revision }).await.map(drop)
        })
        .await
    })
    .await?;

    let result = timed_step(shared, "opening etcd to clients", async {
        fence::disable_auth(shared, shared.best_member()?).await
    })
    .await;
    result.map_err(|error| Error::NotReopened(error.into()))?;
    Ok(shared.now().since(start))
}
