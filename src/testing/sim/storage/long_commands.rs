//! Worlds that check the work of each command (`--long-commands`). The script fills one realm with
//! far more records than `--max-atomic-records`, and then sends the commands that affect all of
//! them.

use anyhow::{Result, ensure};
use quorate_api::WorkLimits;
use quorate_base::Rng;
use quorate_checkpoint::CheckpointLimits;
use quorate_consul::realm::ops::Verb;
use quorate_consul::realm::records::Entry;
use quorate_consul::realm::{self as catalog, Catalog};
use quorate_etcd::v2::{self, V2};
use quorate_kv::Kv;
use quorate_kv::ops::{
    self, Compare, CompareOp, Delete, Grant, Node, Op, Put, Range, Sort, Step, Target, Txn, Write,
};
use quorate_zookeeper::realm::ops::{kind, op};
use quorate_zookeeper::realm::{self as tree, Tree};

use super::Script;
use super::client::SESSION;
use crate::world::World;
use crate::zk_session::{create_record, path_and_int_record};

const ATOMIC_RECORDS_MAX: u32 = 200;
/// The state consists of this many groups, and one command writes each group.
const GROUP_COUNT: u32 = 500;
const GROUP_RECORDS: u32 = 50;

fn group_keys(group: u32) -> impl Iterator<Item = Vec<u8>> {
    (0..GROUP_RECORDS).map(move |number| format!("/d/{group:03}-{number}").into())
}

pub fn new_world(seed: u64) -> World {
    let mut swarm = super::new_world(seed).env.swarm;
    swarm.work_limits =
        Some(WorkLimits { atomic_records_max: ATOMIC_RECORDS_MAX, ..WorkLimits::default() });
    // With evicted leaves, a turn may end before it has done its work.
    swarm.checkpoints = CheckpointLimits::default();
    World::new(seed, swarm, Rng::new(seed))
}

