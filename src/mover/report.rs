//! The state of the move for operators, and what stands in the way of the next step.

use quorate_base::Nanos;
use quorate_realms::kv::source::Phase;
use serde_json::{Value, json};

use crate::desk::Order;
use crate::hub::{Hub, ms};
use crate::old::SEAL_USER;
use crate::proof::{self, AGE_MAX_MS};

/// The greatest lag at which the status is green, and at which a switch or a return begins.
const LAG_MAX: Nanos = ms(1000);
const LAG_FOR_SWITCH: Nanos = ms(250);
/// The number of seconds in the chart of the lag.
const LAGS_MAX: usize = 300;

pub struct Obstacle {
    pub text: String,
    /// It usually goes away within seconds.
    pub passes: bool,
}

pub fn phase_name(phase: Phase) -> &'static str {
    ["none", "loading", "following", "fencing", "leading", "returning"][phase as usize]
}

/// How far the system that follows is behind, if that is known. A measurement that is under way counts once it takes long.
fn lag(hub: &Hub) -> Option<Nanos> {
    let work = hub.work.borrow();
    let waited = work.lags_since.map(|since| hub.now().since(since));
    work.lag.max(waited.filter(|waited| work.lag.is_some() || *waited > LAG_FOR_SWITCH))
}

pub fn lags_too_far(hub: &Hub) -> bool {
    lag(hub) > Some(LAG_FOR_SWITCH)
}

pub fn alarms(hub: &Hub) -> Vec<String> {
    hub.work
        .borrow()
        .alarms
        .iter()
        .map(|alarm| format!("etcd has the alarm {alarm}: remove its cause, and disarm it"))
        .collect()
}

/// The reasons why a switch, its rehearsal or a return cannot begin.
pub fn obstacles(hub: &Hub, order: Order) -> Vec<Obstacle> {
    let (source, view, mut all) = (hub.source(), hub.view(), Vec::new());
    let mut add = |passes, text: &str| all.push(Obstacle { text: text.to_owned(), passes });
    if let (Order::Back { .. }, Some(why)) = (order, &source.closed) {
        add(false, &format!("the way back is closed: {why}. Use `quorate export etcd` to return"));
        return all;
    }
    match &source.proof {
        None => add(true, "there is no proof yet that both systems hold the same"),
        Some(proof) => match &proof.failure {
            Some(why) => {
                add(false, &format!("the proof has failed: {why}. Run `quorate move start --again`"))
            }
            None if hub.wall_ms.get().abs_diff(proof.wall_ms) > AGE_MAX_MS => {
                add(true, "the last proof is too old")
            }
            None if proof::is_missing(hub) => {
                add(true, "there is no proof yet since the last reconnect to etcd")
            }
            None => {}
        },
    }
    match (hub.best(), lag(hub)) {
        (Err(why), _) => add(true, why),
        (_, None) => add(true, "the lag has not been measured yet"),
        (_, Some(lag)) if lags_too_far(hub) => {
            add(true, &format!("the lag is {} ms; lower the load", lag.as_millis()))
        }
        _ => {}
    }
    alarms(hub).iter().for_each(|alarm| add(false, alarm));
    if matches!(order, Order::Back { .. }) {
        return all;
    }
    if source.is_sealed {
        add(true, "etcd still has the seal of the last switch");
    }
    let Order::Switch { leaves_clients, is_port_closed, .. } = order else { return all };
    if view.is_crowded {
        add(
            false,
            "the history or the data is near this cluster's limit: compact etcd, or raise --etcd-keep and --etcd-quota",
        );
    }
    if view.has_users && !is_port_closed {
        add(
            false,
            "etcd's users could write there after the switch: close its client port to them, and pass --port-closed",
        );
    }
    for (server, member) in
        hub.config.servers.iter().zip(hub.members.borrow().iter()).filter(|_| !leaves_clients)
    {
        match member.clients {
            Some((0, _)) => {}
            None if !member.is_counted => {
                add(true, &format!("the clients of {} have not been counted yet", server.url()))
            }
            Some((watches, _)) => {
                add(
                    false,
                    &format!(
                        "{} has {watches} watches of other clients: move them, or pass --leave-clients",
                        server.url()
                    ),
                );
            }
            None => add(
                false,
                &format!(
                    "{} shows no metrics, so its clients are unknown: pass --leave-clients",
                    server.url()
                ),
            ),
        }
    }
    all
}

/// Keeps the desk's papers current.
pub async fn publish(hub: &Hub) {
    let mut next_sample = Nanos(0);
    loop {
        if hub.now() >= next_sample && hub.source().phase != Phase::None {
            let lag = lag(hub).map(Nanos::as_millis);
            let lags = &mut hub.work.borrow_mut().lags;
            lags.push_back(lag);
            lags.drain(..lags.len().saturating_sub(LAGS_MAX));
            next_sample = hub.now().plus(ms(1000));
        }
        publish_now(hub);
        let key = || (hub.source().phase, hub.view().leads);
        let before = key();
        hub.within(ms(250), hub.until(|| key() != before)).await;
    }
}

