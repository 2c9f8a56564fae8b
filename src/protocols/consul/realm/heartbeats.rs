//! Timers for TTL checks, for server heartbeats, and for deregistering services that stay critical.
//!
//! A heartbeat only resets the leader's timer (`Realm::keep_alive`) and is not logged. A timer gets
//! a new id whenever a command restarts it. The command that reports a timeout names the timer's
//! id, so it has no effect if a restart was applied first.

use quorate_api::{Effects, Progress};
use quorate_base::Nanos;
use quorate_tables::access::{Access, AlwaysOk, Cursor};

use super::execution::{Executor, OpOutcome};
use super::fields::FieldReader;
use super::reader::Reader;
use super::records::{CRITICAL, Check};
use super::tables::{TableId, key};
use super::topics::Topic;
use super::{SERVER_SERVICE, dual_index};

/// A server counts as dead after this time without a heartbeat.
const SERVER_TIMEOUT: Nanos = Nanos(800_000_000);

/// The kinds of timers. A timer's key begins with its kind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimerKind {
    /// Makes a TTL check critical when no heartbeat has arrived in time.
    CheckTtl,
    /// Deregisters the service of a check that has stayed critical.
    Deregister,
    /// Marks a server as dead.
    Server,
}

fn timer_key(kind: TimerKind, node: &str, check: &str) -> Vec<u8> {
    [&[kind as u8][..], &key(&[node, check])].concat()
}

impl<'a, A: Access> Reader<'a, A> {
    /// The id of a TTL check's timer, unless the TTL has expired.
    pub fn check_ttl_timer(self, node: &str, check: &str) -> Option<u64> {
        self.timer_id(&timer_key(TimerKind::CheckTtl, node, check))
    }

    /// The id of a server's heartbeat timer, unless the server counts as dead.
    pub fn server_timer(self, node: &str) -> Option<u64> {
        self.timer_id(&timer_key(TimerKind::Server, node, ""))
    }

    fn timer_id(self, table_key: &[u8]) -> Option<u64> {
        dual_index::get(self.table(TableId::Heartbeats), table_key, self.meter())
    }

    /// The node names of the servers whose heartbeat timers have not expired.
    pub fn servers(self) -> Result<Vec<&'a str>, A::Error> {
        // Clients can register any number of instances of the service, but cannot start timers.
        let prefix = dual_index::forward_key(&[TimerKind::Server as u8]);
        let timers = self.state().table(TableId::Heartbeats).scan_prefix(&prefix, self.access())?;
        let servers = timers.filter_map_items(|(table_key, _)| {
            let table_key = table_key.to_vec();
            let name = std::str::from_utf8(&table_key[prefix.len()..]).ok()?.strip_suffix('\0')?;
            self.first_key_with_prefix(TableId::Instances, &key(&[SERVER_SERVICE, name, ""]))?;
            Some(self.node(name)?.name)
        });
        servers.into_vec()
    }
}