impl Script<'_> {
    pub fn send_long_commands(&mut self) -> Result<()> {
        self.await_all("the limit is set", |process| {
            process.core.apply.machine().core().limits().atomic_records_max > 0
        })?;
        match self.world.env.seed % 4 {
            0 => self.send_kv_commands(),
            1 => self.send_tree_commands(),
            2 => self.send_catalog_commands(),
            _ => self.send_v2_commands(),
        }
    }

    fn check_state_size(&mut self, record_count: u32) -> Result<()> {
        let leader = self.leader()?;
        let bytes = self.process(leader).core.apply.machine().resident_bytes();
        ensure!(
            bytes > 30 * u64::from(record_count),
            "48: the script has written only {bytes} bytes"
        );
        Ok(())
    }

    fn send_kv_commands(&mut self) -> Result<()> {
        self.write(Op::Grant(Grant { lease: 1, ttl_s: 1_000 }))?;
        for (group, lease) in
            [0, 1].into_iter().flat_map(|lease| (0..GROUP_COUNT).map(move |group| (group, lease)))
        {
            let ops = group_keys(group)
                .map(|key| Op::Put(Put { key, lease, ..Put::default() }))
                .collect();
            self.submit(Kv::ID, ops::WRITE, &Write { ops }.encode())?;
        }
        self.check_state_size(GROUP_COUNT * GROUP_RECORDS)?;
        let txn = |compares, then| {
            Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise: Vec::new() }] })
        };
        let read =
            Range { key: vec![0], end: vec![0], limit: 1, sort: Sort::Mod, ..Range::default() };
        let compare = Compare {
            key: vec![0],
            end: vec![0],
            op: CompareOp::Greater,
            target: Target::Version(0),
        };
        self.write(txn(Vec::new(), vec![Step::Range(read)]))?;
        self.write(txn(vec![compare; 100], Vec::new()))?;
        self.write(Op::Revoke { lease: 1 })?;
        for _ in 0..20 {
            let count = *self.rng.pick(&[1, 1, 40]);
            let width = *self.rng.pick(&[1, 3, 100]);
            let deletions = (0..count).map(|_| {
                let first = self.rng.below(GROUP_COUNT.into());
                let [key, end] =
                    [first, first + width].map(|group| format!("/d/{group:03}").into());
                Step::Delete(Delete { key, end, flags: 0 })
            });
            let deletions = deletions.collect();
            self.write(txn(Vec::new(), deletions))?;
        }
        self.put(0)?;
        let leader = self.leader()?;
        self.write(Op::Compact {
            revision: self.process(leader).core.apply.machine().realm::<Kv>().revision(),
        })?;
        self.await_all("48: the tombstones are removed", |process| {
            process.core.apply.machine().realm::<Kv>().tombstone_count() == 0
        })
    }

    fn send_multi(
        &mut self,
        opcode: i32,
        records: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<()> {
        let mut payload = vec![0, 0]; // No identities.
        records.into_iter().for_each(|record| {
            payload.extend([&opcode.to_be_bytes()[..], &[0; 5], &record].concat())
        });
        payload.extend([255, 255, 255, 255, 1, 255, 255, 255, 255]);
        self.submit(Tree::ID, op::MULTI as u8, &payload)
    }

    fn send_tree_commands(&mut self) -> Result<()> {
        self.submit(Tree::ID, kind::UPGRADE_SESSION, &i32::MAX.to_be_bytes())?;
        self.send_multi(op::CREATE, [create_record(b"/d", b"", tree::acl::OPEN, 0)])?;
        for group in 0..GROUP_COUNT {
            let ephemeral_flag = group as i32 % 2;
            self.send_multi(
                op::CREATE,
                group_keys(group)
                    .map(|path| create_record(&path, b"", tree::acl::OPEN, ephemeral_flag)),
            )?;
        }
        self.check_state_size(GROUP_COUNT * GROUP_RECORDS / 2)?;
        let removal = path_and_int_record(b"/d", -1);
        self.submit(Tree::ID, op::REMOVE_RECURSIVE as u8, &[&[0, 0][..], &removal].concat())?;
        self.send_multi(op::REMOVE_RECURSIVE, [removal])?;
        let end_kind = *self.rng.pick(&[kind::CLOSE_SESSION, kind::EXPIRE_SESSION]);
        self.submit(Tree::ID, end_kind, &SESSION.to_be_bytes())
    }

    fn send_catalog_commands(&mut self) -> Result<()> {
        let send = |script: &mut Self, verb, keys: Vec<Vec<u8>>| {
            let mut payload = vec![catalog::ops::FLAG_TXN, 0]; // No caller.
            keys.iter().for_each(|key| {
                catalog::ops::Op::Key(verb, key, Entry::default()).write(&mut payload)
            });
            script.submit(Catalog::ID, catalog::ops::WRITE, &payload)
        };
        (0..GROUP_COUNT)
            .try_for_each(|group| send(self, Verb::Set, group_keys(group).collect()))?;
        self.check_state_size(GROUP_COUNT * GROUP_RECORDS)?;
        send(
            self,
            Verb::DeleteTree,
            (0..100).map(|group| format!("/d/{group:03}").into()).collect(),
        )?;
        [Verb::GetTree, Verb::DeleteTree]
            .into_iter()
            .try_for_each(|verb| send(self, verb, vec![b"/d/".into()]))
    }

    fn send_v2_commands(&mut self) -> Result<()> {
        use quorate_tables::large_values::INLINE_VALUE_MAX;
        use v2::ops::{Action, Change, flag};
        let mut send = |action, flags, ttl_s, path: &[u8]| {
            let mut payload = Vec::new();
            // A few values go to the value table.
            let is_large = action == Action::Set && path.ends_with(b"77");
            let value = if is_large { &[7; INLINE_VALUE_MAX + 1][..] } else { &[] };
            Change { action, flags, ttl_s, path, value, prev_index: 0, prev_value: b"" }
                .encode(&mut payload);
            self.submit(V2::ID, v2::ops::kind::CHANGE, &payload)
        };
        (0..GROUP_COUNT / 5)
            .flat_map(group_keys)
            .try_for_each(|path| send(Action::Set, 0, None, &path))?;
        send(Action::Delete, flag::RECURSIVE, None, b"/d")?;
        send(Action::Update, flag::DIR, Some(1), b"/d")?;
        self.check_state_size(GROUP_COUNT * GROUP_RECORDS / 5)?;
        self.sleep(2_000)
    }
}
