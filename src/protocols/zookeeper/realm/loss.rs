//! Handles lost znodes. See `quorate_api::loss`.

use std::collections::BTreeMap;

use quorate_api::Meter;
use quorate_api::level::BASE_LEVEL;
use quorate_api::loss::{KeyRange, Loss};
use quorate_tables::Command;
use quorate_tables::access::AlwaysOk;
use quorate_tables::large_values::INLINE_VALUE_MAX;

use super::node::{Node, NodeMeta};
use super::ops::{self, MultiOps, kind, op};
use super::prefetch::first_path;
use super::store::table::{ACLS, NODES, VALUES};
use super::store::{OPEN_ACL, READ_ONLY_ACL, builtin_nodes, with_key};
use super::{Tree, config, paths};

/// The number of digits that a sequential znode has at the end of its name.
const SEQUENCE_DIGITS: usize = 10;

fn has_node_or_parent(keys: &KeyRange, path: &[u8]) -> bool {
    path.starts_with(b"/")
        && [path, paths::split(path).0].iter().any(|path| with_key(path, |key| keys.contains(key)))
}

pub(super) fn is_blocked_by(command: &Command<'_>, loss: &Loss) -> bool {
    let keys = &loss.range.keys;
    // The insertion of a large value reads the adjacent one.
    let [_, table] = loss.range.table;
    let may_read_neighbour =
        usize::from(table) == VALUES.position() && command.payload.len() > INLINE_VALUE_MAX;
    let is_adjacent = |path: &[u8]| with_key(path, |key| loss.neighbourhood.overlaps_prefix(key));

    let blocks_op = |opcode: i32, path: &[u8]| match opcode {
        _ if !path.starts_with(b"/") => false,
        _ if has_node_or_parent(keys, path) => true,
        op::DELETE | op::SET_ACL | op::CHECK => false,
        _ if may_read_neighbour && is_adjacent(path) => true,
        op::SET_DATA => false,
        op::REMOVE_RECURSIVE => paths::descendant_prefixes(path)
            .iter()
            .any(|prefix| loss.neighbourhood.overlaps_prefix(prefix)),
        // The server may append a number to the name.
        _ => with_key(path, |key| keys.overlaps_prefix(key)),
    };
    let payload = command.payload;
    let record = Tree::command_record(command.payload).unwrap_or_default();
    match command.envelope.kind {
        kind::CLOSE_SESSION => loss.owners.contains(&command.envelope.session),
        kind::EXPIRE_SESSION => {
            payload.first_chunk().is_some_and(|id| loss.owners.contains(&u64::from_be_bytes(*id)))
        }
        kind::REAP => has_node_or_parent(keys, payload),
        kind::CONFIG => has_node_or_parent(keys, config::PATH),
        kind if super::INTERNAL_KINDS.contains(&kind) => false,
        kind if i32::from(kind) == op::MULTI => MultiOps::new(record)
            .map_while(Result::ok)
            .any(|part| blocks_op(part.opcode(), part.path().unwrap_or_default())),
        kind => first_path(record).is_some_and(|path| blocks_op(ops::opcode_of(kind), path)),
    }
}

impl Tree {
    /// The sessions that have an ephemeral znode, or its parent, in this range.
    pub(super) fn sessions_in(&self, keys: &KeyRange) -> Vec<u64> {
        self.ephemerals()
            .filter_map(|(id, mut paths)| {
                paths.any(|path| has_node_or_parent(keys, path)).then_some(id)
            })
            .collect()
    }