impl Executor<'_> {
    fn start_timer(&mut self, table_key: &[u8], timeout_ns: u64) {
        self.stop_timer(table_key);
        self.execution.has_changed = true;
        // The id combines the command's index with a 16-bit count of its timer changes, so every
        // replica derives the same id.
        let timer_id = self.execution.index << 16 | self.execution.heartbeats.len() as u64 & 0xffff;
        self.state.set_number(TableId::Heartbeats, table_key, timer_id);
        self.execution.heartbeats.push((timer_id, Nanos(timeout_ns)));
    }

    fn stop_timer(&mut self, table_key: &[u8]) {
        if let Some(timer_id) = self.state.remove_number(TableId::Heartbeats, table_key) {
            self.execution.has_changed = true;
            self.execution.heartbeats.push((timer_id, Nanos(0)));
        }
    }

    /// Restarts the timer of a check's TTL, or stops it if the check has no TTL.
    pub(super) fn restart_check_ttl(&mut self, node: &str, check: &Check<'_>) {
        let table_key = timer_key(TimerKind::CheckTtl, node, check.id);
        match check.ttl {
            0 => self.stop_timer(&table_key),
            ttl => self.start_timer(&table_key, ttl),
        }
    }

    /// Starts the deregistration timer when a check turns critical, and stops it when the check
    /// recovers.
    pub(super) fn update_deregister_timer(&mut self, node: &str, check: &Check<'_>) {
        let table_key = timer_key(TimerKind::Deregister, node, check.id);
        if check.status != CRITICAL || check.deregister_after == 0 || check.service.is_empty() {
            self.stop_timer(&table_key);
        } else if self.state.read().timer_id(&table_key).is_none() {
            self.start_timer(&table_key, check.deregister_after);
        }
    }

    pub(super) fn stop_check_timers(&mut self, node: &str, check: &str) {
        for kind in [TimerKind::CheckTtl, TimerKind::Deregister] {
            self.stop_timer(&timer_key(kind, node, check));
        }
    }

    /// Starts a server's heartbeat timer. The door registers the server's service separately.
    pub(super) fn start_server_timer(&mut self, node: &str) -> OpOutcome {
        if self.state.read().node(node).is_none() {
            return Err("Missing node registration".into());
        }
        self.start_timer(&timer_key(TimerKind::Server, node, ""), SERVER_TIMEOUT.0);
        self.mark_changed(Topic::Probes);
        Ok(true)
    }

    pub(super) fn stop_server_timer(&mut self, node: &str) {
        self.stop_timer(&timer_key(TimerKind::Server, node, ""));
        self.mark_changed(Topic::Probes);
    }

    /// Applies `ops::HEARTBEAT_MISSED`. The payload is the expired timer's id.
    pub(super) fn on_heartbeat_missed(
        &mut self,
        payload: &[u8],
        effects: &mut Effects,
    ) -> Progress {
        let timer_id = FieldReader(payload).number();
        let expired_key = timer_id.and_then(|timer_id| {
            dual_index::find_key(self.state.table(TableId::Heartbeats), timer_id, self.meter)
        });
        if let Some(table_key) = expired_key
            && let Some((kind, names)) = table_key.split_first()
            && let Some((node, check)) =
                std::str::from_utf8(names).ok().and_then(|names| names.split_once('\0'))
        {
            self.save_state();
            self.stop_timer(&table_key);
            match *kind {
                kind if kind == TimerKind::CheckTtl as u8 => self.expire_check(node, check),
                kind if kind == TimerKind::Deregister as u8 => {
                    let service = self
                        .state
                        .read()
                        .check_head(node, check)
                        .map_or("", |check| check.service)
                        .to_owned();
                    self.delete_service(node, &service);
                }
                _ => self.delete_service(node, SERVER_SERVICE),
            }
        }
        self.finish(effects)
    }

    fn expire_check(&mut self, node: &str, id: &str) {
        let record = self.state.copy_check(node, id);
        let Some(old_check) = record.as_deref().and_then(Check::open) else { return };
        let output = match old_check.output {
            "" => "TTL expired".into(),
            last_output => {
                format!("TTL expired (last output before timeout follows): {last_output}")
            }
        };
        // `put_check` cannot fail here, because the check, its node and its service exist.
        let _ = self.put_check(node, Check { status: CRITICAL, output: &output, ..old_check });
    }

    /// Recreates the in-memory heartbeat timers from the `Heartbeats` table, after a snapshot has
    /// been loaded.
    pub(super) fn rebuild_heartbeats(&mut self) {
        let table = self.state.table(TableId::Heartbeats);
        let timers = dual_index::entries(table, self.state.read().access()).always_ok();
        for (timer_id, table_key) in timers.into_items() {
            let Some((kind, names)) = table_key.split_first() else { continue };
            let names = String::from_utf8_lossy(names);
            let (node, check) = names.split_once('\0').unwrap_or_default();
            let check = self.state.read().check_head(node, check).unwrap_or_default();
            let timeout = match *kind {
                kind if kind == TimerKind::CheckTtl as u8 => check.ttl,
                kind if kind == TimerKind::Deregister as u8 => check.deregister_after,
                _ => SERVER_TIMEOUT.0,
            };
            self.heartbeats.set(timer_id, Nanos(timeout), Nanos(0));
        }
    }
}
