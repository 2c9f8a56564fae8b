//! Runs the host's checks, and syncs the host's registrations to the catalog (Consul's
//! anti-entropy).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_base::meter::Meter;
use quorate_consul::door::local::{Call, without_deep_values};
use quorate_runtime as runtime;
use serde_json::Value;

use super::{Agent, lock};

/// The interval between reconciliations with the catalog. It is shorter than the smallest allowed
/// `DeregisterCriticalServiceAfter`, so the agent sees that a service is critical before the
/// servers remove that service.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum SyncTask {
    #[default]
    None,
    /// Send the results of the host's checks to a server.
    Report,
    /// Reconcile the registry with the catalog, and then send the results of the host's checks.
    Reconcile,
}

/// The pending task of the anti-entropy thread. `Reconcile` supersedes `Report`.
#[derive(Default)]
pub struct SyncTasks(Mutex<SyncTask>, Condvar);

impl SyncTasks {
    pub fn schedule_reconcile(&self) {
        self.add(SyncTask::Reconcile);
    }

    fn add(&self, task: SyncTask) {
        let mut pending_task = lock(&self.0);
        *pending_task = task.max(*pending_task);
        self.1.notify_one();
    }

    fn take(&self, deadline: Instant) -> SyncTask {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let wait_result =
            self.1.wait_timeout_while(lock(&self.0), remaining, |next| *next == SyncTask::None);
        let task =
            std::mem::take(&mut *wait_result.expect("no thread panics while holding the lock").0);
        if Instant::now() >= deadline { SyncTask::Reconcile } else { task }
    }
}

pub fn run_probes(agent: &Arc<Agent>) {
    let callback_agent = agent.clone();
    let on_done = move |probe_id, status, output: String| {
        if lock(&callback_agent.registry).on_probe_result(runtime::now(), probe_id, status, &output)
        {
            callback_agent.sync_tasks.add(SyncTask::Report);
        }
    };
    loop {
        let probes =
            lock(&agent.registry).due_probes(runtime::now(), on_done.clone(), &Meter::unlimited());
        probes.into_iter().for_each(crate::probes::start);
        std::thread::sleep(PROBE_POLL_INTERVAL);
    }
}

pub fn run_anti_entropy(agent: &Agent) {
    let mut next_sync_at = Instant::now();
    loop {
        let task = agent.sync_tasks.take(next_sync_at);
        let change_lock = lock(&agent.change_lock);
        match if task == SyncTask::Reconcile {
            reconcile(agent, &change_lock)
        } else {
            report(agent)
        } {
            None => next_sync_at = Instant::now() + RETRY_DELAY,
            Some(()) if task == SyncTask::Reconcile => {
                next_sync_at = Instant::now() + SYNC_INTERVAL
            }
            Some(()) => {}
        }
    }
}

/// Compares the registry with the catalog and repairs the differences. Returns `None` if a server
/// request failed and a retry is needed.
pub fn reconcile(agent: &Agent, _change_lock: &MutexGuard<'_, ()>) -> Option<()> {
    if agent.is_leaving.load(Relaxed) || agent.is_name_taken.load(Relaxed) {
        return Some(());
    }
    let fetch_json = |line| {
        let response = agent
            .servers
            .call(line, &agent.internal_token(), b"")
            .filter(|response| response.status == 200)?;
        serde_json::from_slice::<Value>(&without_deep_values(&response.body)).ok()
    };
    let services = fetch_json("GET /v1/agent/services")?;
    let checks = fetch_json("GET /v1/agent/checks?status-only")?;
    let mut registry = lock(&agent.registry);
    let old_contents = registry.save();
    let calls = registry.reconcile(&agent.config.name, &services, &checks);
    let has_changed = registry.save() != old_contents;
    drop(registry);
    if has_changed {
        agent.save().unwrap_or_else(|error| tracing::error!("{error:#}"));
    }
    send(agent, calls)?;
    report(agent)
}

fn report(agent: &Agent) -> Option<()> {
    let calls = lock(&agent.registry).take_updates();
    send(agent, calls)
}

fn send(agent: &Agent, calls: Vec<Call>) -> Option<()> {
    if agent.is_name_taken.load(Relaxed) {
        lock(&agent.registry).mark_unsynced();
        return None;
    }
    let mut result = Some(());
    for Call { path, token, body } in calls {
        let token = match token {
            Some(token) if token.is_empty() => agent.default_token.get(),
            token => token.unwrap_or_else(|| agent.internal_token()),
        };
        let response =
            agent.servers.call(&format!("PUT {path}"), &token, body.to_string().as_bytes());
        if let Some(response) = response.as_ref().filter(|response| response.status != 200) {
            let text = String::from_utf8_lossy(&response.body);
            tracing::warn!("PUT {path} has failed with {}: {text}", response.status);
        }
        // After a server error, request a retry but continue, so that one rejected registration
        // does not hold up the others. Stop only if no server responds.
        if response.as_ref().is_none_or(|response| response.status >= 500) {
            lock(&agent.registry).mark_unsynced();
            result = None;
        }
        response?;
    }
    result
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::mpsc;

    use quorate_base::Nanos;
    use quorate_base::meter::Meter;
    use quorate_consul::door::local::{Change, Registry};
    use serde_json::json;

    /// Runs an HTTP check of `url`, and returns its status and output.
    fn run_check(url: &str, allows_loopback: bool) -> (&'static str, String) {
        let check =
            json!({ "Name": "c", "HTTP": url, "Interval": "1s", "Timeout": "30s" }).to_string();
        let mut registry = Registry::default();
        registry.apply(
            Change::parse("/v1/agent/check/register", "", check.as_bytes(), &Meter::unlimited())
                .unwrap()
                .unwrap(),
            "",
            true,
        );
        let (sender, result) = mpsc::channel();
        let on_done = move |_, status, output| _ = sender.send((status, output));
        let mut probes = [0, 2_000_000_000]
            .into_iter()
            .flat_map(|now| registry.due_probes(Nanos(now), on_done.clone(), &Meter::unlimited()));
        let mut probe = probes.next().unwrap();
        probe.policy.allows_all = allows_loopback;
        crate::probes::start(probe);
        result.recv().unwrap()
    }

    #[test]
    fn an_http_check_follows_redirects_and_obeys_its_address_policy() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://localhost:{}/old", listener.local_addr().unwrap().port());
        let (status, output) = run_check(&url, false);
        assert!(
            status == "critical" && output.contains("may not connect to this address"),
            "{output}"
        );

        let responses = [
            "302 Found\r\nLocation: /new\r\n\r\n",
            "200 OK\r\nContent-Length: 99\r\n\r\ncut short",
        ];
        let target = std::thread::spawn(move || {
            responses.map(|response| {
                let (mut client, _) = listener.accept().unwrap();
                let lines = BufReader::new(&client).lines().map(Result::unwrap);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                write!(client, "HTTP/1.1 {response}").unwrap();
                head
            })
        });
        assert_eq!(
            run_check(&url, true),
            ("passing", format!("HTTP GET {url}: 200 OK Output: cut short"))
        );
        for (head, path) in target.join().unwrap().iter().zip(["/old", "/new"]) {
            assert_eq!(head[0], format!("GET {path} HTTP/1.1"));
            assert!(head.contains(&"x-quorate-check: 1".into()), "{head:?}");
        }
    }
}
