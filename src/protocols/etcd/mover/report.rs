//! The status report for operators, and the conditions that block the next step of the move.

use quorate_base::Nanos;
use quorate_kv::move_state::{Phase, Verification};
use serde_json::{Value, json};

use crate::mover::mailbox::{MoveCommand, Overrides};
use crate::mover::shared::{LoadProgress, Shared};
use crate::mover::source::{ClientCounts, SEAL_USER};
use crate::mover::{monitor, ms, verification};

/// The replication lag from which the report no longer shows the health as green.
const LAG_MAX: Nanos = ms(1000);
/// The maximum lag at which a switch may begin.
const SWITCH_LAG_MAX: Nanos = ms(250);
/// The number of entries in `LeaderState::lag_history`, which gets one entry per second.
const LAG_HISTORY_MAX: usize = 300;

pub struct Blocker {
    pub text: String,
    pub kind: BlockerKind,
}

impl Blocker {
    fn permanent(text: impl Into<String>) -> Blocker {
        Blocker { text: text.into(), kind: BlockerKind::Permanent }
    }

    fn transient(text: impl Into<String>) -> Blocker {
        Blocker { text: text.into(), kind: BlockerKind::Transient }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BlockerKind {
    /// Only an operator can clear the blocker.
    Permanent,
    /// The blocker usually clears by itself within seconds.
    Transient,
    /// The next verification clears the blocker.
    Unverified,
}

pub fn phase_name(phase: Phase) -> &'static str {
    ["none", "loading", "following", "fencing", "leading", "returning"][phase as usize]
}

/// Returns how far the secondary cluster lags behind the primary, if known. This is the last
/// measured lag, or the duration of the measurement in progress if that is longer. The first
/// measurement counts only once it has finished or exceeded `SWITCH_LAG_MAX`.
fn lag(shared: &Shared) -> Option<Nanos> {
    if monitor::silence(shared).is_some() {
        return None;
    }
    let leader = shared.leader.borrow();
    let pending_lag = leader.lagging_since.map(|since| shared.now().since(since));
    leader.lag.max(
        pending_lag.filter(|pending_lag| leader.lag.is_some() || *pending_lag > SWITCH_LAG_MAX),
    )
}

pub fn alarms(shared: &Shared) -> Vec<String> {
    let describe = |alarm| format!("etcd has the alarm {alarm}: remove its cause, and disarm it");
    shared.leader.borrow().foreign_alarms.iter().map(describe).collect()
}

/// Returns the reason why a handover must wait for a verification, if there is one.
pub fn pending_verification(shared: &Shared) -> Option<&'static str> {
    match verification::last_result(shared) {
        None => Some("the data of both systems has not been verified yet"),
        Some(verification)
            if shared.wall_ms.get().abs_diff(verification.wall_ms)
                > 2 * verification::interval_ms(shared) =>
        {
            Some("the last verification is too old")
        }
        Some(_) if verification::is_missing(shared) => {
            Some("the data has not been verified since the last reconnect to etcd")
        }
        Some(_) => None,
    }
}

/// Returns the reasons why a switch, a rehearsal or a rollback cannot begin.
pub fn find_blockers(shared: &Shared, command: MoveCommand) -> Vec<Blocker> {
    let state = shared.move_state();
    if let (MoveCommand::Back { .. }, Some(reason)) = (command, &state.close_reason) {
        return vec![Blocker::permanent(format!(
            "rollback is no longer possible: {reason}. Use `quorate export etcd` to return"
        ))];
    }

    let mut blockers = Vec::from_iter(verification_blocker(shared));
    blockers.extend(lag_blocker(shared));
    blockers.extend(alarms(shared).into_iter().map(Blocker::permanent));
    if matches!(command, MoveCommand::Back { .. }) {
        return blockers;
    }

    if state.is_sealed {
        blockers.push(Blocker::transient("etcd is still sealed from the last switch"));
    }
    let MoveCommand::Switch { overrides, .. } = command else { return blockers };

    if shared.applied().is_nearly_full {
        let advice = "compact etcd, or raise --etcd-retention and --etcd-quota";
        let text = format!("the history or the data is near this cluster's limit: {advice}");
        blockers.push(Blocker::permanent(text));
    }
    add_access_blockers(shared, overrides, &mut blockers);
    if !overrides.ignore_clients {
        add_client_blockers(shared, &mut blockers);
    }
    blockers
}

fn verification_blocker(shared: &Shared) -> Option<Blocker> {
    if let Some(Verification { failure: Some(reason), .. }) = verification::last_result(shared) {
        let text = format!("verification has failed: {reason}. Run `quorate move start --reload`");
        return Some(Blocker::permanent(text));
    }
    let reason = pending_verification(shared)?;
    Some(Blocker { text: reason.into(), kind: BlockerKind::Unverified })
}

