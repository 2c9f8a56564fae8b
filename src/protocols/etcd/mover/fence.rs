//! The two mechanisms that block writes to etcd.
//!
//! The *fence* is a CORRUPT alarm, which makes etcd reject all changes, including the mover's, from
//! one position in its log onwards. Each switch raises its own alarm, which is disarmed only after
//! this cluster's log records the end of that switch. A deposed leader can therefore never lift its
//! successor's fence.
//!
//! The *seal* is authentication with a password that only this cluster knows. The seal replaces the
//! fence during reverse replication. If etcd has users of its own, the operator closes its client
//! port instead.
//!
//! Several clusters may follow one etcd. Each has its own fence ids, and only the holder of the
//! *seal lock* may seal etcd.

use quorate_base::Nanos;
use quorate_codecs::etcd::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, AuthNameRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest, EmptyRequest, UserAddOptions, rpc,
};
use quorate_kv::move_state::MoveOp;

use crate::mover::error::{Error, Result};
use crate::mover::shared::Shared;
use crate::mover::source::{SEAL_USER, SourceMember};
use crate::mover::{leases, ms};

/// The seal lock is a role without permissions. Its name is this prefix and the id of the cluster
/// that holds it.
const LOCK_PREFIX: &str = "quorate-move-";

/// The timeout for calls to the Auth service, which may have to hash a password.
const AUTH_TIMEOUT: Nanos = ms(5000);

/// The member id of a fence's alarm: the letters "qu", a 28-bit hash of this cluster's id, and the
/// fence number.
fn fence_id(shared: &Shared, fence_number: u64) -> u64 {
    (0x7175 << 48) + ((shared.applied().cluster_id % 0xfff_ffff) << 20) + fence_number
}

async fn call_alarm(
    shared: &Shared,
    member: usize,
    action: AlarmAction,
    member_id: u64,
) -> Result<AlarmResponse> {
    let alarm = if action == AlarmAction::Get { AlarmType::None } else { AlarmType::Corrupt };
    Ok(shared
        .call(
            member,
            rpc::ALARM,
            &AlarmRequest { action: action.into(), member_id, alarm: alarm.into() },
        )
        .await?)
}

/// Raises the fence with the given number on etcd. Returns etcd's revision, which cannot change
/// while the fence is up.
pub async fn raise(shared: &Shared, member: usize, fence_number: u64) -> Result<u64> {
    let response =
        call_alarm(shared, member, AlarmAction::Activate, fence_id(shared, fence_number)).await?;
    let is_raised =
        response.alarms.iter().any(|alarm| alarm.member_id == fence_id(shared, fence_number));
    if is_raised {
        Ok(response.header.unwrap_or_default().revision)
    } else {
        Err(Error::FenceUnconfirmed)
    }
}

/// Raises a fence that belongs to no switch, and that the mover therefore never lifts. Repeating
/// this is harmless.
///
/// A restore may give etcd a new cluster id. The mover fences such a cluster only at an address at
/// which it has seen the source, so that a typo in `move-servers` cannot stop an unrelated cluster.
pub async fn keep_final(shared: &Shared) -> Result<()> {
    let is_successor = |member: &SourceMember| {
        member.was_source
            && member
                .status
                .as_ref()
                .is_ok_and(|status| status.cluster_id != shared.applied().cluster_id)
    };
    let member = shared
        .best_member()
        .or_else(|error| shared.members.borrow().iter().position(is_successor).ok_or(error))?;
    let fence_number = shared.move_state().fences + 1;
    let alarms = call_alarm(shared, member, AlarmAction::Get, 0).await?.alarms;
    if alarms.iter().all(|alarm| alarm.member_id != fence_id(shared, fence_number)) {
        raise(shared, member, fence_number).await?;
    }
    ["revision", "fence"].into_iter().for_each(|fact| shared.confirm(fact));
    Ok(())
}

