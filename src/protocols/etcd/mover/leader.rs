//! The part of the mover that runs on the leader. It claims the move, runs the tasks of the current
//! phase, and executes operator commands.

use std::collections::BTreeMap;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_kv::move_state::Phase;
use tracing::Instrument;

use crate::mover::error::{Error, Result};
use crate::mover::shared::{LeaderState, Shared};
use crate::mover::{
    commands, fence, follow, leases, load, monitor, ms, reverse_replication, verification,
};

/// A group of phases that run the same tasks. The tasks restart whenever the mode changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Idle,
    /// The mover loads a snapshot of etcd. The field counts the loads, so that each new load is a
    /// new mode and restarts the task.
    Loading(u64),
    Following,
    /// etcd is the primary, and the copy differs from it.
    Diverged,
    ReverseReplicating,
    /// This cluster is the primary, and rollback is no longer possible.
    RollbackClosed,
}

fn current_mode(shared: &Shared) -> Mode {
    let state = shared.move_state();
    match state.phase {
        _ if shared.leader.borrow().is_paused => Mode::Idle,
        Phase::None => Mode::Idle,
        Phase::Loading => Mode::Loading(state.loads),
        _ if state.is_diverged() => Mode::Diverged,
        Phase::Following | Phase::Fencing => Mode::Following,
        _ if state.is_reverse_replicating() => Mode::ReverseReplicating,
        _ => Mode::RollbackClosed,
    }
}

pub async fn run(shared: &Shared) {
    loop {
        let epoch = shared.wait_for(|| shared.applied().leader_epoch).await;
        let leadership_loss = async {
            shared.wait_until(|| shared.applied().leader_epoch != Some(epoch)).await;
            Err(Error::LeadershipLost)
        };
        if let Err(error) = or(leadership_loss, run_as_leader(shared)).await {
            shared.mailbox.abort(error);
        }
        shared.leader.take();
        shared.sleep(ms(20)).await;
    }
}

/// Claims the move and runs its tasks. Returns when the claim is lost.
async fn run_as_leader(shared: &Shared) -> Result<()> {
    let claim_and_run_modes = async {
        shared
            .wait_until(|| {
                shared.move_state().phase != Phase::None || shared.leader.borrow().owner != 0
            })
            .await;
        if shared.leader.borrow().owner == 0 {
            commands::claim(shared).await?;
        }
        let claim_loss = async {
            shared.wait_until(|| shared.leader.borrow().owner == 0).await;
            Err(Error::ClaimLost)
        };
        let renewal_task = shared.run_periodically("renewing etcd's leases", ms(20), async || {
            // Finding the leases that are due visits every lease, so do it less often if there are
            // many leases.
            let lease_count =
                shared.leader.borrow().lease_renewals.as_ref().map_or(0, BTreeMap::len) as u64;
            shared.sleep(Nanos(lease_count * 500)).await;
            leases::renew_due(shared).await
        });
        or(claim_loss, infallible(or(renewal_task, run_modes(shared)))).await
    };
    or(claim_and_run_modes, infallible(commands::run(shared))).await
}

/// Gives a task a `Result` type, so that it can be raced against a fallible task.
async fn infallible(task: impl Future<Output = ()>) -> Result<()> {
    task.await;
    Ok(())
}

async fn run_modes(shared: &Shared) {
    loop {
        let mode = current_mode(shared);
        {
            let leader = &mut *shared.leader.borrow_mut();
            let LeaderState { owner, is_paused, restart_count, lease_sync_requests, .. } = *leader;
            let lease_renewals =
                leader.lease_renewals.take().filter(|_| mode == Mode::ReverseReplicating);
            let lag_history = std::mem::take(&mut leader.lag_history);
            *leader = LeaderState {
                owner,
                is_paused,
                restart_count,
                verified: leader
                    .verified
                    .take()
                    .filter(|_| matches!(mode, Mode::Following | Mode::ReverseReplicating)),
                feed: leader.feed.take().filter(|_| mode == Mode::Following),
                lease_sync_requests,
                lease_renewals,
                lag_history,
                ..LeaderState::default()
            };
        }

        let phase = crate::mover::report::phase_name(shared.move_state().phase);
        tracing::info!("move: {phase}");
        let monitor_task = async {
            if mode == Mode::Idle {
                std::future::pending().await
            } else {
                monitor::run(shared).await
            }
        };

        let span = tracing::error_span!("move", %phase);
        or(
            shared.wait_until(|| current_mode(shared) != mode),
            or(run_mode(shared, mode), monitor_task),
        )
        .instrument(span)
        .await;
    }
}

async fn run_mode(shared: &Shared, mode: Mode) {
    let client_count_task = shared.run_periodically("", ms(5000), async || {
        let _guard = shared.copy_lock.lock(shared).await;
        shared.count_clients(2).await;
        Ok(())
    });

    match mode {
        Mode::Idle => std::future::pending().await,
        Mode::Diverged => follow::reopen_source(shared).await,
        Mode::Loading(_) => {
            // Back off after a failure, because a snapshot is expensive for etcd.
            let mut backoff = ms(0);
            let load = async || {
                shared.sleep(backoff).await;
                let result = load::run(shared).await;
                backoff = match result {
                    // An operator must remove the cause of these errors first.
                    Err(Error::Spool(_) | Error::Rejected(_) | Error::ChangeTooLarge { .. }) => {
                        ms(60_000)
                    }
                    Err(_) if shared.best_member().is_ok() => ms(2000),
                    _ => ms(0),
                };
                result
            };
            shared.run_periodically("loading", ms(0), load).await;
        }
        Mode::Following => {
            or(follow::run(shared), or(verification::run(shared), client_count_task)).await
        }
        Mode::ReverseReplicating => or(reverse_replication::run(shared), client_count_task).await,
        Mode::RollbackClosed => {
            shared
                .run_periodically("fencing etcd", monitor::INTERVAL, || fence::keep_final(shared))
                .await
        }
    }
}