fn lag_blocker(shared: &Shared) -> Option<Blocker> {
    let text = match (shared.best_member(), lag(shared)) {
        (Err(error), _) => error.to_string(),
        (_, None) => "the lag has not been measured yet".into(),
        // A rollback slows the writes down until etcd has caught up.
        (_, Some(lag)) if lag > SWITCH_LAG_MAX && shared.move_state().is_following() => {
            format!("the lag is {} ms; lower the load", lag.as_millis())
        }
        _ => return None,
    };
    Some(Blocker::transient(text))
}

/// Adds a blocker for each way in which a client could still write to etcd after the switch.
fn add_access_blockers(shared: &Shared, overrides: Overrides, blockers: &mut Vec<Blocker>) {
    if overrides.is_port_closed {
        return;
    }

    let is_auth_enabled = shared.applied().is_auth_enabled;
    if is_auth_enabled {
        let advice = "close its client port to them, and pass --port-closed";
        let text = format!("etcd's users could write there after the switch: {advice}");
        blockers.push(Blocker::permanent(text));
    }

    let users = shared.leader.borrow().findings.users.join(", ");
    if !users.is_empty() {
        let advice = "delete them, or close etcd's client port and pass --port-closed";
        let text =
            format!("the seal would admit etcd's users ({}): {advice}", users.escape_debug());
        blockers.push(Blocker::permanent(text));
    }

    // etcd cannot enable authentication without the user `root`, and it takes a certificate's
    // common name as the user.
    if shared.config.has_client_cert && !is_auth_enabled && !overrides.has_no_root_cert {
        let advice = "make sure that no other client has one, and pass --no-root-cert";
        let text =
            format!("the seal would admit a certificate with the common name `root`: {advice}");
        blockers.push(Blocker::permanent(text));
    }
}

/// Adds a blocker for each member of etcd that may still have clients.
fn add_client_blockers(shared: &Shared, blockers: &mut Vec<Blocker>) {
    for (server, member) in shared.config.servers.iter().zip(shared.members.borrow().iter()) {
        let url = server.url();
        match member.client_counts {
            Some(ClientCounts { watches: 0, keep_alives: 0 }) => {}
            Some(ClientCounts { watches: 0, keep_alives }) => {
                blockers.push(Blocker::permanent(format!(
                    "{url} has {keep_alives} keep-alive streams, whose clients may hold locks: \
                     move them, or pass --ignore-clients"
                )))
            }
            Some(ClientCounts { watches, .. }) => blockers.push(Blocker::permanent(format!(
                "{url} has {watches} watches of other clients: move them, or pass \
                     --ignore-clients"
            ))),
            None if !member.is_counted => blockers.push(Blocker::transient(format!(
                "the clients of {url} have not been counted yet"
            ))),
            None => blockers.push(Blocker::permanent(format!(
                "{url} shows no metrics, so its clients are unknown: pass --ignore-clients"
            ))),
        }
    }
}

/// Publishes the report to the mailbox periodically, and whenever the phase or the leadership
/// changes.
pub async fn publish(shared: &Shared) {
    let mut next_sample_at = Nanos(0);
    let mut logged_alarm = None;
    loop {
        let alarm = monitor::alarm(shared);
        if let Some(text) = alarm.as_ref().filter(|_| alarm != logged_alarm) {
            tracing::error!("move: {text}");
        }
        logged_alarm = alarm;
        if shared.now() >= next_sample_at && shared.move_state().phase != Phase::None {
            let lag = lag(shared).map(Nanos::as_millis);
            let lag_history = &mut shared.leader.borrow_mut().lag_history;
            lag_history.push_back(lag);
            lag_history.drain(..lag_history.len().saturating_sub(LAG_HISTORY_MAX));
            next_sample_at = shared.now().plus(ms(1000));
        }
        publish_now(shared);
        let phase_and_epoch = || (shared.move_state().phase, shared.applied().leader_epoch);
        let published_state = phase_and_epoch();
        shared.timeout(ms(250), shared.wait_until(|| phase_and_epoch() != published_state)).await;
    }
}

pub fn publish_now(shared: &Shared) {
    let state = shared.move_state();
    let applied_state = shared.applied();
    let mismatches = applied_state
        .comparison
        .differences
        .iter()
        .filter_map(|text| serde_json::from_str::<Value>(text).ok());
    let seal_credentials =
        (!state.password.is_empty()).then(|| format!("{SEAL_USER}:{}", state.password));
    let sensitive_data =
        json!({ "differences": mismatches.collect::<Vec<_>>(), "seal": seal_credentials });
    shared.mailbox.publish(applied_state.leader_epoch.is_some(), report(shared), sensitive_data);
}

fn members(shared: &Shared) -> Vec<Value> {
    let members = shared.members.borrow();
    let entries = shared.config.servers.iter().zip(members.iter()).map(|(server, member)| {
        match &member.status {
            Ok(status)
                if shared.move_state().cluster_id != 0
                    && status.cluster_id != shared.move_state().cluster_id =>
            {
                json!({ "url": server.url(), "error": "it belongs to another cluster" })
            }
            Ok(status) => json!({
                "url": server.url(),
                "id": format!("{:x}", status.id),
                "version": status.version,
                "is_leader": status.leader == status.id,
                "bytes": status.db_size,
                "revision": status.revision,
                "watches": member.client_counts.map(|counts| counts.watches),
                "keep_alives": member.client_counts.map(|counts| counts.keep_alives),
            }),
            Err(reason) => json!({ "url": server.url(), "error": reason }),
        }
    });
    entries.collect()
}

