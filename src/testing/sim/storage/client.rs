//! The script's writes and reads.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use quorate_api::Meter;
use quorate_base::{ConnId, Nanos, NodeId};
use quorate_consul::realm::ops::Verb;
use quorate_consul::realm::records::Entry;
use quorate_consul::realm::{self as catalog, Catalog};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::ops::{self, Delete, HistoryQuery, Op, Put, Query, Range};
use quorate_native::door::wire::{Hello, RequestKind, put_frame};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::message::{EdgeIn, Proposals};
use quorate_tables::{Envelope, RealmId};
use quorate_zookeeper::realm::Tree;

use super::Script;
use crate::host::{IoEvent, Process};
use crate::net::{OwnedNetEvent, address, caller_id};

/// The script's ZooKeeper session.
pub const SESSION: u64 = 7;

pub fn key_bytes(key: u16) -> Vec<u8> {
    format!("k{key:04}").into()
}

impl Script<'_> {
    /// Proposes a command, and waits until the leader has applied it. Repeats it if that node
    /// restarts.
    pub fn submit(&mut self, realm: RealmId, kind: u8, payload: &[u8]) -> Result<()> {
        self.submit_all(realm, kind, &[payload])
    }

    /// Like `submit`, for several commands in one proposal.
    fn submit_all(&mut self, realm: RealmId, kind: u8, payloads: &[&[u8]]) -> Result<()> {
        let session = if realm == Tree::ID { SESSION } else { 0 };
        loop {
            let node = self.leader()?;
            let process =
                self.world.env.cluster[node].process.as_mut().expect("the leader is running");
            let origin = process.in_flight[0].origin;
            let first_sequence = process.in_flight[0].next_sequence;
            process.in_flight[0].next_sequence += payloads.len() as u64;
            let sequence = process.in_flight[0].next_sequence - 1;

            let mut commands = Vec::new();
            for (sequence, payload) in (first_sequence..).zip(payloads) {
                Envelope { realm, kind, origin, sequence, session, ..Envelope::default() }
                    .write(payload, &mut commands);
            }
            process.edges[0].to_order.send(EdgeIn::Proposals(Proposals {
                origin,
                first_sequence,
                count: payloads.len() as u32,
                commands,
            }));
            self.world.env.wake(node, Nanos(0));
            let is_applied = |process: &Process| {
                process.core.apply.machine().core().applied_sequence(origin) >= sequence
            };
            self.wait("44: a write is applied", |world| {
                world.env.cluster[node].process.as_ref().is_none_or(is_applied)
            })?;
            if self.world.env.cluster[node].process.is_some() {
                return Ok(());
            }
        }
    }

    pub fn write(&mut self, op: Op) -> Result<()> {
        self.submit(Kv::ID, ops::WRITE, &op.encode())
    }

    pub fn put(&mut self, key: u16) -> Result<()> {
        let byte = self.rng.next_u64() as u8;
        self.put_value(key, byte)
    }

    pub fn put_value(&mut self, key: u16, byte: u8) -> Result<()> {
        self.values.insert(key, byte);
        self.write(Op::Put(Put {
            key: key_bytes(key),
            value: vec![byte; self.value_bytes as usize],
            ..Put::default()
        }))
    }

    /// Writes an empty value right after each key, which changes the leaf of that key. `delete`
    /// removes the new keys too.
    pub fn put_beside_all_keys(&mut self) -> Result<()> {
        let encode = |key: &u16| {
            let key = [key_bytes(*key), vec![0]].concat();
            Op::Put(Put { key, ..Put::default() }).encode()
        };
        let commands = Vec::from_iter(self.values.keys().map(encode));
        let payloads = Vec::from_iter(commands.iter().map(|command| &command[..]));
        self.submit_all(Kv::ID, ops::WRITE, &payloads)
    }

    pub fn delete(&mut self, keys: std::ops::Range<u16>) -> Result<()> {
        self.values.retain(|key, _| !keys.contains(key));
        self.write(Op::Delete(Delete {
            key: key_bytes(keys.start),
            end: key_bytes(keys.end),
            ..Delete::default()
        }))
    }

    pub fn fill_and_delete_consul_keys(&mut self) -> Result<()> {
        for (verb, value) in
            [(Verb::Set, vec![1; self.value_bytes as usize]), (Verb::Delete, Vec::new())]
        {
            for key in 0..self.key_count {
                let mut payload = vec![0, 0]; // No flags, and no caller.
                catalog::ops::Op::Key(
                    verb,
                    &key_bytes(key),
                    Entry { value: &value, ..Entry::default() },
                )
                .write(&mut payload);
                self.submit(Catalog::ID, catalog::ops::WRITE, &payload)?;
            }
        }
        Ok(())
    }

    /// Invariant 46: the keys of the open watches fit into the memory for clients.
    pub fn open_many_watches(&mut self) -> Result<()> {
        const LIMIT_BYTES: usize = 256 << 10;
        const KEY_BYTES: usize = 4_000;
        let node = self.leader()?;
        let edges = &mut self.world.env.cluster[node]
            .process
            .as_mut()
            .expect("the leader is running")
            .real_edges;
        let account = Arc::new(MemoryAccount::new(LIMIT_BYTES, edges.len()));
        edges.iter_mut().enumerate().for_each(|(id, edge)| edge.set_account(account.clone(), id));
        // The network does not know these connections, and drops their responses.
        for conn in (100..140).map(|slot| ConnId { slot, generation: 1 }) {
            let mut bytes = Vec::new();
            put_frame(
                &mut bytes,
                RequestKind::Hello as u8,
                0,
                &Hello { session: 0, ttl_ms: 0, last_seen_revision: 0 }.encode(),
            );
            for id in 1..=4 {
                let query = HistoryQuery {
                    key: vec![self.rng.next_u64() as u8; KEY_BYTES],
                    ..HistoryQuery::default()
                };
                put_frame(&mut bytes, RequestKind::Watch as u8, id, &query.encode());
            }
            for event in [
                OwnedNetEvent::Accepted { conn, from: address(caller_id(0)) },
                OwnedNetEvent::Bytes { conn, bytes },
            ] {
                self.world.deliver(node, IoEvent::Net(event));
            }
            self.sleep(2)?;
        }
        self.sleep(200)?;
        let count: u64 = self
            .process(node)
            .real_edges
            .iter()
            .map(|edge| edge.counters().native_watches.read())
            .sum();
        ensure!(
            (1..=LIMIT_BYTES / KEY_BYTES).contains(&(count as usize)),
            "46: node {node} has {count} large watches"
        );
        Ok(())
    }

    /// Reads a key with blocking calls, as a long range does. Returns the status and the body of
    /// the reply.
    pub fn read(&mut self, node: NodeId, key: u16, revision: u64) -> Result<(Status, Vec<u8>)> {
        let query =
            Query::Range(Range { key: key_bytes(key), revision, ..Range::default() }).encode();
        let mut reply = Vec::new();
        for _ in 0..1_000 {
            let Some(process) = &self.world.env.cluster[node].process else {
                bail!("44: a read of key {key} stopped node {node}")
            };
            let meter = Meter::unlimited();
            if process
                .core
                .apply
                .machine()
                .query(Kv::ID, &quorate_api::Query::new(&query, &meter), &mut None, &mut reply)
                .is_ok()
            {
                let Reply { status, body, .. } =
                    Reply::decode(&mut &reply[..]).expect("the reply is complete");
                return Ok((status, body.into()));
            }
            self.sleep(10)?;
        }
        bail!("44: node {node} does not repair key {key}")
    }

    pub fn await_applied(&mut self) -> Result<()> {
        // This command changes nothing.
        self.submit(Kv::ID, ops::SET_BUDGET, &quorate_kv::BUDGET_DEFAULT.to_le_bytes())?;
        let index = self.world.env.oracles.commit_index();
        self.await_all("44: all members serve", |process| process.core.apply.applied() >= index)
    }

    /// Invariants 44 and 45: each member returns the value of each key, and an error for
    /// `lost_key`.
    pub fn check_keys(&mut self, lost_key: Option<u16>) -> Result<()> {
        self.await_applied()?;
        for node in self.world.env.cluster.members() {
            for (key, byte) in self.values.clone() {
                let (status, body) = self.read(node, key, 0)?;
                let record = [key_bytes(key), vec![byte; self.value_bytes as usize]].concat();
                let is_correct = match lost_key == Some(key) {
                    true => status == Status::Lost,
                    false => body.windows(record.len()).any(|bytes| bytes == record),
                };
                ensure!(
                    is_correct,
                    "45: node {node} has a wrong reply for key {key}, with the status {status:?}"
                );
            }
            let count = self.process(node).core.apply.machine().realm::<Kv>().counts().0;
            ensure!(
                count == self.values.len() as u64,
                "45: node {node} has {count} keys instead of {}",
                self.values.len()
            );
        }
        Ok(())
    }
}
