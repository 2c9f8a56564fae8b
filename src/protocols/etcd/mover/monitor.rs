//! Checks twice a second that etcd is what the mover takes it for: the same cluster, at a plausible
//! revision, and closed to other clients while this cluster leads. A surprise is recorded in the
//! replicated state, and only an operator can clear it.

use std::collections::BTreeMap;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_codecs::etcd::{EmptyRequest, rpc};
use quorate_kv::move_state::{MoveOp, Phase};

use crate::mover::error::Result;
use crate::mover::ms;
use crate::mover::shared::Shared;
use crate::mover::source::{CREDENTIALS_ADVICE, SEAL_USER};

pub const INTERVAL: Nanos = ms(400);
/// The mover raises an alarm if it has not read etcd's revision for this long.
const SILENCE_MAX: Nanos = ms(5000);
/// A copy stops serving if etcd rejects the mover's credentials for this long. A single denial may
/// be a race with the seal.
const DENIAL_MAX: Nanos = ms(800);

#[derive(Default)]
pub struct Findings {
    /// When each fact was last confirmed, by its name in the status report.
    pub checked_at: BTreeMap<&'static str, Nanos>,
    started_at: Option<Nanos>,
    /// The times of the first and the last denied call since the copy's users were known to be
    /// current.
    pub denials: Option<Denials>,
    /// etcd's users while its authentication is off. The seal would admit them.
    pub users: Vec<String>,
    /// The revision of etcd's users and roles under the seal.
    auth_revision: Option<u64>,
}

#[derive(Clone, Copy)]
pub struct Denials {
    first: Nanos,
    last: Nanos,
}

impl Shared {
    pub fn confirm(&self, fact: &'static str) {
        self.leader.borrow_mut().findings.checked_at.insert(fact, self.now());
    }

    pub fn record_denial(&self) {
        let now = self.now();
        let denials = &mut self.leader.borrow_mut().findings.denials;
        denials.get_or_insert(Denials { first: now, last: now }).last = now;
    }

    /// Records that etcd differs from this cluster. A copy then stops serving, and a primary fences
    /// etcd.
    pub async fn report_surprise(&self, reason: String) -> Result<()> {
        self.leader.borrow_mut().verified = None; // This stops a switch that is under way.
        let op = if self.move_state().is_following() && !self.move_state().is_diverged() {
            MoveOp::Verified { revision: self.applied().revision, failure: Some(reason) }
        } else if self.move_state().is_reverse_replicating() {
            MoveOp::CloseRollback { reason }
        } else {
            return Ok(());
        };
        self.commit(&op).await.map(drop)
    }
}

pub async fn run(shared: &Shared) {
    shared.leader.borrow_mut().findings.started_at = Some(shared.now());
    let cluster_task =
        shared.run_periodically("checking etcd's cluster id", INTERVAL, async || {
            match find_replacement(shared) {
                Some(reason) => shared.report_surprise(reason).await,
                None => Ok(()),
            }
        });
    let revision_task =
        shared.run_periodically("checking etcd's revision", INTERVAL, || check_revision(shared));
    let seal_task = shared.run_periodically("checking the seal", INTERVAL, || check_seal(shared));
    or(cluster_task, or(revision_task, seal_task)).await;
}

/// Describes the cluster that responds in etcd's place, if there is one. A single wrong URL does
/// not count.
fn find_replacement(shared: &Shared) -> Option<String> {
    let members = shared.members.borrow();
    let expected_id = shared.move_state().cluster_id;
    let ids = Vec::from_iter(
        members.iter().filter_map(|member| Some(member.status.as_ref().ok()?.cluster_id)),
    );
    let is_replaced = ids.len() > members.len() / 2 && !ids.contains(&expected_id);
    is_replaced.then(|| {
        format!(
            "`move-servers` leads to the cluster {:x}, but the move began with {expected_id:x}",
            ids[0]
        )
    })
}

