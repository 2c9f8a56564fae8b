//! Runs the host's checks, and keeps the catalog in line with the host's registrations (Consul's anti-entropy).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_doors::consul::local::{Call, without_deep_values};
use quorate_drive as drive;
use serde_json::Value;

use super::{Agent, lock};

/// The interval of comparisons with the catalog. It is shorter than the least `DeregisterCriticalServiceAfter`, so the agent sees
/// that a service is critical before the servers remove it.
const INTERVAL: Duration = Duration::from_secs(30);
const AGAIN: Duration = Duration::from_secs(2);
const PROBE_TICK: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Chore {
    #[default]
    None,
    /// Send the results of probes.
    Report,
    /// Compare with the catalog, and then report.
    Compare,
}

/// The work that waits for the repairing thread.
#[derive(Default)]
pub struct Chores(Mutex<Chore>, Condvar);

impl Chores {
    pub fn compare_soon(&self) {
        self.add(Chore::Compare);
    }

    fn add(&self, chore: Chore) {
        let mut next = lock(&self.0);
        *next = chore.max(*next);
        self.1.notify_one();
    }

    fn take(&self, until: Instant) -> Chore {
        let left = until.saturating_duration_since(Instant::now());
        let waited = self.1.wait_timeout_while(lock(&self.0), left, |next| *next == Chore::None);
        let chore = std::mem::take(&mut *waited.expect("no thread panics while holding the lock").0);
        if Instant::now() >= until { Chore::Compare } else { chore }
    }
}

pub fn probe(agent: &Arc<Agent>) {
    let shared = agent.clone();
    let done = move |number, status, output: String| {
        if lock(&shared.registry).on_probed(drive::now(), number, status, &output) {
            shared.chores.add(Chore::Report);
        }
    };
    loop {
        let due = lock(&agent.registry).due_probes(drive::now(), done.clone());
        due.into_iter().for_each(drive::probe);
        std::thread::sleep(PROBE_TICK);
    }
}

pub fn repair(agent: &Agent) {
    let mut due = Instant::now();
    loop {
        let chore = agent.chores.take(due);
        let changing = lock(&agent.changing);
        match if chore == Chore::Compare { once(agent, &changing) } else { report(agent) } {
            None => due = Instant::now() + AGAIN,
            Some(()) if chore == Chore::Compare => due = Instant::now() + INTERVAL,
            Some(()) => {}
        }
    }
}

/// Compares with the catalog and repairs it. Returns `None` if no server has done its part.
pub fn once(agent: &Agent, _changing: &MutexGuard<'_, ()>) -> Option<()> {
    if agent.is_leaving.load(Relaxed) || agent.is_name_taken.load(Relaxed) {
        return Some(());
    }
    let read = |line| {
        let whole = agent.servers.call(line, &agent.own_token(), b"").filter(|whole| whole.status == 200)?;
        serde_json::from_slice::<Value>(&without_deep_values(&whole.body)).ok()
    };
    let (services, checks) = (read("GET /v1/agent/services")?, read("GET /v1/agent/checks")?);
    let mut registry = lock(&agent.registry);
    let before = registry.save();
    let calls = registry.repairs(&agent.plan.name, &services, &checks);
    let has_changed = registry.save() != before;
    drop(registry);
    if has_changed {
        agent.save().unwrap_or_else(|why| tracing::error!("{why}"));
    }
    send(agent, calls)?;
    report(agent)
}

fn report(agent: &Agent) -> Option<()> {
    let calls = lock(&agent.registry).results();
    send(agent, calls)
}

fn send(agent: &Agent, calls: Vec<Call>) -> Option<()> {
    if agent.is_name_taken.load(Relaxed) {
        lock(&agent.registry).doubt();
        return None;
    }
    let mut all_done = Some(());
    for Call { path, token, body } in calls {
        let token = match token {
            Some(token) if token.is_empty() => agent.default_token.get(),
            token => token.unwrap_or_else(|| agent.own_token()),
        };
        let whole = agent.servers.call(&format!("PUT {path}"), &token, body.to_string().as_bytes());
        if let Some(whole) = whole.as_ref().filter(|whole| whole.status != 200) {
            tracing::warn!(
                "PUT {path} has failed with {}: {}",
                whole.status,
                String::from_utf8_lossy(&whole.body)
            );
        }
        // One registration that the servers reject must not hold up the others.
        if whole.as_ref().is_none_or(|whole| whole.status >= 500) {
            lock(&agent.registry).doubt();
            all_done = None;
        }
        whole?;
    }
    all_done
}