    /// Recreates the built-in znodes and the missing parents without data, and corrects all counts
    /// of children and of ACLs.
    pub(super) fn restore_invariants(&mut self, meter: &Meter) {
        // A drop has no feature level, so it must keep each znode's data where it is.
        self.store.begin_turn(BASE_LEVEL);

        // The lost ACLs are unknown, so no client may gain the permission to change anything.
        let acl = if self.store.tables[ACLS].is_empty() { OPEN_ACL } else { READ_ONLY_ACL };
        let access = self.store.required(meter);
        self.restore_builtin_nodes(acl, meter);

        let mut parents = BTreeMap::new();
        let mut acl_counts = BTreeMap::<u32, u64>::new();
        let Ok(()) = self.store.tables[NODES].for_each_record(access, |key, record| {
            let path = paths::key_to_new_path(key);
            let node = Node::new(record);
            *acl_counts.entry(node.acl()).or_default() += 1;
            if !paths::is_root(&path) {
                add_child(&mut parents, &path);
                if node.children() > 0 {
                    parents.entry(path).or_default();
                }
            }
        });

        self.restore_parents(parents, acl, meter);
        self.set_acl_counts(&acl_counts, meter);
        self.store.rebuild(meter).expect("the remaining records are well formed");
        self.is_config_stale = true;
    }

    fn restore_builtin_nodes(&mut self, acl: u32, meter: &Meter) {
        let access = self.store.required(meter);
        for (path, meta) in builtin_nodes() {
            if self.store.node(path, access).always_ok().is_none() {
                self.recreate(path, &NodeMeta { acl: acl.max(meta.acl), ..meta }, meter);
            }
        }
    }

    /// Writes a znode without data, and leaves the indexes to `Store::rebuild`.
    fn recreate(&mut self, path: &[u8], meta: &NodeMeta, meter: &Meter) {
        with_key(path, |key| self.store.write_record(key, None, meta, Some(b""), meter));
    }

    /// Corrects or recreates the znodes in `parents`, which has the metadata that their children
    /// imply. A recreated znode gets `acl`.
    fn restore_parents(
        &mut self,
        mut parents: BTreeMap<Vec<u8>, NodeMeta>,
        acl: u32,
        meter: &Meter,
    ) {
        let access = self.store.required(meter);
        // A path sorts after its parent's, so the count of each znode is complete at its turn.
        while let Some((path, derived)) = parents.pop_last() {
            self.store.trim_read_cache();
            match self.store.node(&path, access).always_ok().map(Node::meta) {
                Some(meta) if meta.children == derived.children && meta.children_created > 0 => {}
                Some(meta) => {
                    let children_created = match meta.children_created {
                        0 if meta.children < derived.children => derived.children_created,
                        count => count,
                    };
                    // A newer zxid fires the child watches of clients that reconnect.
                    let pzxid =
                        if meta.children == derived.children { meta.pzxid } else { self.zxid + 1 };
                    self.store.put_meta(
                        &path,
                        &NodeMeta { children: derived.children, children_created, pzxid, ..meta },
                        meter,
                    );
                }
                None => {
                    let zxid = self.zxid + 1;
                    self.recreate(
                        &path,
                        &NodeMeta { acl, czxid: zxid, mzxid: zxid, pzxid: zxid, ..derived },
                        meter,
                    );
                    add_child(&mut parents, &path);
                }
            }
        }
    }

    /// Sets the reference counts of the ACLs, and removes those without references.
    fn set_acl_counts(&mut self, acl_counts: &BTreeMap<u32, u64>, meter: &Meter) {
        let acls = &mut self.store.tables[ACLS];
        let access = acls.required(meter);
        let Ok(()) = acls.view().for_each_record(access, |key, record| {
            let key = key.try_into().expect("an ACL id has four bytes");
            match acl_counts.get(&u32::from_be_bytes(key)) {
                Some(count) => {
                    acls.put(&key, &[&count.to_le_bytes(), &record[8..]].concat(), meter)
                }
                None => acls.remove(&key, meter),
            };
        });
    }
}

/// Updates the metadata that the parent of `path` gets if it was lost. Its next sequential name
/// follows those of its children.
fn add_child(parents: &mut BTreeMap<Vec<u8>, NodeMeta>, path: &[u8]) {
    let digits =
        path.last_chunk::<SEQUENCE_DIGITS>().and_then(|digits| str::from_utf8(digits).ok());
    let next_sequence = digits
        .and_then(|digits| digits.parse::<u32>().ok())
        .map_or(0, |number| u64::from(number) + 1);
    let parent = parents.entry(paths::split(path).0.to_vec()).or_default();
    parent.children += 1;
    parent.children_created =
        parent.children_created.max(next_sequence).max(parent.children.into());
}
