//! Consul's checks that a service must renew: what thousands of them cost, and whether a check turns critical, or a
//! session ends, although its owner renews it.

use std::collections::HashSet;

use serde_json::Map;

use super::leases::on_schedule;
use super::{JobResult, Party, SESSION_MS};
use crate::clock::{MILLI, SECOND, run_number};
use crate::load::crowd::consul::Own;
use crate::load::crowd::{Ask, Crowd, Event, Talk};
use crate::load::record::{histogram, record};
use crate::load::run::Trouble;
use crate::plan::Plan;

/// The TTL of a check. It is renewed three times as often.
const TTL_S: u64 = 30;
const EVERY: u64 = 10 * SECOND;
/// Registrations in flight on each connection.
const FLIGHT: usize = 4;

/// Instances of one service, each with a check at the agent that its connection goes to.
struct Checks {
    service: String,
    /// For each instance, the member of the crowd that renews its check.
    members: Vec<usize>,
}

impl Checks {
    fn register<T: Talk>(party: &mut Party<'_, T>, first: usize, ttl_s: u64) -> Result<Checks, Trouble> {
        let (service, count) = (format!("loadgen-{}", run_number()), party.plan.clients());
        let mut members = vec![first; count];
        let ask = |crowd: &mut Crowd<T>, member, nth: usize, tag| {
            members[nth] = member;
            let id = format!("{service}-{nth}");
            crowd.ask(member, Ask::Consul(Own::Register { service: &service, id: &id, ttl_s }), tag);
        };
        let all = first..first + party.plan.conns;
        party.insist(all, count, FLIGHT, ask, "checks could not be registered")?;
        Ok(Checks { service, members })
    }

    fn report<T: Talk>(&self, crowd: &mut Crowd<T>, nth: usize, tag: u32) {
        let id = format!("{}-{nth}", self.service);
        crowd.ask(self.members[nth], Ask::Consul(Own::Report { id: &id, well: true }), tag);
    }

    /// The number of passing checks, as this member's server knows it.
    fn passing<T: Talk>(&self, party: &mut Party<'_, T>, member: usize) -> Result<i64, Trouble> {
        party.look(member, Ask::Consul(Own::Passing(&self.service)))
    }

    /// Agents report their checks to the catalog with a delay.
    fn await_all<T: Talk>(&self, party: &mut Party<'_, T>, member: usize) -> Result<(), Trouble> {
        let until = party.clock.now() + PATIENCE;
        while self.passing(party, member)? < self.members.len() as i64 {
            if party.clock.now() > until {
                return Err(Trouble::Prepare("the catalog does not show all checks in time".into()));
            }
            party.pause(100 * MILLI);
        }
        Ok(())
    }

    /// Removes the instances, so that they do not affect later measurements.
    fn deregister<T: Talk>(&self, party: &mut Party<'_, T>) {
        for (nth, &member) in self.members.iter().enumerate() {
            let id = format!("{}-{nth}", self.service);
            party.crowd.ask(member, Ask::Consul(Own::Deregister(&id)), nth as u32);
        }
        let mut left = self.members.len();
        let _ = party.hear_until(party.clock.now() + PATIENCE, |_, heard| {
            left -= usize::from(matches!(heard.event, Event::Done { .. }));
            Ok(left == 0)
        });
    }
}

const PATIENCE: u64 = 60 * SECOND;

pub fn renew<T: Talk>(plan: &Plan) -> Result<JobResult, Trouble> {
    let mut party = Party::<T>::new(plan, SESSION_MS)?;
    let first = party.invite(plan.conns)?;
    let checks = Checks::register(&mut party, first, TTL_S)?;
    checks.await_all(&mut party, first)?;
    let renewed = |event| match event {
        Event::Done { tag, code, .. } => Some((tag as usize, code == 0)),
        _ => None,
    };
    let ask = |crowd: &mut Crowd<T>, nth| checks.report(crowd, nth, nth as u32);
    let mut ended = on_schedule(&mut party, EVERY, ask, renewed)?;
    if ended.partial.is_empty() {
        let critical = checks.members.len() as i64 - checks.passing(&mut party, first)?;
        ended.figures.insert("critical".into(), critical.into());
        checks.deregister(&mut party);
    }
    Ok(ended)
}

