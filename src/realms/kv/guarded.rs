//! The guarded put: write a key if it has a given mod revision, and otherwise optionally read it.
//!
//! Kubernetes creates and updates all objects this way. As a general transaction, the request would hold its key three times.
//! From feature level 2 on, doors recognise such transactions and propose `ops::UPDATE` instead, which is half as long and needs
//! no plan. Its reply equals that of the transaction.

use quorate_base::planted::{self, Bug};
use quorate_state::Command;

use super::ops::{
    ArchivedMust, ArchivedOp, ArchivedStep, ArchivedTarget, ArchivedWrite, Compare, Must, Node, Op, Put,
    PutRef, Range, Step, Target, Txn, reply_flag,
};
use super::run::Run;
use super::store::NOW;
use super::{Kv, VISITS};
use crate::reply::{self, Status};
use crate::{Effects, Flow};

/// ```text
/// 0 revision u64 | 8 lease u64 | 16 flags u16 | 18 gets u16 | 20 key length u32 | 24 key | value
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guarded<'a> {
    pub put: PutRef<'a>,
    /// The expected mod revision, or 0 if the key must not exist.
    pub revision: u64,
    /// Whether to read the key if the guard fails.
    pub gets: bool,
}

const HEAD: usize = 24;

impl<'a> Guarded<'a> {
    /// Recognises a write that consists of one guarded put.
    pub fn of(write: &'a ArchivedWrite) -> Option<Guarded<'a>> {
        let [ArchivedOp::Txn(txn)] = &write.ops[..] else { return None };
        let [node] = &txn.nodes[..] else { return None };
        let ([compare], [ArchivedStep::Put(put)]) = (&node.compares[..], &node.then[..]) else { return None };
        let put = put.lying();
        let gets = match &node.otherwise[..] {
            [] => false,
            [ArchivedStep::Range(range)] if range.key.as_slice() == put.key && range.is_get() => true,
            _ => return None,
        };
        let (ArchivedMust::Equal, ArchivedTarget::Mod(revision)) = (&compare.must_be, &compare.target) else {
            return None;
        };
        let same = compare.key.as_slice() == put.key && compare.end.is_empty();
        same.then_some(Guarded { put, revision: revision.to_native(), gets })
    }

    /// The equivalent transaction.
    pub fn to_op(self) -> Op {
        let PutRef { key, value, lease, flags } = self.put;
        let key = key.to_vec();
        let target = Target::Mod(self.revision);
        let compare = Compare { key: key.clone(), end: Vec::new(), must_be: Must::Equal, target };
        let get = self.gets.then(|| Step::Range(Range { key: key.clone(), ..Range::default() }));
        let put = Step::Put(Put { key, value: value.to_vec(), lease, flags });
        let node = Node { compares: vec![compare], then: vec![put], otherwise: get.into_iter().collect() };
        Op::Txn(Txn { nodes: vec![node] })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let PutRef { key, value, lease, flags } = self.put;
        let mut head = [0; HEAD];
        head[..8].copy_from_slice(&self.revision.to_le_bytes());
        head[8..16].copy_from_slice(&lease.to_le_bytes());
        head[16..18].copy_from_slice(&flags.to_le_bytes());
        head[18] = self.gets.into();
        head[20..].copy_from_slice(&(key.len() as u32).to_le_bytes());
        out.extend_from_slice(&head);
        out.extend_from_slice(key);
        out.extend_from_slice(value);
    }

    /// Returns `None` if the payload is malformed.
    pub fn open(payload: &'a [u8]) -> Option<Guarded<'a>> {
        let (head, body) = payload.split_first_chunk::<HEAD>()?;
        let word = |at: usize| head[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
        let flags = u16::from_le_bytes([head[16], head[17]]);
        let (key, value) = body.split_at_checked((word(16) >> 32) as usize)?;
        let put = PutRef { key, value, lease: word(8), flags };
        Some(Guarded { put, revision: word(0), gets: head[18] != 0 })
    }
}

impl Kv {
    /// The revision at which compares are evaluated.
    pub(super) fn judged_at(&self) -> u64 {
        if planted::is(Bug::StaleGuard) { self.store.revision - 1 } else { NOW }
    }

    /// Executes an `UPDATE` command, with the same effects and reply as the equivalent transaction.
    pub(super) fn update(&mut self, command: &Command<'_>, effects: &mut Effects) -> Flow {
        let mut run = self.run.take().unwrap_or_else(|| self.begin_run());
        let asked = Guarded::open(command.payload).ok_or(Status::Malformed);
        let user = command.envelope.principal;
        match asked.and_then(|asked| self.update_one(user, &asked, &mut run, effects)) {
            Ok(Flow::Again) => {
                self.run = Some(run);
                return Flow::Again;
            }
            Ok(Flow::Done) => {}
            Err(status) => self.refuse_whole(command, status, effects),
        }
        self.ended = run;
        self.moved();
        self.free(2, 1);
        Flow::Done
    }

    fn update_one(
        &mut self,
        user: u32,
        asked: &Guarded<'_>,
        run: &mut Run,
        effects: &mut Effects,
    ) -> Result<Flow, Status> {
        if self.may_update(user, &asked.put, &mut run.leases, &mut { VISITS })? == Flow::Again {
            return Ok(Flow::Again);
        }
        asked.put.check()?;
        self.admits_put(&asked.put)?;
        let key = asked.put.key;
        let modified = self.store.at(key, self.judged_at()).map_or(0, |version| version.modified());
        let holds = modified == asked.revision;
        if holds {
            self.may_put(&asked.put)?;
        }
        let start = reply::begin(&mut effects.reply);
        if holds {
            self.put(&asked.put, run, effects);
        } else if asked.gets {
            let found = self.store.at(key, NOW);
            let count = u32::from(found.is_some());
            let start = reply::begin(&mut effects.reply);
            effects.reply.extend([count, 0, count, 0].into_iter().flat_map(u32::to_le_bytes));
            if let Some(version) = found {
                version.emit(key, true, 0, &mut effects.reply);
            }
            reply::finish(&mut effects.reply, start, Status::Ok, 0, self.store.revision);
        }
        let flags = u16::from(holds) * reply_flag::SUCCEEDED;
        let revision = self.store.revision + u64::from(holds);
        reply::finish(&mut effects.reply, start, Status::Ok, flags, revision);
        self.commit(run, effects);
        Ok(Flow::Done)
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;
    use rkyv::rancor::Failure;

    use super::*;
    use crate::kv::ops::{Delete, Write};

    fn draw(rng: &mut Rng) -> Op {
        let key = vec![rng.next_u64() as u8; *rng.pick(&[1, 3, 30, 700])];
        let value = vec![rng.next_u64() as u8; rng.below(300) as usize];
        let put = PutRef { key: &key, value: &value, lease: rng.next_u64(), flags: rng.next_u64() as u16 };
        Guarded { put, revision: rng.next_u64(), gets: rng.chance(0.5) }.to_op()
    }

    fn opened(archive: &[u8]) -> &ArchivedWrite {
        rkyv::access::<ArchivedWrite, Failure>(archive).unwrap()
    }

    #[test]
    fn the_compact_form_is_equivalent_and_half_the_size() {
        let mut rng = Rng::new(3);
        for _ in 0..if cfg!(miri) { 10 } else { 500 } {
            let op = draw(&mut rng);
            let archive = Write { ops: vec![op.clone()] }.encode();
            let mut command = Vec::new();
            Guarded::of(opened(&archive)).unwrap().write(&mut command);
            assert_eq!(Guarded::open(&command).unwrap().to_op(), op);
            assert!(command.len() + 100 < archive.len());
            for end in 0..command.len() {
                let _ = Guarded::open(&command[..end]);
            }
        }
        assert_eq!(Guarded::open(&[0xff; 60]), None);
    }

    #[test]
    fn other_transactions_are_not_guarded_puts() {
        let mut rng = Rng::new(5);
        for _ in 0..200 {
            let mut op = draw(&mut rng);
            let Op::Txn(txn) = &mut op else { unreachable!() };
            let node = &mut txn.nodes[0];
            match rng.below(7) {
                0 => node.compares[0].must_be = Must::Greater,
                1 => node.compares[0].target = Target::Version(1),
                2 => node.compares[0].key.push(1),
                3 => node.compares[0].end.push(1),
                4 => node.otherwise = vec![Step::Range(Range { limit: 1, ..Range::default() })],
                5 => node.then.push(Step::Delete(Delete::default())),
                _ => node.then.clear(),
            }
            assert_eq!(Guarded::of(opened(&Write { ops: vec![op] }.encode())), None);
        }
    }
}
