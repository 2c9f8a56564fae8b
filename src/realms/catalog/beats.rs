//! Timers for TTL checks, for server heartbeats, and for deregistering services that stay critical.
//!
//! A heartbeat only resets the leader's timer (`Realm::touch`) and is not logged. A timer gets a new number whenever a command
//! restarts it. An expiry names that number, so it has no effect if a restart was applied first.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};

use super::fields::Fields;
use super::records::{CRITICAL, Check};
use super::tables::{Place, key};
use super::topics::Topic;
use super::work::Done;
use super::{Catalog, SERVERS, State, numbered};
use crate::{Effects, Flow};

/// A server counts as dead after this time without a heartbeat.
const SERVER: Nanos = Nanos(800_000_000);

/// The kinds of timers. On expiry, `Refresh` makes a check critical, `Grace` deregisters its service, and `Server` marks a server
/// as dead.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Beat {
    Refresh,
    Grace,
    Server,
}

fn place(beat: Beat, node: &str, check: &str) -> Vec<u8> {
    let mut place = key(&[node, check]);
    place.insert(0, beat as u8);
    place
}

impl State {
    /// The timer of a TTL check that has not expired.
    pub fn refresh_timer(&self, node: &str, check: &str) -> Option<u64> {
        numbered::get(self.table(Place::Beats), &place(Beat::Refresh, node, check))
    }

    /// The timer of a live server.
    pub fn server_timer(&self, node: &str) -> Option<u64> {
        numbered::get(self.table(Place::Beats), &place(Beat::Server, node, ""))
    }
}

impl Catalog {
    fn start(&mut self, place: &[u8], span: u64) {
        self.stop(place);
        self.work.changed = true;
        let number = self.work.index << 16 | self.work.beats.len() as u64 & 0xffff;
        numbered::set(&mut self.state, Place::Beats, place, number);
        self.work.beats.push((number, Nanos(span)));
    }

    fn stop(&mut self, place: &[u8]) {
        let table = self.state.table_mut(Place::Beats);
        if let Some(number) = numbered::get(table, place) {
            numbered::remove(table, place);
            self.work.changed = true;
            self.work.beats.push((number, Nanos(0)));
        }
    }

    /// Restarts a check's TTL.
    pub(super) fn await_refresh(&mut self, node: &str, check: &Check<'_>) {
        let place = place(Beat::Refresh, node, check.id);
        match check.ttl {
            0 => self.stop(&place),
            ttl => self.start(&place, ttl),
        }
    }

    /// Starts the deregistration timer when a check turns critical, and stops it when the check recovers.
    pub(super) fn bear(&mut self, node: &str, check: &Check<'_>) {
        let place = place(Beat::Grace, node, check.id);
        if check.status != CRITICAL || check.grace == 0 || check.service.is_empty() {
            self.stop(&place);
        } else if numbered::get(self.state.table(Place::Beats), &place).is_none() {
            self.start(&place, check.grace);
        }
    }

    pub(super) fn forget_beats(&mut self, node: &str, check: &str) {
        for beat in [Beat::Refresh, Beat::Grace] {
            self.stop(&place(beat, node, check));
        }
    }

    /// Starts a server's heartbeat timer. The door registers the server's service separately.
    pub(super) fn greet(&mut self, node: &str) -> Done {
        if self.state.node(node).is_none() {
            return Err("Missing node registration".into());
        }
        self.start(&place(Beat::Server, node, ""), SERVER.0);
        self.change(Topic::Probes);
        Ok(true)
    }

    pub(super) fn forget_server(&mut self, node: &str) {
        self.stop(&place(Beat::Server, node, ""));
        if !planted::is(Bug::KeepOwners) {
            self.change(Topic::Probes);
        }
    }

    /// Applies `ops::MISSED`. The payload is the expired timer's number.
    pub(super) fn miss(&mut self, payload: &[u8], effects: &mut Effects) -> Flow {
        let number = Fields(payload).number();
        let found = number.and_then(|number| numbered::key_of(self.state.table(Place::Beats), number));
        if let Some(place) = found
            && let Some((beat, names)) = place.split_first()
            && let Some((node, check)) =
                std::str::from_utf8(names).ok().and_then(|names| names.split_once('\0'))
        {
            self.keep_before();
            self.stop(&place);
            match *beat {
                beat if beat == Beat::Refresh as u8 => self.expire_check(node, check),
                beat if beat == Beat::Grace as u8 => {
                    let service = self.state.check(node, check).map_or("", |check| check.service).to_owned();
                    self.drop_service(node, &service);
                }
                _ => self.drop_service(node, SERVERS),
            }
        }
        self.finish(effects)
    }

    fn expire_check(&mut self, node: &str, id: &str) {
        let record = self.state.table(Place::Checks).get(&key(&[node, id])).map(<[u8]>::to_vec);
        let Some(old) = record.as_deref().and_then(Check::open) else { return };
        let output = match old.output {
            "" => "TTL expired".into(),
            last => format!("TTL expired (last output before timeout follows): {last}"),
        };
        // This cannot fail, because the check, its node and its service exist.
        let _ = self.put_check(node, Check { status: CRITICAL, output: &output, ..old });
    }

    /// Recreates the timers from the table, since snapshots do not hold them. See `Realm::rebuild`.
    pub(super) fn rebuild_beats(&mut self) {
        for (number, place) in numbered::all(self.state.table(Place::Beats)) {
            let Some((beat, names)) = place.split_first() else { continue };
            let names = String::from_utf8_lossy(names);
            let (node, check) = names.split_once('\0').unwrap_or_default();
            let check = self.state.check(node, check).unwrap_or_default();
            if check.ttl > 0 && planted::is(Bug::LoseBeatsByLoad) {
                continue;
            }
            let span = match *beat {
                beat if beat == Beat::Refresh as u8 => check.ttl,
                beat if beat == Beat::Grace as u8 => check.grace,
                _ => SERVER.0,
            };
            self.beats.set(number, Nanos(span), Nanos(0));
        }
    }
}
