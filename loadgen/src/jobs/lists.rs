//! The load of API servers that restart: all objects are listed once a second, alternately as a stream and in pages. One
//! more reader has asked for all objects, and does not read them.

use serde_json::{Map, Value};

use super::{JobResult, Meter, Party, SESSION_MS};
use crate::clock::SECOND;
use crate::load::crowd::etcd::own::Own;
use crate::load::crowd::{Ask, Crowd, Event, Talk};
use crate::load::record::{histogram, record};
use crate::load::run::Trouble;
use crate::plan::Plan;
use crate::plan::workload::Scale;
use crate::results::output::{histogram_json, round};

/// At full scale; otherwise a hundredth, since all objects are written first.
const OBJECTS: u64 = 100_000;
const PAGE: u32 = 500;
/// Creates in flight on each connection. This many fit into its initial flow-control window.
const FLIGHT: usize = 16;
const STAND: u32 = 1;

pub fn run<T: Talk>(plan: &Plan) -> Result<JobResult, Trouble> {
    let mut party = Party::<T>::new(plan, SESSION_MS)?;
    let clock = party.clock;
    let first = party.invite(plan.conns)?;
    let below = format!("{}/registry/pods", party.make_root(first)?);
    let objects = if plan.scale == Some(Scale::Full) { OBJECTS } else { OBJECTS / 100 };
    let key = |nth: u64| format!("{below}/ns-{:02}/pod-{nth:08}", nth * 10 / objects);
    if plan.preload {
        let make = |crowd: &mut Crowd<T>, member, nth: usize, tag| {
            crowd.ask(member, Ask::Make { key: &key(nth as u64), ephemeral: false }, tag);
        };
        let members = first..first + plan.conns;
        party.insist(members, objects as usize, FLIGHT, make, "objects could not be made")?;
    }
    let still = party.invite(1)?;
    party.crowd.ask(still, Ask::Etcd(Own::Stream(&below)), STAND);
    party.crowd.stand_still(still);

    let from = clock.now();
    let meter = Meter::start(plan, clock);
    let mut lanes = [("stream", histogram()), ("pages", histogram())];
    let (mut lists, mut errors) = (0u64, 0u64);
    let mut cut = false;
    for nth in 0..plan.secs {
        let due = from + nth * SECOND;
        let _ = party.hear_until(due.max(clock.now()), |_, heard| {
            cut |= heard.member == still && heard.event == Event::Lost;
            Ok(false)
        });
        let records = if nth % 2 == 0 {
            party.look(first, Ask::Etcd(Own::Stream(&below)))? as u64
        } else {
            let mut records = 0;
            loop {
                let (from, is_first) = (key(records), records == 0);
                let page = Own::Page { below: &below, from: &from, limit: PAGE, is_first };
                let came = party.look(first, Ask::Etcd(page))? as u64;
                records += came;
                if came < u64::from(PAGE) || records >= objects {
                    break records;
                }
            }
        };
        record(&mut lanes[nth as usize % 2].1, clock.now() - due);
        lists += u64::from(records == objects);
        errors += u64::from(records != objects);
    }
    let mut figures = Map::new();
    meter.stop(plan, clock, lists, &mut figures);
    let mut latency = histogram();
    for (name, lane) in &lanes {
        latency.add(lane).expect("same bounds");
        figures.insert((*name).into(), Value::Object(histogram_json(lane)));
    }
    let secs = (clock.now() - from) as f64 / 1e9;
    figures.insert("ops_per_s".into(), round(lists as f64 / secs));
    figures.insert("records_per_s".into(), round((lists * objects) as f64 / secs));
    figures.insert("objects".into(), objects.into());
    figures.insert("still_reader_cut".into(), cut.into());
    figures.insert("errors".into(), errors.into());
    let partial = if errors > 0 { vec![format!("{errors} lists were incomplete")] } else { Vec::new() };
    Ok(JobResult { figures, latency, partial })
}
