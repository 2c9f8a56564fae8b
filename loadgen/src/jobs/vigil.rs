//! Watches and leases while servers die: one client writes numbered keys, a watcher at each server continues at another
//! server from the revision it saw last, and leases are renewed each second. Counts events that are missed or repeated,
//! and leases that end early.

use std::collections::HashSet;

use serde_json::Map;

use super::leases::Leases;
use super::{JobResult, Party, SESSION_MS};
use crate::clock::{MILLI, SECOND, run_number};
use crate::load::crowd::etcd::own::Own;
use crate::load::crowd::{Ask, Crowd, Event, Talk};
use crate::load::record::{histogram, record};
use crate::load::run::Trouble;
use crate::plan::Plan;

const TTL_S: u64 = 5;
const RENEW_EVERY: u64 = SECOND;
const WRITE_EVERY: u64 = 5 * MILLI;
/// The time after the last write for events that have not arrived yet.
const PATIENCE: u64 = 10 * SECOND;
/// Keys with lower numbers belong to leases.
const WRITES: u64 = 1 << 20;
const FOLLOW: u32 = 2;

/// Follows all keys, at any server that it can reach.
#[derive(Default)]
struct Watcher {
    revision: u64,
    told: HashSet<u64>,
    repeated: u64,
}

impl Watcher {
    fn follow<T: Talk>(&self, crowd: &mut Crowd<T>, member: usize, below: &str) {
        // Continues after the newest revision it has seen, at first the one at which the watch was created.
        let revision = if self.revision > 0 { self.revision + 1 } else { 0 };
        crowd.ask(member, Ask::Etcd(Own::Follow { below, revision }), FOLLOW);
    }
}

pub fn run<T: Talk>(plan: &Plan) -> Result<JobResult, Trouble> {
    let mut party = Party::<T>::new(plan, SESSION_MS)?;
    let clock = party.clock;
    let (writer, servers) = (party.invite(1)?, plan.servers.clone());
    let below = format!("{}/vigil-{}", party.make_root(writer)?, run_number());
    let mut watchers: Vec<Watcher> = servers.iter().map(|_| Watcher::default()).collect();
    let watching = party.invite(servers.len())?;
    for (nth, watcher) in watchers.iter_mut().enumerate() {
        let follow = Ask::Etcd(Own::Follow { below: &below, revision: 0 });
        watcher.revision = party.look(watching + nth, follow)? as u64;
    }
    let first = party.invite(plan.conns)?;
    let leases = Leases::grant(&mut party, first, TTL_S)?;
    let bind = |nth: usize| Own::Bind { below: &below, first: nth as u64, count: 1, lease: leases.id(nth) };
    leases.each(&mut party, "leases could not be bound to a key", bind)?;

    let count = plan.clients();
    let began = clock.now();
    let until = began + plan.secs * SECOND;
    // For each lease: when its outstanding renewal was sent, and when its last acknowledged renewal expires.
    let mut asked = vec![None; count];
    let mut good_until = vec![began; count];
    let (mut written, mut renewals) = (0, 0);
    let mut acked = HashSet::new();
    let (mut early, mut redials, mut latency) = (0u64, 0u64, histogram());
    let is_told = |watchers: &[Watcher], acked: &HashSet<u64>| {
        watchers.iter().all(|watcher| acked.iter().all(|number| watcher.told.contains(number)))
    };
    loop {
        let now = clock.now();
        if now > until + PATIENCE || now > until + SECOND && is_told(&watchers, &acked) {
            break;
        }
        while now < until && began + written * WRITE_EVERY <= now {
            let key = format!("{below}/{:010}", WRITES + written);
            party.crowd.ask(writer, Ask::Put(&key), WRITES as u32 + written as u32);
            written += 1;
        }
        while began + renewals * RENEW_EVERY / count as u64 <= now {
            let nth = renewals as usize % count;
            asked[nth] = asked[nth].or(Some(now));
            leases.renew(&mut party.crowd, nth);
            renewals += 1;
        }
        party.crowd.turn(now + MILLI, &mut party.heard).map_err(super::local)?;
        for heard in std::mem::take(&mut party.heard) {
            let watcher = heard.member.checked_sub(watching).filter(|nth| *nth < watchers.len());
            match heard.event {
                Event::Lost => {
                    let at = party.crowd.server(heard.member);
                    let nth = servers.iter().position(|server| *server == at).unwrap_or(0);
                    redials += 1;
                    party.crowd.redial(heard.member, servers[(nth + 1) % servers.len()]);
                }
                Event::Ready => {
                    if let Some(nth) = watcher {
                        watchers[nth].follow(&mut party.crowd, heard.member, &below);
                    }
                }
                Event::Told { number, revision, gone } => {
                    let Some(nth) = watcher else { continue };
                    let watcher = &mut watchers[nth];
                    watcher.repeated += u64::from(revision < watcher.revision);
                    watcher.revision = revision.max(watcher.revision);
                    if gone {
                        let good = good_until.get(number as usize).copied().unwrap_or(0);
                        early += u64::from(heard.now < good);
                    } else if !watcher.told.insert(number) {
                        watcher.repeated += 1;
                    } else if let Some(nth) = number.checked_sub(WRITES) {
                        record(&mut latency, heard.now.saturating_sub(began + nth * WRITE_EVERY));
                    }
                }
                Event::Done { tag, code: 0, .. } if u64::from(tag) >= WRITES && heard.member == writer => {
                    acked.insert(u64::from(tag));
                }
                event => {
                    if let Some((nth, true)) = leases.renewed(event)
                        && let Some(since) = asked[nth].take()
                    {
                        good_until[nth] = since + TTL_S * SECOND;
                    }
                }
            }
        }
    }
    let missed: usize = watchers
        .iter()
        .map(|watcher| acked.iter().filter(|number| !watcher.told.contains(number)).count())
        .sum();
    let repeated: u64 = watchers.iter().map(|watcher| watcher.repeated).sum();
    let mut figures = Map::new();
    figures.insert("acknowledged".into(), acked.len().into());
    figures.insert("missed_events".into(), missed.into());
    figures.insert("repeated_events".into(), repeated.into());
    figures.insert("leases_ended_early".into(), early.into());
    figures.insert("redials".into(), redials.into());
    figures.insert("errors".into(), (missed as u64 + repeated + early).into());
    let mut partial = Vec::new();
    if acked.is_empty() {
        partial.push("no write was acknowledged".into());
    }
    Ok(JobResult { figures, latency, partial })
}
