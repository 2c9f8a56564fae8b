//! Executes operator commands one at a time. The module `switch` implements the two commands that
//! change the primary.

use quorate_base::Nanos;
use quorate_codecs::etcd::{Member, MemberListRequest, rpc};
use quorate_kv::move_state::{MoveOp, Phase};
use quorate_kv::ops::AuthSnapshot;

use crate::mover::error::{Error, Result};
use crate::mover::mailbox::MoveCommand;
use crate::mover::shared::{Shared, join_all};
use crate::mover::source::MemberStatus;
use crate::mover::{capacity, fence, leases, load, monitor, ms, report, switch, verification};

/// The reason with which `finish` closes the rollback.
pub const FINISHING: &str = "the move is being finished";

/// `check` does not hash a larger database.
const HASHED_BYTES_MAX: u64 = 64 << 20;

pub async fn run(shared: &Shared) {
    loop {
        let command = shared.wait_for(|| shared.mailbox.take_command()).await;
        let result = execute(shared, command).await;
        shared.leader.borrow_mut().is_paused = false;
        if let Err(error) = &result {
            tracing::warn!("move: {command:?} has failed: {error}");
        }
        report::publish_now(shared);
        shared.mailbox.finish(result);
    }
}

/// Executes a command. If the command has paused client writes, returns the duration of that pause.
async fn execute(shared: &Shared, command: MoveCommand) -> Result<Option<Nanos>> {
    if shared.move_state().phase != Phase::None {
        let wait_for_claim = async {
            shared.wait_until(|| shared.leader.borrow().owner != 0).await;
            drop(shared.copy_lock.lock(shared).await);
        };
        shared.timeout(ms(5000), wait_for_claim).await.ok_or(Error::NotClaimed)?;
    }

    let phase = shared.move_state().phase;
    match (command, phase) {
        (MoveCommand::Check, _) => _ = check(shared, command).await?,
        (MoveCommand::Start { restart }, Phase::None | Phase::Loading | Phase::Following) => {
            start(shared, restart).await?
        }
        (MoveCommand::Rehearse | MoveCommand::Switch { .. }, Phase::Following) => {
            return switch::switch(shared, command).await.map(Some);
        }
        (MoveCommand::Back { pause_max }, Phase::Leading) => {
            return switch::switch_back(shared, pause_max).await.map(Some);
        }
        (MoveCommand::Finish { detach: false }, Phase::Leading) => finish(shared).await?,
        (MoveCommand::Finish { detach: true }, Phase::Loading | Phase::Following) => {
            detach(shared).await?
        }
        (MoveCommand::Finish { detach: false }, Phase::Loading | Phase::Following) => {
            return Err(Error::NotSwitched);
        }
        (MoveCommand::Compare { sample_interval }, _) if phase != Phase::None => {
            _ = shared.commit(&MoveOp::SetSampling { sample_interval }).await?
        }
        (_, Phase::None) => return Err(Error::NotStarted),
        _ => return Err(Error::WrongPhase(report::phase_name(phase))),
    }
    Ok(None)
}

/// Checks that etcd and this cluster are ready for a move, and returns etcd's cluster id. Only
/// `move check` compares the members' hashes and measures etcd, which is slow.
async fn check(shared: &Shared, command: MoveCommand) -> Result<u64> {
    let is_thorough = command == MoveCommand::Check;
    let servers = &shared.config.servers;
    join_all((0..servers.len()).map(|member| shared.refresh_status(member))).await;
    let mut problems = Vec::new();
    let mut statuses = Vec::<(usize, MemberStatus)>::new();
    for (index, member) in shared.members.borrow().iter().enumerate() {
        match &member.status {
            Ok(status) => statuses.push((index, status.clone())),
            Err(error) => problems.push(format!("{}: {error}", servers[index].url())),
        }
    }

    let mut voters = statuses.iter().filter(|(_, status)| !status.is_learner);
    let Some(&(first_voter, MemberStatus { cluster_id, .. })) = voters.clone().next() else {
        return Err(Error::Blocked(problems));
    };
    if statuses.iter().any(|(_, status)| status.cluster_id == shared.applied().cluster_id) {
        return Err(Error::SourceIsSelf);
    }
    let expected_id = shared.move_state().cluster_id;
    if is_thorough && expected_id != 0 && cluster_id != expected_id {
        return Err(Error::OtherCluster { cluster_id, expected_id });
    }

    let revision = shared.source_revision(first_voter).await?;
    problems.extend(check_voters(shared, &statuses, cluster_id, revision, is_thorough).await);
    note_missing_members(shared, first_voter, &statuses).await?;
    if voters.any(|(_, status)| status.is_too_old()) {
        return Err(Error::Blocked(problems)); // Such a member lacks the calls below.
    }

    if shared.auth_status(first_voter).await?.enabled && !shared.move_state().is_sealed {
        shared.mailbox.add_note(
            "authentication is on: close etcd's client port to other clients before the switch",
        );
    }

    fence::lift(shared, first_voter, 0).await?;
    if is_thorough && matches!(shared.move_state().phase, Phase::None | Phase::Following) {
        let note = capacity::measure(shared, first_voter).await;
        shared.mailbox.add_note(
            note.unwrap_or_else(|error| format!("etcd's speed cannot be measured: {error}")),
        );
    }

    problems.extend(
        monitor::alarm(shared)
            .filter(|alarm| is_thorough && !report::alarms(shared).contains(alarm)),
    );
    problems.extend(report::alarms(shared));
    if has_own_data(shared) {
        problems.push(
            "this cluster has keys, leases or users of its own; move into a new cluster".into(),
        );
    }
    if problems.is_empty() { Ok(cluster_id) } else { Err(Error::Blocked(problems)) }
}