/// Sends a request that passes through etcd's log, as the request of `raise` does, but has no
/// effect. Returns etcd's revision.
pub async fn dry_run(shared: &Shared, member: usize) -> Result<u64> {
    Ok(call_alarm(shared, member, AlarmAction::Get, 0).await?.header.unwrap_or_default().revision)
}

/// Lifts the fences with numbers up to `last_finished_fence`, and records any alarms that the mover
/// did not raise.
pub async fn lift(shared: &Shared, member: usize, last_finished_fence: u64) -> Result<()> {
    let response = call_alarm(shared, member, AlarmAction::Get, 0).await?;
    let mut foreign_alarms = Vec::new();
    for AlarmMember { member_id: id, alarm } in response.alarms {
        let is_corrupt = alarm == AlarmType::Corrupt as i32;
        match id.checked_sub(fence_id(shared, 0)).filter(|_| is_corrupt) {
            Some(number) if number <= last_finished_fence => {
                _ = call_alarm(shared, member, AlarmAction::Deactivate, id).await?
            }
            Some(number) if number <= shared.move_state().fences => {}
            _ => foreign_alarms.push(format!(
                "{} of member {id:x}",
                if is_corrupt { "CORRUPT" } else { "NOSPACE" }
            )),
        }
    }
    shared.leader.borrow_mut().foreign_alarms = foreign_alarms;
    Ok(())
}

/// Deletes a user if it exists.
async fn delete_user(shared: &Shared, member: usize, name: &str) -> Result<()> {
    let request = AuthNameRequest { name: name.into() };
    let result = shared.call_within(member, rpc::USER_DELETE, &request, AUTH_TIMEOUT).await;
    Ok(result.map(drop).or_else(|error| error.ignore("not found"))?)
}

async fn grant_root_role(shared: &Shared, member: usize, user: &str) -> Result<()> {
    let request = AuthUserGrantRoleRequest { user: user.into(), role: "root".into() };
    Ok(shared.call_within(member, rpc::USER_GRANT_ROLE, &request, AUTH_TIMEOUT).await.map(drop)?)
}

fn lock_role(shared: &Shared) -> AuthNameRequest {
    AuthNameRequest { name: format!("{LOCK_PREFIX}{:x}", shared.applied().cluster_id) }
}

/// Takes the seal lock. Each cluster adds its role before it looks for others, so at most one
/// cluster finds none.
async fn lock_seal(shared: &Shared, member: usize) -> Result<()> {
    let own_role = lock_role(shared);
    let result = shared.call_within(member, rpc::ROLE_ADD, &own_role, AUTH_TIMEOUT).await;
    result.or_else(|error| error.ignore("already exists"))?;
    let roles =
        shared.call_within(member, rpc::ROLE_LIST, &EmptyRequest {}, AUTH_TIMEOUT).await?.roles;
    if let Some(role) =
        roles.into_iter().find(|role| role.starts_with(LOCK_PREFIX) && *role != own_role.name)
    {
        unlock_seal(shared, member).await;
        return Err(Error::SealLocked(role));
    }
    Ok(())
}

/// Tries to release the seal lock. If that fails, `release_unused_lock` does it later.
async fn unlock_seal(shared: &Shared, member: usize) {
    let _ = shared.call_within(member, rpc::ROLE_DELETE, &lock_role(shared), AUTH_TIMEOUT).await;
}