pub fn publish_now(hub: &Hub) {
    let (source, view) = (hub.source(), hub.view());
    let differences =
        view.comparison.differences.iter().filter_map(|text| serde_json::from_str::<Value>(text).ok());
    let seal = (!source.password.is_empty()).then(|| format!("{SEAL_USER}:{}", source.password));
    hub.desk.publish(
        view.leads.is_some(),
        report(hub),
        json!({ "differences": differences.collect::<Vec<_>>(), "seal": seal }),
    );
}

fn members(hub: &Hub) -> Vec<Value> {
    let members = hub.members.borrow();
    let shown = hub.config.servers.iter().zip(members.iter()).map(|(server, member)| match &member.status {
        Ok(status) if hub.source().cluster != 0 && status.cluster != hub.source().cluster => {
            json!({ "url": server.url(), "error": "it belongs to another cluster" })
        }
        Ok(status) => json!({
            "url": server.url(),
            "id": format!("{:x}", status.id),
            "version": status.version,
            "leads": status.leader == status.id,
            "bytes": status.bytes,
            "revision": status.revision,
            "watches": member.clients.map(|clients| clients.0),
            "keep_alives": member.clients.map(|clients| clients.1),
        }),
        Err(why) => json!({ "url": server.url(), "error": why }),
    });
    shown.collect()
}

fn report(hub: &Hub) -> Value {
    let (source, view, work, lag) = (hub.source(), hub.view(), hub.work.borrow(), lag(hub));
    let (leads, next, order) = match source.phase {
        Phase::None => ("quorate", Some("start"), None),
        Phase::Loading => ("old", None, None),
        Phase::Following => ("old", Some("switch"), Some(Order::SWITCH)),
        Phase::Fencing | Phase::Returning => ("nobody", None, None),
        Phase::Leading => ("quorate", Some("finish"), Some(Order::BACK)),
    };
    let obstacles: Vec<String> =
        order.into_iter().flat_map(|order| obstacles(hub, order)).map(|one| one.text).collect();
    let (blockers, back_blockers) =
        if order == Some(Order::BACK) { (Vec::new(), obstacles) } else { (obstacles, Vec::new()) };
    let age_ms = source.proof.as_ref().map(|proof| hub.wall_ms.get().saturating_sub(proof.wall_ms));
    let has_failed =
        source.closed.is_some() || source.proof.as_ref().is_some_and(|proof| proof.failure.is_some());
    let is_well = age_ms.is_some_and(|age| age <= AGE_MAX_MS)
        && lag.is_some_and(|lag| lag < LAG_MAX)
        && hub.best().is_ok()
        && (view.leads.is_none() || !proof::is_missing(hub));
    let theirs =
        hub.members.borrow().iter().filter_map(|member| Some(member.status.as_ref().ok()?.revision)).max();
    let behind = match source.follows() {
        true => theirs.map(|theirs| theirs.saturating_sub(view.revision)),
        false => work.fed.map(|fed| view.revision.saturating_sub(fed)),
    };
    let troubles: Vec<String> = work.troubles.iter().map(|(task, why)| format!("{task}: {why}")).collect();
    let (step, bytes, total) = work.load;
    let is_ours = matches!(source.phase, Phase::Leading | Phase::Returning);
    json!({
        "from": "etcd",
        "phase": phase_name(source.phase),
        "leads": leads,
        "colour": if has_failed { "red" } else if is_well { "green" } else { "yellow" },
        "revision": view.revision,
        "compacted": view.compacted,
        "keys": view.keys,
        "leases": view.leases,
        "bytes": view.bytes,
        "members": members(hub),
        "lag": { "ms": lag.map(Nanos::as_millis), "revisions": behind, "history": work.lags },
        "proof": source.proof.as_ref().map(|proof| json!({
            "revision": proof.revision,
            "age_s": age_ms.map(|age| age / 1000),
            "equal": proof.failure.is_none(),
            "failure": proof.failure,
        })),
        "load": (source.phase == Phase::Loading).then(|| json!({ "step": step, "bytes": bytes, "total": total })),
        "way_back": is_ours.then(|| json!({ "open": source.closed.is_none(), "why": source.closed, "blockers": back_blockers })),
        "trouble": troubles.join("\n"),
        "compare": {
            "one_in": source.one_in,
            "reads": view.comparison.reads,
            "skipped": view.comparison.skipped,
            "differences": view.comparison.differing,
        },
        "next": { "step": next, "blockers": blockers },
    })
}
