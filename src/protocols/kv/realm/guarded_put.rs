//! The guarded put: write a key if it has a given mod revision, and otherwise optionally read it.
//!
//! Kubernetes creates and updates all objects this way. As a general transaction, the request would
//! hold its key three times. The doors recognise such transactions and propose `ops::UPDATE`
//! instead, which is half as long and faster to execute. The reply equals that of the transaction.

use quorate_api::{Effects, Meter, Progress};
use quorate_frames::reply::{self, Status};
use quorate_tables::Command;
use quorate_tables::access::AlwaysOk;

use super::Kv;
use super::execution::Execution;
use super::ops::{
    ArchivedCompareOp, ArchivedOp, ArchivedStep, ArchivedTarget, ArchivedWrite, Compare, CompareOp,
    Node, Op, Put, PutRef, Range, Step, Target, Txn, reply_flag,
};
use super::store::LATEST;

/// The payload of an `UPDATE` command:
///
/// ```text
///  0 revision u64 | 8 lease u64 | 16 flags u16 | 18 get_on_failure u16 | 20 key length u32
/// 24 key | value
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuardedPut<'a> {
    pub put: PutRef<'a>,
    /// The expected mod revision, or 0 if the key must not exist.
    pub revision: u64,
    /// Whether to read the key if its mod revision differs from `revision`.
    pub get_on_failure: bool,
}

const HEADER_BYTES: usize = 24;

impl<'a> GuardedPut<'a> {
    /// Returns the equivalent guarded put if `write` is a single transaction of that form.
    pub fn from_write(write: &'a ArchivedWrite) -> Option<GuardedPut<'a>> {
        let [ArchivedOp::Txn(txn)] = &write.ops[..] else { return None };
        let [node] = &txn.nodes[..] else { return None };
        let ([compare], [ArchivedStep::Put(put)]) = (&node.compares[..], &node.then[..]) else {
            return None;
        };
        let put = put.as_put_ref();
        let get_on_failure = match &node.otherwise[..] {
            [] => false,
            [ArchivedStep::Range(range)] if range.key.as_slice() == put.key && range.is_get() => {
                true
            }
            _ => return None,
        };
        let (ArchivedCompareOp::Equal, ArchivedTarget::Mod(revision)) =
            (&compare.op, &compare.target)
        else {
            return None;
        };
        let is_same_key = compare.key.as_slice() == put.key && compare.end.is_empty();
        is_same_key.then_some(GuardedPut { put, revision: revision.to_native(), get_on_failure })
    }

    /// The equivalent transaction.
    pub fn to_op(self) -> Op {
        let PutRef { key, value, lease, flags } = self.put;
        let key = key.to_vec();
        let target = Target::Mod(self.revision);
        let compare = Compare { key: key.clone(), end: Vec::new(), op: CompareOp::Equal, target };
        let get = self
            .get_on_failure
            .then(|| Step::Range(Range { key: key.clone(), ..Range::default() }));
        let put = Step::Put(Put { key, value: value.to_vec(), lease, flags });
        let node =
            Node { compares: vec![compare], then: vec![put], otherwise: get.into_iter().collect() };
        Op::Txn(Txn { nodes: vec![node] })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let PutRef { key, value, lease, flags } = self.put;
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&self.revision.to_le_bytes());
        header[8..16].copy_from_slice(&lease.to_le_bytes());
        header[16..18].copy_from_slice(&flags.to_le_bytes());
        header[18] = self.get_on_failure.into();
        header[20..].copy_from_slice(&(key.len() as u32).to_le_bytes());
        out.extend_from_slice(&header);
        out.extend_from_slice(key);
        out.extend_from_slice(value);
    }

