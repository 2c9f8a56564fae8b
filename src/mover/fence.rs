//! The two ways to keep writes out of etcd.
//!
//! The *fence* is a CORRUPT alarm. It stops all changes at one place in etcd's log, including the mover's. Each switch has an
//! alarm of its own, and the log here records that the switch is over before the alarm is disarmed. A deposed leader can thus
//! never lift its successor's fence.
//!
//! The *seal* is authentication with a password that only this cluster has. It replaces the fence while changes are fed back.
//! If etcd has its own authentication, the operator closes its port instead.

use quorate_base::planted::{self, Bug};
use quorate_realms::kv::ops::alarm;
use quorate_realms::kv::source::Move;
use quorate_wire::protobuf::{number_in, put_bytes, put_message, put_number};

use crate::hub::{Hub, Result, ms};
use crate::leases;
use crate::old::{SEAL_USER, message, revision_in};
use crate::translate::repeated;

/// The member id of a fence's alarm is this, plus the fence's number. The upper half spells "quor".
const FENCES: u64 = 0x7175_6f72 << 32;

/// A text that no failure contains.
const NEVER: &str = "\0";

/// The actions of an `AlarmRequest`.
const GET: u64 = 0;
const ACTIVATE: u64 = 1;
const DEACTIVATE: u64 = 2;

async fn call_alarm(hub: &Hub, member: usize, action: u64, id: u64) -> Result<Vec<u8>> {
    let request = message(|out| {
        put_number(out, 1, action);
        put_number(out, 2, id);
        put_number(out, 3, if action == GET { 0 } else { alarm::CORRUPT });
    });
    Ok(hub.call(member, "/etcdserverpb.Maintenance/Alarm", &request).await?)
}

/// Raises the fence with this number. Returns etcd's last revision.
pub async fn raise(hub: &Hub, member: usize, number: u64) -> Result<u64> {
    let response = call_alarm(hub, member, ACTIVATE, FENCES + number).await?;
    match repeated(&response, 2).any(|alarm| number_in(alarm, 1) == FENCES + number) {
        true => Ok(revision_in(&response)),
        false => Err("etcd has not confirmed the alarm".into()),
    }
}

/// Takes the same way through etcd's log as `raise`, without its effect.
pub async fn pretend(hub: &Hub, member: usize) -> Result<u64> {
    Ok(revision_in(&call_alarm(hub, member, GET, 0).await?))
}

/// Lifts the fences with numbers up to `over`, and notes all alarms of others.
pub async fn lift(hub: &Hub, member: usize, over: u64) -> Result<()> {
    let (response, mut others) = (call_alarm(hub, member, GET, 0).await?, Vec::new());
    for [id, kind] in repeated(&response, 2).map(|alarm| [1, 2].map(|field| number_in(alarm, field))) {
        match id.checked_sub(FENCES).filter(|_| kind == alarm::CORRUPT) {
            Some(number) if number <= over => drop(call_alarm(hub, member, DEACTIVATE, id).await?),
            Some(number) if number <= hub.source().fences => {}
            _ => others.push(format!(
                "{} of member {id:x}",
                if kind == alarm::CORRUPT { "CORRUPT" } else { "NOSPACE" }
            )),
        }
    }
    hub.work.borrow_mut().alarms = others;
    Ok(())
}

/// Calls a method of the Auth service with these two strings. A failure with the text `fine` counts as a success.
async fn auth(hub: &Hub, member: usize, method: &str, [first, second]: [&str; 2], fine: &str) -> Result<()> {
    let request = message(|out| {
        put_bytes(out, 1, first.as_bytes());
        put_bytes(out, 2, second.as_bytes());
        if method == "UserAdd" && second.is_empty() {
            put_message(out, 3, |out| put_number(out, 1, 1)); // No password.
        }
    });
    let response =
        hub.call_many(member, &format!("/etcdserverpb.Auth/{method}"), &[&request], ms(5000)).await;
    response.map(|_| Vec::new()).or_else(|failure| failure.unless(fine))?;
    Ok(())
}

/// Creates the users of the seal. This is slow, so it comes before the pause.
pub async fn prepare_seal(hub: &Hub, member: usize) -> Result<()> {
    let makes_root = match auth(hub, member, "UserGet", ["root", ""], NEVER).await {
        Ok(()) => false,
        Err(why) if why.contains("not found") => true,
        Err(why) => return Err(why),
    };
    let password = hex::encode(hub.random::<16>());
    hub.commit(&Move::Prepare { password: password.clone(), makes_root }).await?;
    auth(hub, member, "UserDelete", [SEAL_USER, ""], "not found").await?;
    auth(hub, member, "UserAdd", [SEAL_USER, &password], NEVER).await?;
    auth(hub, member, "UserGrantRole", [SEAL_USER, "root"], NEVER).await?;
    if makes_root {
        auth(hub, member, "UserAdd", ["root", ""], "already exists").await?;
    }
    auth(hub, member, "UserGrantRole", ["root", "root"], NEVER).await
}

/// Refuses all other clients. The fence alone would let them read, and they would miss this cluster's writes.
pub async fn seal(hub: &Hub, member: usize) -> Result<()> {
    if planted::is(Bug::LiftWithoutSeal) {
        Ok(())
    } else {
        auth(hub, member, "AuthEnable", ["", ""], NEVER).await
    }
}

/// Lets all clients write to etcd again.
pub async fn open(hub: &Hub, member: usize) -> Result<()> {
    if hub.source().password.is_empty() {
        Ok(())
    } else {
        auth(hub, member, "AuthDisable", ["", ""], NEVER).await
    }
}

/// Completes a return, or undoes a switch: removes the seal, and gives each lease its full TTL, as its client may expect. The
/// caller must hold `Hub::chores`.
pub async fn unseal(hub: &Hub) -> Result<()> {
    if !hub.source().is_sealed {
        return Ok(());
    }
    let member = hub.best()?;
    open(hub, member).await?;
    leases::renew(hub, member, &Vec::from_iter(leases::list(hub, member).await?)).await.1?;
    if !hub.source().password.is_empty() {
        // Without root, a late request of a deposed leader cannot enable authentication again.
        if hub.source().made_root {
            auth(hub, member, "UserDelete", ["root", ""], "not found").await?;
        }
        auth(hub, member, "UserDelete", [SEAL_USER, ""], "not found").await?;
    }
    hub.commit(&Move::Unsealed).await.map(drop)
}