/// The shortest TTL that Consul accepts for a session.
const SHORT_TTL_S: u64 = 10;
const LOOK_EVERY: u64 = 100 * MILLI;
const REPORT: u32 = 1;
const SESSION: u32 = 2;
const LOOK: u32 = 3;

/// Runs beside a fail-over, on servers that stay up: each check, and a session for each connection, is renewed once a
/// second.
pub fn vigil<T: Talk>(plan: &Plan) -> Result<JobResult, Trouble> {
    let mut party = Party::<T>::new(plan, SESSION_MS)?;
    let clock = party.clock;
    let looking = party.invite(plan.servers.len())?;
    let lookers = looking..looking + plan.servers.len();
    let first = party.invite(plan.conns)?;
    party.open_each(first, plan.conns, Ask::Consul(Own::Session(SHORT_TTL_S)))?;
    let checks = Checks::register(&mut party, first, SHORT_TTL_S)?;
    let (began, count) = (clock.now(), plan.clients());
    let until = began + plan.secs * SECOND;
    let (mut renewals, mut looks, mut redials) = (0, 0, 0u64);
    let (mut ended, mut forgotten) = (HashSet::new(), 0u64);
    let (mut fewest, mut looked, mut latency) = (count as i64, 0u64, histogram());
    // Agents report their checks to the catalog with a delay. A server is judged once it has seen all of them.
    let mut complete = HashSet::new();
    while clock.now() < until {
        let now = clock.now();
        while began + renewals * SECOND / count as u64 <= now {
            let nth = renewals as usize % count;
            checks.report(&mut party.crowd, nth, REPORT);
            if nth < plan.conns {
                party.crowd.ask(first + nth, Ask::KeepAlive, SESSION);
            }
            renewals += 1;
        }
        if began + looks * LOOK_EVERY <= now {
            let passing = Ask::Consul(Own::Passing(&checks.service));
            lookers.clone().for_each(|member| party.crowd.ask(member, passing, LOOK));
            looks += 1;
        }
        party.crowd.turn(now + 10 * MILLI, &mut party.heard).map_err(super::local)?;
        for heard in std::mem::take(&mut party.heard) {
            match heard.event {
                Event::Lost => {
                    redials += 1;
                    party.crowd.redial(heard.member, party.crowd.server(heard.member));
                }
                // Without a leader the answer is 500, and the next renewal tries again.
                Event::Done { tag: SESSION, code: 404, .. } => drop(ended.insert(heard.member)),
                Event::Done { tag: REPORT, code: 404, .. } => forgotten += 1,
                Event::Done { tag: LOOK, code: 0, value } => {
                    if value == count as i64 {
                        complete.insert(heard.member);
                    }
                    if !complete.contains(&heard.member) {
                        continue;
                    }
                    looked += 1;
                    fewest = fewest.min(value);
                    record(&mut latency, heard.now.saturating_sub(began + (looks - 1) * LOOK_EVERY));
                }
                _ => {}
            }
        }
    }
    checks.deregister(&mut party);
    let flapped = (count as i64 - fewest) as u64 + forgotten;
    let mut figures = Map::new();
    figures.insert("looks".into(), looked.into());
    figures.insert("sessions_ended_early".into(), ended.len().into());
    figures.insert("checks_flapped".into(), flapped.into());
    figures.insert("redials".into(), redials.into());
    figures.insert("errors".into(), (ended.len() as u64 + flapped).into());
    let mut partial = Vec::new();
    if complete.len() < plan.servers.len() {
        partial.push("not every server had seen all checks before the end".into());
    }
    Ok(JobResult { figures, latency, partial })
}
