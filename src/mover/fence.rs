//! The two mechanisms that block writes to etcd.
//!
//! The *fence* is a CORRUPT alarm. It blocks all changes, including the mover's, from one position in etcd's log onwards. Each
//! switch raises its own alarm, which is disarmed only after this cluster's log records the end of that switch. A deposed leader
//! can therefore never lift its successor's fence.
//!
//! The *seal* is authentication with a password that only this cluster knows. It replaces the fence during reverse replication.
//! If etcd already uses authentication, the operator closes its client port instead.

use quorate_realms::kv::move_state::MoveOp;
use quorate_realms::kv::ops::alarm;
use quorate_wire::protobuf::{number_in, put_bytes, put_message, put_number};

use crate::leases;
use crate::shared::{Result, Shared, ms};
use crate::source::{SEAL_USER, build_message, header_revision};
use crate::translate::repeated_field;

/// A fence's alarm uses the member id `FENCE_ID_BASE` plus the fence number. The upper 32 bits spell "quor".
const FENCE_ID_BASE: u64 = 0x7175_6f72 << 32;

/// A string that occurs in no error text, so that `call_auth` ignores no error.
const IGNORE_NOTHING: &str = "\0";

/// The actions of an `AlarmRequest`.
const GET: u64 = 0;
const ACTIVATE: u64 = 1;
const DEACTIVATE: u64 = 2;

async fn call_alarm(shared: &Shared, member: usize, action: u64, id: u64) -> Result<Vec<u8>> {
    let request = build_message(|out| {
        put_number(out, 1, action);
        put_number(out, 2, id);
        put_number(out, 3, if action == GET { 0 } else { alarm::CORRUPT });
    });
    Ok(shared.call(member, "/etcdserverpb.Maintenance/Alarm", &request).await?)
}

/// Raises fence `number`. Returns etcd's final revision.
pub async fn raise(shared: &Shared, member: usize, number: u64) -> Result<u64> {
    let response = call_alarm(shared, member, ACTIVATE, FENCE_ID_BASE + number).await?;
    match repeated_field(&response, 2).any(|alarm| number_in(alarm, 1) == FENCE_ID_BASE + number) {
        true => Ok(header_revision(&response)),
        false => Err("etcd has not confirmed the alarm".into()),
    }
}

/// Sends a request that passes through etcd's log like `raise`, but has no effect. Returns etcd's revision.
pub async fn dry_run(shared: &Shared, member: usize) -> Result<u64> {
    Ok(header_revision(&call_alarm(shared, member, GET, 0).await?))
}

/// Lifts the fences with numbers up to `last_finished`, and records any alarms that the mover did not raise.
pub async fn lift(shared: &Shared, member: usize, last_finished: u64) -> Result<()> {
    let (response, mut foreign_alarms) = (call_alarm(shared, member, GET, 0).await?, Vec::new());
    for [id, kind] in repeated_field(&response, 2).map(|alarm| [1, 2].map(|field| number_in(alarm, field))) {
        match id.checked_sub(FENCE_ID_BASE).filter(|_| kind == alarm::CORRUPT) {
            Some(number) if number <= last_finished => drop(call_alarm(shared, member, DEACTIVATE, id).await?),
            Some(number) if number <= shared.move_state().fences => {}
            _ => foreign_alarms
                .push(format!("{} of member {id:x}", if kind == alarm::CORRUPT { "CORRUPT" } else { "NOSPACE" })),
        }
    }
    shared.leader.borrow_mut().foreign_alarms = foreign_alarms;
    Ok(())
}

/// Calls a method of the Auth service with two string fields. An error that contains `ignored_error` counts as success.
async fn call_auth(
    shared: &Shared,
    member: usize,
    method: &str,
    [first, second]: [&str; 2],
    ignored_error: &str,
) -> Result<()> {
    let request = build_message(|out| {
        put_bytes(out, 1, first.as_bytes());
        put_bytes(out, 2, second.as_bytes());
        if method == "UserAdd" && second.is_empty() {
            put_message(out, 3, |out| put_number(out, 1, 1)); // Field 3 is `UserAddOptions`: set `no_password`.
        }
    });
    let response = shared.call_many(member, &format!("/etcdserverpb.Auth/{method}"), &[&request], ms(5000)).await;
    response.map(|_| Vec::new()).or_else(|failure| failure.ignore(ignored_error))?;
    Ok(())
}

/// Creates the etcd users that `seal` needs to enable authentication. This is slow, so it runs before writes are paused.
pub async fn prepare_seal(shared: &Shared, member: usize) -> Result<()> {
    let creates_root = match call_auth(shared, member, "UserGet", ["root", ""], IGNORE_NOTHING).await {
        Ok(()) => false,
        Err(error) if error.contains("not found") => true,
        Err(error) => return Err(error),
    };
    let password = hex::encode(shared.random_bytes::<16>());
    shared.commit(&MoveOp::Prepare { password: password.clone(), creates_root }).await?;
    call_auth(shared, member, "UserDelete", [SEAL_USER, ""], "not found").await?;
    call_auth(shared, member, "UserAdd", [SEAL_USER, &password], IGNORE_NOTHING).await?;
    call_auth(shared, member, "UserGrantRole", [SEAL_USER, "root"], IGNORE_NOTHING).await?;
    if creates_root {
        call_auth(shared, member, "UserAdd", ["root", ""], "already exists").await?;
    }
    call_auth(shared, member, "UserGrantRole", ["root", "root"], IGNORE_NOTHING).await
}

/// Enables authentication on etcd to lock out all other clients. The fence alone would let them read stale data.
pub async fn seal(shared: &Shared, member: usize) -> Result<()> {
    call_auth(shared, member, "AuthEnable", ["", ""], IGNORE_NOTHING).await
}

/// Lets all clients write to etcd again.
pub async fn disable_auth(shared: &Shared, member: usize) -> Result<()> {
    if shared.move_state().password.is_empty() {
        Ok(())
    } else {
        call_auth(shared, member, "AuthDisable", ["", ""], IGNORE_NOTHING).await
    }
}

/// Removes the seal after a rollback or an aborted switch. Also renews every lease, because its client may expect the full TTL.
/// The caller must hold `Shared::copy_lock`.
pub async fn unseal(shared: &Shared) -> Result<()> {
    if !shared.move_state().is_sealed {
        return Ok(());
    }
    let member = shared.best_member()?;
    disable_auth(shared, member).await?;
    leases::renew(shared, member, &Vec::from_iter(leases::list(shared, member).await?)).await.1?;
    if !shared.move_state().password.is_empty() {
        // Delete root if the mover created it. etcd cannot enable authentication without that user, so a late request from a
        // deposed leader then fails.
        if shared.move_state().created_root {
            call_auth(shared, member, "UserDelete", ["root", ""], "not found").await?;
        }
        call_auth(shared, member, "UserDelete", [SEAL_USER, ""], "not found").await?;
    }
    shared.commit(&MoveOp::Unsealed).await.map(drop)
}