    /// Returns `None` if the payload is malformed.
    pub fn parse(payload: &'a [u8]) -> Option<GuardedPut<'a>> {
        let (header, body) = payload.split_first_chunk::<HEADER_BYTES>()?;
        let read_u64 = |offset: usize| {
            header[offset..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
        };
        let flags = u16::from_le_bytes([header[16], header[17]]);
        let (key, value) = body.split_at_checked((read_u64(16) >> 32) as usize)?;
        let put = PutRef { key, value, lease: read_u64(8), flags };
        Some(GuardedPut { put, revision: read_u64(0), get_on_failure: header[18] != 0 })
    }
}

impl Kv {
    /// Executes an `UPDATE` command, with the same effects and reply as the equivalent transaction.
    pub(super) fn update(
        &mut self,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let mut execution = self.execution.take().unwrap_or_else(|| self.begin_execution());
        let request = GuardedPut::parse(command.payload).ok_or(Status::Malformed);
        let user = command.envelope.principal;

        match request.and_then(|request| {
            self.execute_guarded_put(user, &request, &mut execution, effects, meter)
        }) {
            Ok(Progress::Pending) => {
                self.execution = Some(execution);
                return Progress::Pending;
            }
            Ok(Progress::Done) => {}
            Err(status) => self.reject_command(command, status, effects),
        }
        self.spare_execution = Some(execution);
        self.free_history(2, 1, meter);
        Progress::Done
    }

    fn execute_guarded_put(
        &mut self,
        user: u32,
        request: &GuardedPut<'_>,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        if self.authorize_guarded_put(user, &request.put, &mut execution.lease_checks, meter)?
            == Progress::Pending
        {
            return Ok(Progress::Pending);
        }
        request.put.check()?;
        self.admit_put(&request.put, meter)?;

        let access = self.store.required(meter);
        let key = request.put.key;
        let mod_revision = self
            .store
            .get_at(key, LATEST, access)
            .always_ok()
            .map_or(0, |version| version.mod_revision());
        let succeeded = mod_revision == request.revision;
        if succeeded {
            self.check_put(&request.put, access)?;
        }
        let start = reply::begin(&mut effects.reply);
        if succeeded {
            self.put(&request.put, execution, effects, meter);
        } else if request.get_on_failure {
            let current_version = self.store.get_at(key, LATEST, access).always_ok();
            let count = u32::from(current_version.is_some());
            let start = reply::begin(&mut effects.reply);
            effects.reply.extend([count, 0, count, 0].into_iter().flat_map(u32::to_le_bytes));
            if let Some(version) = current_version {
                version.write_record(key, true, 0, &mut effects.reply);
            }
            reply::finish(&mut effects.reply, start, Status::Ok, 0, self.store.revision);
        }
        let flags = u16::from(succeeded) * reply_flag::SUCCEEDED;
        let revision = self.store.revision + u64::from(succeeded);
        reply::finish(&mut effects.reply, start, Status::Ok, flags, revision);
        self.commit(execution, effects);
        Ok(Progress::Done)
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;
    use rkyv::rancor::Failure;

    use super::*;
    use crate::realm::ops::{Delete, Write};

    fn random_op(rng: &mut Rng) -> Op {
        let key = vec![rng.next_u64() as u8; *rng.pick(&[1, 3, 30, 700])];
        let value = vec![rng.next_u64() as u8; rng.below(300) as usize];
        let put = PutRef {
            key: &key,
            value: &value,
            lease: rng.next_u64(),
            flags: rng.next_u64() as u16,
        };
        GuardedPut { put, revision: rng.next_u64(), get_on_failure: rng.chance(0.5) }.to_op()
    }

    fn access_archive(archive: &[u8]) -> &ArchivedWrite {
        rkyv::access::<ArchivedWrite, Failure>(archive).unwrap()
    }

    #[test]
    fn the_compact_form_is_equivalent_and_half_the_size() {
        let mut rng = Rng::new(3);
        for _ in 0..if cfg!(miri) { 10 } else { 500 } {
            let op = random_op(&mut rng);
            let archive = Write { ops: vec![op.clone()] }.encode();
            let mut command = Vec::new();
            GuardedPut::from_write(access_archive(&archive)).unwrap().write(&mut command);
            assert_eq!(GuardedPut::parse(&command).unwrap().to_op(), op);
            assert!(command.len() + 100 < archive.len());
            for end in 0..command.len() {
                let _ = GuardedPut::parse(&command[..end]);
            }
        }
        assert_eq!(GuardedPut::parse(&[0xff; 60]), None);
    }

    #[test]
    fn other_transactions_are_not_guarded_puts() {
        let mut rng = Rng::new(5);
        for _ in 0..200 {
            let mut op = random_op(&mut rng);
            let Op::Txn(txn) = &mut op else { unreachable!() };
            let node = &mut txn.nodes[0];
            match rng.below(7) {
                0 => node.compares[0].op = CompareOp::Greater,
                1 => node.compares[0].target = Target::Version(1),
                2 => node.compares[0].key.push(1),
                3 => node.compares[0].end.push(1),
                4 => node.otherwise = vec![Step::Range(Range { limit: 1, ..Range::default() })],
                5 => node.then.push(Step::Delete(Delete::default())),
                _ => node.then.clear(),
            }
            assert_eq!(
                GuardedPut::from_write(access_archive(&Write { ops: vec![op] }.encode())),
                None
            );
        }
    }
}
