//! Who must be heard from: checks that their owners refresh, and servers. And checks that may be critical only for so long.
//!
//! A sign of life reaches the leader's timer and nothing else (`Realm::touch`): the log has none of it. Each timer has a number
//! of its own in the table, and a new one whenever it is started anew, so that a command which says that one has run out is
//! void if somebody was faster.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};

use super::fields::Fields;
use super::records::{CRITICAL, Check};
use super::tables::{Place, key};
use super::topics::Topic;
use super::work::Done;
use super::{Catalog, SERVERS, State, numbered};
use crate::{Effects, Flow};

/// So long a server lives without being heard from.
const SERVER: Nanos = Nanos(800_000_000);

/// What becomes of whoever is not heard from: the check is critical, its service goes, the server is none.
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
    /// The timer of a check that has been refreshed in time so far.
    pub fn refresh_timer(&self, node: &str, check: &str) -> Option<u64> {
        numbered::get(self.table(Place::Beats), &place(Beat::Refresh, node, check))
    }

    /// That of a server that lives.
    pub fn server_timer(&self, node: &str) -> Option<u64> {
        numbered::get(self.table(Place::Beats), &place(Beat::Server, node, ""))
    }
}

impl Catalog {
    fn start(&mut self, place: &[u8], span: u64) {
        self.stop(place);
        self.work.changed = true;
        let number = self.work.index << 16 | self.work.beats.len() as u64 & 0xffff;
        numbered::set(self.state.table_mut(Place::Beats), place, number);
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

    /// From now on its owner has its whole time again.
    pub(super) fn await_refresh(&mut self, node: &str, check: &Check<'_>) {
        let place = place(Beat::Refresh, node, check.id);
        match check.ttl {
            0 => self.stop(&place),
            ttl => self.start(&place, ttl),
        }
    }

    /// It is critical for too long one day, or not any more.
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

    /// A server has come. Its service is its door's to register.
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

    /// See `ops::MISSED`: the number of the timer that has run out.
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
        // Nothing that it is made of is new, so nothing refuses it.
        let _ = self.put_check(node, Check { status: CRITICAL, output: &output, ..old });
    }

    /// Timers are no state: see `Realm::rebuild`.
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
