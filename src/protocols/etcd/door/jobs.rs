//! The work that this door gives to the engine's workers.
//!
//! A call keeps the guard of its job, so ending the call cancels the job. The result arrives with
//! `TOKEN_JOB`, and `Session::on_job_result` passes it on.

use quorate_api::door::{Cx, Job, JobGuard, Lane};
use quorate_api::{Meter, Rate};

use crate::door::codec::grpc::{AUTH_FAILED, RpcResult, code, rpc_error};
use crate::door::codec::v2_response::KeyReply;
use crate::door::realm::TOKEN_JOB;
use crate::door::state::history_scan::HistoryPass;

/// The work of one of bcrypt's rounds. A hash with cost `n` has `2^n` rounds.
const BCRYPT_ROUND: Rate = Rate::units(100_000);
/// A client that sets a hashed password also chooses its cost. A check above this cost runs in
/// `Lane::Read`, so that it does not delay other logins.
const SHORT_BCRYPT_COST_MAX: u32 = 12;

/// What a job returns unless it fails.
pub(crate) enum JobResult {
    /// A new password hash, or the stored one that a password matches.
    PasswordHash(Vec<u8>),
    MetricsPage(String),
    /// A hash or a snapshot after one step.
    ScanStep(HistoryPass),
    /// A decompressed request message.
    Message(Vec<u8>),
    /// The framed messages of a gateway request. `is_last` is true if no input follows them.
    Frames {
        frames: Vec<u8>,
        is_last: bool,
    },
    /// The JSON of a gateway call's response messages.
    Json(Vec<String>),
    KeyReply(KeyReply),
}

/// `input_bytes` is the memory that `work` owns.
pub(crate) fn new_job(
    lane: Lane,
    input_bytes: usize,
    work: impl FnOnce(&Meter) -> RpcResult<JobResult> + Send + 'static,
) -> Job {
    Job::new(lane, input_bytes, work)
}

/// Submits a job for the call on `stream`. Dropping the result cancels the job.
pub(crate) fn submit(cx: &mut Cx<'_>, stream: u32, job: Job) -> JobGuard {
    let guard = job.guard();
    cx.submit_job(TOKEN_JOB | u64::from(stream), job);
    guard
}

pub(crate) fn hash_password(password: Vec<u8>, cost: u32) -> Job {
    new_job(Lane::Short, password.len(), move |meter| {
        meter.charge_each(BCRYPT_ROUND, bcrypt_rounds(cost));
        let hash = bcrypt::hash(password, cost);
        let hash = hash.map_err(|error| rpc_error(code::UNKNOWN, error.to_string()))?;
        Ok(JobResult::PasswordHash(hash.into_bytes()))
    })
}

pub(crate) fn verify_password(password: Vec<u8>, hash: &[u8]) -> Job {
    let hash = String::from_utf8_lossy(hash).into_owned();
    let cost = hash.parse().map_or(0, |parts: bcrypt::HashParts| parts.get_cost());
    let lane = if cost <= SHORT_BCRYPT_COST_MAX { Lane::Short } else { Lane::Read };

    new_job(lane, password.len() + hash.len(), move |meter| {
        meter.try_charge_each(BCRYPT_ROUND, bcrypt_rounds(cost))?;
        if !bcrypt::verify(password, &hash).unwrap_or(false) {
            return Err(AUTH_FAILED);
        }
        Ok(JobResult::PasswordHash(hash.into_bytes()))
    })
}

fn bcrypt_rounds(cost: u32) -> usize {
    1usize.checked_shl(cost).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::{CancelFlag, Exhausted};

    use super::*;

    #[test]
    fn a_hash_with_an_extreme_cost_is_not_computed() {
        let hash = b"$2b$31$......................ab4uk7zdS0i/IlhKXBIf8klDpk4gLJu";
        let job = verify_password(b"a".into(), hash);
        assert_eq!(job.lane(), Lane::Read);

        let output = job.run(&Meter::for_job(0, CancelFlag::default()));
        let result = output.take::<RpcResult<JobResult>>().unwrap();
        assert_eq!(result.err(), Some(Exhausted::Work.into()));
    }
}