/// The health as a colour. `age_ms` is the age of the last verification.
fn health(
    shared: &Shared,
    age_ms: Option<u64>,
    lag: Option<Nanos>,
    has_alarm: bool,
) -> &'static str {
    let state = shared.move_state();
    if state.close_reason.is_some() || state.failure().is_some() {
        return "red";
    }

    let is_healthy = age_ms.is_some_and(|age| age <= 2 * verification::interval_ms(shared))
        && lag.is_some_and(|lag| lag < LAG_MAX)
        && shared.best_member().is_ok()
        && !has_alarm
        && (shared.applied().leader_epoch.is_none() || !verification::is_missing(shared));
    if is_healthy { "green" } else { "yellow" }
}

/// The number of revisions by which the secondary cluster is behind the primary, if known.
fn lag_revisions(shared: &Shared) -> Option<u64> {
    let local_revision = shared.applied().revision;
    if !shared.move_state().is_following() {
        return Some(local_revision.saturating_sub(shared.leader.borrow().replicated_revision?));
    }

    let members = shared.members.borrow();
    let revisions = members.iter().filter_map(|member| Some(member.status.as_ref().ok()?.revision));
    Some(revisions.max()?.saturating_sub(local_revision))
}

/// The errors of the periodic tasks, one on each line.
fn task_errors(shared: &Shared) -> String {
    let leader = shared.leader.borrow();
    // Many tasks may fail for one reason.
    let mut seen_reasons = std::collections::BTreeSet::new();
    let task_errors = leader.task_errors.iter().filter(|(_, reason)| seen_reasons.insert(*reason));
    let errors: Vec<String> =
        task_errors.map(|(task, reason)| format!("{task}: {reason}")).collect();
    errors.join("\n")
}

fn report(shared: &Shared) -> Value {
    let state = shared.move_state();
    let applied_state = shared.applied();
    let leader = shared.leader.borrow();
    let lag = lag(shared);
    let (primary, next_step, command) = match state.phase {
        Phase::None => ("quorate", Some("start"), None),
        Phase::Loading => ("etcd", None, None),
        Phase::Following => ("etcd", Some("switch"), Some(MoveCommand::SWITCH)),
        Phase::Fencing | Phase::Returning => ("none", None, None),
        Phase::Leading => ("quorate", Some("finish"), Some(MoveCommand::BACK)),
    };
    let reasons: Vec<String> = command
        .into_iter()
        .flat_map(|command| find_blockers(shared, command))
        .map(|blocker| blocker.text)
        .collect();
    let (blockers, rollback_blockers) = if command == Some(MoveCommand::BACK) {
        (Vec::new(), reasons)
    } else {
        (reasons, Vec::new())
    };

    let verification = verification::last_result(shared);
    let alarm = monitor::alarm(shared);
    let age_ms = verification
        .as_ref()
        .map(|verification| shared.wall_ms.get().saturating_sub(verification.wall_ms));
    let ages = leader
        .findings
        .checked_at
        .iter()
        .map(|(fact, time)| (*fact, shared.now().since(*time).as_millis()));
    let LoadProgress { step, bytes, total_bytes } = leader.load_progress;
    let has_switched = matches!(state.phase, Phase::Leading | Phase::Returning);

    json!({
        "from": "etcd",
        "phase": phase_name(state.phase),
        "primary": primary,
        "health": health(shared, age_ms, lag, alarm.is_some()),
        "revision": applied_state.revision,
        "compacted": applied_state.compacted,
        "keys": applied_state.keys,
        "leases": applied_state.leases,
        "bytes": applied_state.bytes,
        "members": members(shared),
        "lag": {
            "ms": lag.map(Nanos::as_millis),
            "revisions": lag_revisions(shared),
            "history": leader.lag_history,
        },
        "alarm": alarm,
        "ages_ms": Value::from_iter(ages.chain(age_ms.map(|age| ("hash", age)))),
        "verification": verification.as_ref().map(|verification| json!({
            "revision": verification.revision,
            "age_s": age_ms.map(|age| age / 1000),
            "equal": verification.failure.is_none(),
            "failure": verification.failure,
        })),
        "load": (state.phase == Phase::Loading).then(|| json!({
            "step": step,
            "bytes": bytes,
            "total": total_bytes,
        })),
        "rollback": has_switched.then(|| json!({
            "possible": state.close_reason.is_none(),
            "reason": state.close_reason,
            "blockers": rollback_blockers,
        })),
        "errors": task_errors(shared),
        "compare": {
            "one_in": state.sample_interval,
            "reads": applied_state.comparison.reads,
            "skipped": applied_state.comparison.skipped,
            "differences": applied_state.comparison.mismatches,
        },
        "next": { "step": next_step, "blockers": blockers },
    })
}
