//! Carries out the operator's orders, one at a time. `switch` has the two that change who leads.

use quorate_base::Nanos;
use quorate_realms::kv::ops::Users;
use quorate_realms::kv::source::{LEVEL, Move, Phase};
use quorate_wire::protobuf::number_in;

use crate::desk::Order;
use crate::hub::{Hub, Result, all, ms};
use crate::old::Status;
use crate::translate::repeated;
use crate::{conduct, fence, leases, load, proof, report, switch};

pub async fn run(hub: &Hub) {
    loop {
        let order = hub.find(|| hub.desk.take()).await;
        let result = carry_out(hub, order).await;
        hub.work.borrow_mut().is_paused = false;
        if let Err(why) = &result {
            tracing::warn!("move: {order:?} has failed: {why}");
        }
        report::publish_now(hub);
        hub.desk.finish(result);
    }
}

/// Returns the time without writes, if the order has one.
async fn carry_out(hub: &Hub, order: Order) -> Result<Option<Nanos>> {
    if hub.source().phase != Phase::None {
        let claimed = async {
            hub.until(|| hub.work.borrow().owner != 0).await;
            drop(hub.chores.take(hub).await);
        };
        hub.within(ms(5000), claimed).await.ok_or("this node has not taken over the move yet; try again")?;
    }
    let phase = hub.source().phase;
    match (order, phase) {
        (Order::Check, _) => _ = check(hub, true).await?,
        (Order::Start { again }, Phase::None | Phase::Loading | Phase::Following) => {
            start(hub, again).await?
        }
        (Order::Rehearse | Order::Switch { .. }, Phase::Following) => {
            return switch::switch(hub, order).await.map(Some);
        }
        (Order::Back { pause_max }, Phase::Leading) => return switch::back(hub, pause_max).await.map(Some),
        (Order::Finish { detaches: false }, Phase::Leading) => finish(hub).await?,
        (Order::Finish { detaches: true }, Phase::Loading | Phase::Following) => detach(hub).await?,
        (Order::Finish { detaches: false }, Phase::Loading | Phase::Following) => {
            return Err(
                "etcd still leads: switch first, or pass --detach to end the move with two separate clusters"
                    .into(),
            );
        }
        (Order::Compare { one_in }, _) if phase != Phase::None => {
            _ = hub.commit(&Move::Sample { one_in }).await?
        }
        (_, Phase::None) => return Err("no move has been started; run `quorate move start`".into()),
        _ => {
            return Err(format!(
                "this step is not possible while this cluster is {}",
                report::phase_name(phase)
            ));
        }
    }
    Ok(None)
}

/// Examines etcd and this cluster, and changes nothing. Returns the id of etcd's cluster. `compares` lets each member
/// hash its data, which takes long. A start omits that, because the first proof does it.
async fn check(hub: &Hub, compares: bool) -> Result<u64> {
    let servers = &hub.config.servers;
    all((0..servers.len()).map(|member| hub.ask_status(member))).await;
    let (mut problems, mut answering) = (Vec::new(), Vec::<(usize, Status)>::new());
    for (at, member) in hub.members.borrow().iter().enumerate() {
        match &member.status {
            Ok(status) => answering.push((at, status.clone())),
            Err(why) => problems.push(format!("{}: {why}", servers[at].url())),
        }
    }
    let Some((first, Status { cluster, .. })) =
        answering.iter().find(|(_, status)| !status.is_learner).cloned()
    else {
        return Err(problems.join("\n"));
    };
    let (revision, mut hashes) = (hub.revision(first).await?, Vec::new());
    for (member, status) in answering.iter().filter(|(_, status)| !status.is_learner) {
        let (url, Status { id, version, bytes, .. }) = (servers[*member].url(), status);
        let minor = version.strip_prefix("3.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
        if minor.is_none_or(|minor| minor < 5) {
            problems.push(format!(
                "{url} runs etcd {version}: upgrade it to 3.5 or later, or use `quorate import etcd`"
            ));
        } else if status.cluster != cluster {
            problems.push(format!("{url} belongs to another cluster; correct `move-servers`"));
        } else {
            let hash = if compares { proof::ask(hub, *member, revision).await.ok() } else { None };
            let shown =
                hash.map_or(String::new(), |hash| format!(", hash {} at revision {revision}", hash.value));
            hub.desk
                .note(format!("{url}: member {id:x}, etcd {version}, {:.1} MB{shown}", *bytes as f64 / 1e6));
            hashes.extend(hash);
        }
    }
    if hashes.iter().any(|hash| hash.compacted == hashes[0].compacted && hash.value != hashes[0].value) {
        problems.push("etcd's members hold different data: repair that cluster first".into());
    }
    let listed = hub.call(first, "/etcdserverpb.Cluster/MemberList", &[]).await?;
    for id in repeated(&listed, 2).map(|member| number_in(member, 1)) {
        if answering.iter().all(|(_, status)| status.id != id) {
            hub.desk.note(format!(
                "member {id:x} has not answered, or is not in `move-servers`: its clients cannot be counted"
            ));
        }
    }
    if hub.auth_status(first).await?.0 && !hub.source().is_sealed {
        hub.desk
            .note("authentication is on: close etcd's client port to other clients before the switch".into());
    }
    fence::lift(hub, first, 0).await?;
    problems.extend(report::alarms(hub));
    let (view, source) = (hub.view(), hub.source());
    if view.level < LEVEL {
        problems.push("some members of this cluster run an older release; upgrade them first".into());
    }
    if source.phase == Phase::None && (view.revision > 1 || view.leases > 0 || view.auth_revision > 1) {
        problems.push("this cluster has keys, leases or users of its own; move into a new cluster".into());
    }
    if problems.is_empty() { Ok(cluster) } else { Err(problems.join("\n")) }
}

async fn start(hub: &Hub, again: bool) -> Result<()> {
    let phase = hub.source().phase;
    if phase != Phase::None && !again {
        return Ok(());
    }
    let cluster = check(hub, false).await?;
    if phase == Phase::None {
        conduct::claim(hub).await?;
    }
    hub.commit(&Move::Start { cluster }).await.map(drop)
}

async fn finish(hub: &Hub) -> Result<()> {
    hub.commit(&Move::Close { why: "the move is being finished".into() }).await?;
    let number = hub.source().fences + 1;
    hub.desk.note(match async { fence::raise(hub, hub.best()?, number).await }.await {
        Ok(_) => "etcd is fenced by a CORRUPT alarm, and can be shut down".into(),
        Err(why) => format!("etcd could not be fenced ({why}): make sure that it stays shut down"),
    });
    hub.commit(&Move::Finish).await.map(drop)
}

/// Ends the move while etcd leads. A complete copy stays, and an incomplete one is removed.
async fn detach(hub: &Hub) -> Result<()> {
    if hub.source().is_sealed {
        return Err("etcd still has the seal of the last switch; try again when it answers".into());
    }
    if let Ok(member) = hub.best() {
        let fences = hub.source().fences;
        fence::lift(hub, member, fences).await?;
    }
    hub.work.borrow_mut().is_paused = true;
    hub.pause().await;
    hub.commit(&Move::Look).await?;
    if hub.source().phase == Phase::Loading {
        load::clear(hub).await?;
        hub.commit(&Move::Users { users: Users::default(), secret: [0; 32] }).await?;
    } else {
        leases::complete(hub).await?;
    }
    hub.commit(&Move::Finish).await.map(drop)
}