/// Checks each voter's release and cluster id. If `is_thorough` is set, also compares their hashes
/// at `revision`. Returns the problems.
async fn check_voters(
    shared: &Shared,
    statuses: &[(usize, MemberStatus)],
    cluster_id: u64,
    revision: u64,
    is_thorough: bool,
) -> Vec<String> {
    let mut problems = Vec::new();
    let mut hashes = Vec::new();
    for (member, status) in statuses.iter().filter(|(_, status)| !status.is_learner) {
        let url = shared.config.servers[*member].url();
        let MemberStatus { id, version, db_size, .. } = status;
        if status.is_too_old() {
            let advice = "upgrade it to 3.5 or later, or use `quorate import etcd`";
            problems.push(format!("{url} runs etcd {version}: {advice}"));
        } else if status.cluster_id != cluster_id {
            problems.push(format!("{url} belongs to another cluster; correct `move-servers`"));
        } else {
            let is_hashed = is_thorough && *db_size <= HASHED_BYTES_MAX;
            let hash = if is_hashed {
                verification::fetch_hash(shared, *member, revision).await.ok()
            } else {
                None
            };
            let hash_text = hash.map_or(String::new(), |hash| {
                format!(", hash {} at revision {revision}", hash.value)
            });
            let size_mb = *db_size as f64 / 1e6;
            shared.mailbox.add_note(format!(
                "{url}: member {id:x}, etcd {version}, {size_mb:.1} MB{hash_text}"
            ));
            hashes.extend(hash);
        }
    }

    if is_thorough && statuses.iter().any(|(_, status)| status.db_size > HASHED_BYTES_MAX) {
        shared.mailbox.add_note(
            "the members' hashes were not compared, because a member applies no writes while it \
             hashes this much data. Each verification will stall one follower and its clients, for \
             up to 10 s per GB",
        );
    }
    if hashes.iter().any(|hash| {
        hash.compact_revision == hashes[0].compact_revision && hash.value != hashes[0].value
    }) {
        problems.push("etcd's members hold different data: repair that cluster first".into());
    }
    problems
}

/// Adds a note for each member that etcd lists but whose status is unknown.
async fn note_missing_members(
    shared: &Shared,
    voter: usize,
    statuses: &[(usize, MemberStatus)],
) -> Result<()> {
    let member_list = shared.call(voter, rpc::MEMBER_LIST, &MemberListRequest::default()).await?;
    for Member { id, .. } in member_list.members {
        if statuses.iter().all(|(_, status)| status.id != id) {
            shared.mailbox.add_note(format!(
                "member {id:x} has not responded, or is not in `move-servers`: its clients cannot \
                 be counted"
            ));
        }
    }
    Ok(())
}

/// Whether this cluster has keys, leases or users that no move has copied.
fn has_own_data(shared: &Shared) -> bool {
    let applied_state = shared.applied();
    shared.move_state().phase == Phase::None
        && (applied_state.revision > 1
            || applied_state.leases > 0
            || applied_state.auth_revision > 1)
}

async fn start(shared: &Shared, restart: bool) -> Result<()> {
    let phase = shared.move_state().phase;
    if phase != Phase::None && !restart {
        return Ok(());
    }
    let cluster_id = check(shared, MoveCommand::Start { restart }).await?;
    if phase == Phase::None {
        claim(shared).await?;
    } else if shared.move_state().is_sealed && shared.move_state().cluster_id != cluster_id {
        shared.commit(&MoveOp::Unsealed).await?; // The sealed cluster is gone.
    }
    shared.commit(&MoveOp::Start { cluster_id }).await.map(drop)
}

async fn finish(shared: &Shared) -> Result<()> {
    shared.commit(&MoveOp::CloseRollback { reason: FINISHING.into() }).await?;
    shared.mailbox.add_note(match fence::keep_final(shared).await {
        Ok(_) => "etcd is fenced by a CORRUPT alarm, and can be shut down".into(),
        Err(error) => {
            format!("etcd could not be fenced ({error}): make sure that it stays shut down")
        }
    });
    shared.commit(&MoveOp::Finish).await.map(drop)
}

/// Ends the move while etcd is the primary. Keeps the local copy if the copy is complete, and
/// removes the copy otherwise.
async fn detach(shared: &Shared) -> Result<()> {
    if shared.move_state().is_sealed {
        return Err(Error::StillSealed);
    }
    if let Ok(member) = shared.best_member() {
        let fence_count = shared.move_state().fences;
        fence::lift(shared, member, fence_count).await?;
        // This fails if another cluster has sealed etcd, which must not prevent the end of this
        // move.
        if let Err(error) = fence::release_unused_lock(shared).await {
            shared.mailbox.add_note(format!(
                "etcd could not be checked for this cluster's seal lock: {error}"
            ));
        }
    }
    shared.leader.borrow_mut().is_paused = true;
    shared.yield_now().await;
    shared.commit(&MoveOp::GetState).await?;
    if shared.move_state().phase == Phase::Loading {
        load::clear(shared).await?;
        shared.commit(&MoveOp::SetAuth { users: AuthSnapshot::default(), secret: [0; 32] }).await?;
    } else {
        leases::create_missing(shared).await?;
    }
    shared.commit(&MoveOp::Finish).await.map(drop)
}

/// Claims the move for this leader, after which the realm rejects the commands of earlier movers.
/// Aborts any switch or rollback in progress, which is always safe.
pub async fn claim(shared: &Shared) -> Result<()> {
    let _guard = shared.copy_lock.lock(shared).await;
    shared.commit(&MoveOp::Claim).await?;
    shared.commit(&MoveOp::Abort).await.map(drop)
}