async fn check_revision(shared: &Shared) -> Result<()> {
    if shared.move_state().close_reason.is_some() {
        return Ok(()); // `fence::keep_final` reads the revision.
    }

    let is_following = shared.move_state().is_following();
    let is_leading = shared.move_state().is_reverse_replicating();
    // The mover cannot copy the change that has locked it out, so the copy would grant access that
    // etcd denies.
    let denials = shared.leader.borrow().findings.denials;
    if is_following
        && !shared.move_state().is_diverged()
        && denials.is_some_and(|Denials { first, last }| last.since(first) > DENIAL_MAX)
    {
        return shared
            .report_surprise(format!("etcd no longer admits this cluster: {CREDENTIALS_ADVICE}"))
            .await;
    }

    let known_revision = match is_following {
        true => shared.applied().revision,
        false => shared
            .leader
            .borrow()
            .replicated_revision
            .unwrap_or(shared.move_state().replicated_revision),
    };

    let member = shared.best_member()?;
    let revision = match shared.source_revision(member).await {
        Err(error) if error.contains("corrupt cluster") => {
            crate::mover::fence::dry_run(shared, member).await?
        } // A fence stops reads too.
        result => result?,
    };

    shared.confirm("revision");
    if revision < known_revision {
        let reason = format!(
            "etcd went back from revision {known_revision} to {revision}: it has lost data or was \
             restored"
        );
        return shared.report_surprise(reason).await;
    }

    // The published state may lag behind the revisions that were sent, so ask the log.
    if is_leading
        && revision > shared.applied().revision
        && revision > shared.commit(&MoveOp::GetState).await?.revision
    {
        return shared.report_surprise(foreign_write(revision)).await;
    }
    Ok(())
}

pub fn foreign_write(revision: u64) -> String {
    format!(
        "another client has written to etcd, or a lease has expired there, near revision {revision}"
    )
}

pub async fn check_seal(shared: &Shared) -> Result<()> {
    if shared.move_state().close_reason.is_some() {
        return Ok(());
    }

    let member = shared.best_member()?;
    let is_leading = shared.move_state().is_reverse_replicating();
    let was_sealed = shared.move_state().is_sealed;
    let status = shared.auth_status(member).await?;

    if is_leading {
        if !status.enabled {
            return shared
                .report_surprise("the seal was removed: etcd's authentication is off".into())
                .await;
        }
        let first_revision =
            *shared.leader.borrow_mut().findings.auth_revision.get_or_insert(status.auth_revision);
        if first_revision != status.auth_revision {
            return shared
                .report_surprise("etcd's users or roles have changed since the switch".into())
                .await;
        }
    } else if !was_sealed {
        let mut users = match status.enabled {
            true => Vec::new(),
            false => shared.call(member, rpc::USER_LIST, &EmptyRequest {}).await?.users,
        };
        users.retain(|name| name != SEAL_USER);
        if !shared.move_state().is_sealed {
            shared.leader.borrow_mut().findings.users = users;
        }
    }

    shared.confirm("seal");
    Ok(())
}

/// How long the mover has failed to read etcd's revision, if that is too long.
pub fn silence(shared: &Shared) -> Option<Nanos> {
    let findings = &shared.leader.borrow().findings;
    let last_time = findings.checked_at.get("revision").copied().or(findings.started_at)?;
    Some(shared.now().since(last_time)).filter(|silence| *silence > SILENCE_MAX)
}

/// What needs the operator's attention, followed by the next step.
pub fn alarm(shared: &Shared) -> Option<String> {
    let state = shared.move_state();
    if state.phase == Phase::None
        || state.close_reason.as_deref() == Some(crate::mover::commands::FINISHING)
    {
        None
    } else if let Some(reason) = &state.close_reason {
        let fenced_at = shared.leader.borrow().findings.checked_at.get("fence").copied();
        let is_fenced = fenced_at.is_some_and(|time| shared.now().since(time) < SILENCE_MAX);
        let advice = if is_fenced {
            "etcd is fenced. Move"
        } else {
            "Make sure that etcd is fenced or stopped. Move"
        };
        Some(format!(
            "{reason}. {advice} its remaining clients here, and run `quorate move finish`"
        ))
    } else if let Some(reason) = state.failure().filter(|_| state.is_diverged()) {
        Some(format!(
            "{reason}. This cluster serves no keys until you run `quorate move start --reload`"
        ))
    } else if let Some(reason) = find_replacement(shared) {
        Some(format!("{reason}. Correct that setting, or run `quorate move start --reload`"))
    } else if silence(shared).is_some() {
        Some("etcd cannot be checked. Restore this cluster's access to it".into())
    } else {
        crate::mover::report::alarms(shared).pop()
    }
}