/// Releases the seal lock if this cluster holds it without a seal. The log records a seal only
/// after the lock is taken, and its removal before the lock is released. A crash or a failed call
/// at either point leaves such a lock.
pub async fn release_unused_lock(shared: &Shared) -> Result<()> {
    if shared.move_state().is_sealed {
        return Ok(());
    }
    let member = shared.best_member()?;
    let own_role = lock_role(shared);
    let roles =
        shared.call_within(member, rpc::ROLE_LIST, &EmptyRequest {}, AUTH_TIMEOUT).await?.roles;
    if !roles.contains(&own_role.name) {
        return Ok(());
    }

    // A switch may be using the lock. This mover's switch holds `copy_lock`, and a successor's
    // makes the command fail.
    let _guard = shared.copy_lock.lock(shared).await;
    shared.commit(&MoveOp::GetState).await?;
    if shared.move_state().is_sealed {
        return Ok(());
    }

    let result = shared.call_within(member, rpc::ROLE_DELETE, &own_role, AUTH_TIMEOUT).await;
    Ok(result.map(drop).or_else(|error| error.ignore("not found"))?)
}

/// Creates the etcd users that `seal` needs to enable authentication. This step is slow, so it runs
/// before writes are paused.
pub async fn prepare_seal(shared: &Shared, member: usize) -> Result<()> {
    lock_seal(shared, member).await?;
    let root_result = shared
        .call_within(member, rpc::USER_GET, &AuthNameRequest { name: "root".into() }, AUTH_TIMEOUT)
        .await;
    let creates_root = root_result.map(Some).or_else(|error| error.ignore("not found"))?.is_none();
    let password = hex::encode(shared.random_bytes::<16>());
    shared.commit(&MoveOp::Prepare { password: password.clone(), creates_root }).await?;
    delete_user(shared, member, SEAL_USER).await?;
    let seal_user =
        AuthUserAddRequest { name: SEAL_USER.into(), password, ..AuthUserAddRequest::default() };
    shared.call_within(member, rpc::USER_ADD, &seal_user, AUTH_TIMEOUT).await?;
    grant_root_role(shared, member, SEAL_USER).await?;
    if creates_root {
        let options = Some(UserAddOptions { no_password: true });
        let root_user =
            AuthUserAddRequest { name: "root".into(), options, ..AuthUserAddRequest::default() };
        let result = shared.call_within(member, rpc::USER_ADD, &root_user, AUTH_TIMEOUT).await;
        result.or_else(|error| error.ignore("already exists"))?;
    }
    grant_root_role(shared, member, "root").await
}

/// Enables authentication on etcd to lock out all other clients. The fence alone would let those
/// clients read stale data.
pub async fn seal(shared: &Shared, member: usize) -> Result<()> {
    shared.call_within(member, rpc::AUTH_ENABLE, &EmptyRequest {}, AUTH_TIMEOUT).await?;
    Ok(())
}

/// Disables the authentication that `seal` has enabled, so that all clients can write to etcd
/// again.
pub async fn disable_auth(shared: &Shared, member: usize) -> Result<()> {
    if !shared.move_state().password.is_empty() {
        shared.call_within(member, rpc::AUTH_DISABLE, &EmptyRequest {}, AUTH_TIMEOUT).await?;
    }
    Ok(())
}

/// Removes the seal after a rollback or an aborted switch. Also renews every lease on etcd, because
/// the lease's client may have renewed it on this cluster and expect the full TTL. The caller must
/// hold `Shared::copy_lock`.
pub async fn unseal(shared: &Shared) -> Result<()> {
    if !shared.move_state().is_sealed {
        return Ok(());
    }
    let member = shared.best_member()?;
    disable_auth(shared, member).await?;
    let etcd_leases = Vec::from_iter(leases::list(shared, member).await?);
    leases::renew(shared, member, &etcd_leases).await.result?;
    if !shared.move_state().password.is_empty() {
        // Delete the user `root` if the mover has created it. etcd cannot enable authentication
        // without that user, so a delayed attempt of a deposed leader to seal etcd will fail.
        if shared.move_state().created_root {
            delete_user(shared, member, "root").await?;
        }
        delete_user(shared, member, SEAL_USER).await?;
    }
    shared.commit(&MoveOp::Unsealed).await?;
    // Unlock last, because a new leader repeats the steps above until that command has committed.
    unlock_seal(shared, member).await;
    Ok(())
}
