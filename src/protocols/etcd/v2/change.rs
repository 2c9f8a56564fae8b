//! Applies changes. Errors are checked in the same order as in etcd 3.5.

use quorate_api::level::METER_LEVEL;
use quorate_api::{ApplyContext, Effects, Meter};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::Required;
use quorate_tables::{LargeValue, StoredValue};

use super::nodes::{Nodes, OpError, StoredNode, key_to_path, path_prefixes, path_to_key};
use super::ops::{self, Action, Change, Event, Node, NodeKind, code, flag};
use super::{
    EVENT_BYTES_MAX, EVENTS, EVENTS_MAX, EXPIRIES, NODES, V2, VALUES, write_error,
    write_error_parts,
};

/// TTLs are capped at this many seconds, about 34 years.
const TTL_MAX_S: u64 = 1 << 30;

/// The key in `EXPIRIES` for a node that expires at `expires_at`.
pub(super) fn expiry_key(expires_at: u64, key: &[u8]) -> Vec<u8> {
    [&expires_at.to_be_bytes()[..], key].concat()
}

pub(super) fn expiry_time(expiry: &[u8]) -> Nanos {
    Nanos(expiry.first_chunk().map_or(0, |word| u64::from_be_bytes(*word)))
}

pub(super) fn has_valid_path(change: &Change<'_>) -> bool {
    let path = change.path;
    let is_well_formed = path.is_empty() || path[0] == b'/' && path.last() != Some(&b'/');
    is_well_formed && path.len() <= ops::PATH_MAX && !path.contains(&0)
}

// A table key has at most 30 bytes besides the client's path: an expiry time, a generated name and
// a separator.
const _: () = assert!(ops::PATH_MAX + 30 <= quorate_tables::table::KEY_MAX);

fn table_key(key: &[u8]) -> quorate_tables::TableKey<'_> {
    quorate_tables::TableKey::new(key).expect("`has_valid_path` has checked the path")
}

/// A validated change that is ready to be committed.
struct Mutation {
    path: Vec<u8>,
    /// The event for the history.
    event: Vec<u8>,
    /// If this is `None`, the node and its descendants are deleted.
    write: Option<NodeWrite>,
    /// `None` if watchers are not notified, as for a TTL refresh. Otherwise, whether a directory
    /// was deleted, in which case the watchers of paths below it are notified too.
    notification: Option<bool>,
}

struct NodeWrite {
    /// The new node, without its value.
    node: Node<'static>,
    /// `None` keeps `old_large_value`.
    value: Option<Vec<u8>>,
    /// The expiry time of the replaced node, or 0 if there was no such node or it had no TTL.
    old_expires_at: u64,
    old_large_value: Option<LargeValue>,
    /// Whether the ancestors of the node may be missing.
    is_new: bool,
}

/// Validates one change, plans its effects, and writes its reply. It does not change the state.
struct Planner<'a> {
    ctx: &'a ApplyContext,
    nodes: Nodes<'a>,
    next_index: u64,
    /// `None` once the reply is written, or if no client waits for it. Values are copied straight
    /// into it.
    reply: Option<&'a mut Vec<u8>>,
    access: Required<'a>,
    meter: &'a Meter,
}

impl<'a> Planner<'a> {
    fn plan(&mut self, change: &Change<'a>) -> Result<Mutation, OpError> {
        let is_in_order = change.flags & flag::IN_ORDER != 0;
        if change.path.is_empty() && !is_in_order && change.action != Action::CompareAndDelete {
            return Err((code::READ_ONLY, b"/".to_vec()));
        }

        match change.action {
            Action::Create | Action::Set => self.create(change),
            Action::Update | Action::CompareAndSwap => self.update(change),
            _ => self.delete(change),
        }
    }

    /// Builds a node whose created and modified indexes are the realm's next index. It expires
    /// after `ttl_s` seconds, if that is given.
    fn new_node(&self, ttl_s: Option<u64>, kind: NodeKind) -> Node<'static> {
        let index = self.next_index;
        let node = Node { kind, created_index: index, modified_index: index, ..Node::ROOT };
        let Some(ttl_s) = ttl_s.map(|ttl_s| ttl_s.min(TTL_MAX_S)) else { return node };

        let expires_at = self.ctx.ticks.0.saturating_add(ttl_s * 1_000_000_000).max(1);
        Node { expires_at, expires_ms: self.ctx.wall_ms + ttl_s * 1000, ..node }
    }

    fn create(&mut self, change: &Change<'a>) -> Result<Mutation, OpError> {
        let Change { action, flags, .. } = *change;
        let mut path = change.path.to_vec();
        if flags & flag::IN_ORDER != 0 {
            path.extend_from_slice(format!("/{:020}", self.next_index).as_bytes());
        }

        let old = match self.nodes.find(&path, self.meter) {
            Ok(_) if action == Action::Create => return Err((code::EXISTS, path)),
            Ok(old) if old.node.is_dir() => return Err((code::NOT_A_FILE, path)),
            Ok(old) => Some(old),
            Err((code::NOT_FOUND, _)) if flags & flag::REFRESH == 0 => None,
            Err(error) => return Err(error),
        };

        let has_ttl = |path: &&[u8]| {
            let stored = self.nodes.get(&path_to_key(path, self.meter), self.meter);
            stored.is_some_and(|stored| stored.node.expires_at > 0)
        };
        if self.ctx.limits.atomic_records_max > 0
            && old.is_none()
            && let Some(dir) = path_prefixes(&path).find(has_ttl)
        {
            self.check_atomic_limit(dir, path_prefixes(&path[dir.len()..]).count())?;
        }

        let (kind, value) = match old {
            _ if flags & flag::DIR != 0 => (NodeKind::Dir, StoredValue::default()),
            Some(old) if flags & flag::REFRESH != 0 => (NodeKind::File, old.value),
            _ => (NodeKind::File, StoredValue::Inline(change.value)),
        };
        let node = self.new_node(change.ttl_s, kind);
        Ok(self.mutation(action, flags, &path, StoredNode { node, value }, old))
    }

    fn update(&mut self, change: &Change<'a>) -> Result<Mutation, OpError> {
        let Change { action, flags, path, .. } = *change;
        let old = self.nodes.find(path, self.meter)?;
        if old.node.is_dir() && (action == Action::CompareAndSwap || !change.value.is_empty()) {
            return Err((code::NOT_A_FILE, path.to_vec()));
        }
        self.check_conditions(change, old)?;
        if change.ttl_s.is_some() && old.node.expires_at == 0 {
            self.check_atomic_limit(path, 0)?;
        }

        let is_refresh = flags & flag::REFRESH != 0;
        let value = if is_refresh { old.value } else { StoredValue::Inline(change.value) };
        let created_index = old.node.created_index;
        let node = Node { created_index, ..self.new_node(change.ttl_s, old.node.kind) };
        Ok(self.mutation(action, flags, path, StoredNode { node, value }, Some(old)))
    }

    fn delete(&mut self, change: &Change<'a>) -> Result<Mutation, OpError> {
        let Change { action, flags, path, .. } = *change;
        let old = self.nodes.find(path, self.meter)?;
        if old.node.is_dir()
            && (action != Action::Delete || flags & (flag::DIR | flag::RECURSIVE) == 0)
        {
            return Err((code::NOT_A_FILE, path.to_vec()));
        }
        if flags & flag::RECURSIVE == 0 && self.count_nodes(path) > 1 {
            return Err((code::NOT_EMPTY, path.to_vec()));
        }

        self.check_atomic_limit(path, 0)?;
        self.check_conditions(change, old)?;
        Ok(self.deletion(action, path, old))
    }

    /// Counts a node and its descendants.
    fn count_nodes(&self, path: &[u8]) -> u64 {
        self.nodes.records.count_prefix(&path_to_key(path, self.meter), self.meter)
    }

    /// Fails if a directory with `added_count` more nodes is too large for one command to delete.
    fn check_atomic_limit(&self, path: &[u8], added_count: usize) -> Result<(), OpError> {
        if self.ctx.limits.is_exceeded_by(|| self.count_nodes(path) + added_count as u64) {
            let cause = [path, b" has more keys than --max-atomic-records allows"].concat();
            return Err((code::NOT_EMPTY, cause));
        }
        Ok(())
    }

    /// Checks the conditions `prevValue` and `prevIndex`.
    fn check_conditions(
        &mut self,
        change: &Change<'_>,
        old: StoredNode<'a>,
    ) -> Result<(), OpError> {
        let mut value = change.prev_value;
        if !change.prev_value.is_empty() {
            let key = path_to_key(change.path, self.meter);
            value = self.nodes.load(&key, old, self.access).value;
        }

        let index = old.node.modified_index;
        let is_other_value = change.prev_value != value;
        let is_other_index = change.prev_index != 0 && change.prev_index != index;
        if !is_other_value && !is_other_index {
            return Ok(());
        }

        if let Some(out) = self.reply.take() {
            let separator = if is_other_value { " " } else { "" };
            let indexes = format!("{separator}[{} != {index}]", change.prev_index);
            let cause: [&[u8]; 6] =
                [b"[", change.prev_value, b" != ", value, b"]", indexes.as_bytes()];
            let start = if is_other_value { 0 } else { 5 };
            let end = if is_other_index { 6 } else { 5 };
            write_error_parts(out, code::TEST_FAILED, &cause[start..end], self.next_index - 1);
        }
        Err((code::TEST_FAILED, Vec::new()))
    }

    fn deletion(&mut self, action: Action, path: &[u8], old: StoredNode<'a>) -> Mutation {
        let kind = if old.node.is_dir() { NodeKind::Dir } else { NodeKind::Deleted };
        let node = Node { created_index: old.node.created_index, ..self.new_node(None, kind) };
        self.mutation(
            action,
            0,
            path,
            StoredNode { node, value: StoredValue::default() },
            Some(old),
        )
    }

    fn mutation(
        &mut self,
        action: Action,
        flags: u8,
        path: &[u8],
        new: StoredNode<'a>,
        old: Option<StoredNode<'a>>,
    ) -> Mutation {
        let flags = flags & flag::REFRESH;
        let key = path_to_key(path, self.meter);
        let reply_buffer = self.reply.take();
        let encode_event = |has_values: bool, out: &mut Vec<u8>| {
            Event::begin(out, action, flags, self.ctx.ticks.0);
            for stored in std::iter::once(new).chain(old) {
                let load = || self.nodes.load(&key, stored, self.access);
                Event::put_node(out, path, &if has_values { load() } else { stored.node });
            }
        };

        // No watch receives a refresh, so the history does not need its values.
        let omits_values = flags != 0 && self.ctx.level >= METER_LEVEL;
        let mut event = Vec::new();
        encode_event(!omits_values, &mut event);

        if let Some(out) = reply_buffer {
            let start = reply::begin(out);
            if omits_values {
                encode_event(true, out);
            } else {
                out.extend_from_slice(&event);
            }
            reply::finish(out, start, Status::Ok, 0, self.next_index);
        }

        let is_deletion =
            matches!(action, Action::Delete | Action::CompareAndDelete | Action::Expire);
        let write = (!is_deletion).then(|| NodeWrite {
            node: new.node,
            value: match new.value {
                StoredValue::Inline(value) => Some(value.to_vec()),
                StoredValue::Large(_) => None,
            },
            old_expires_at: old.map_or(0, |old| old.node.expires_at),
            old_large_value: old.and_then(|old| old.value.large()),
            is_new: old.is_none(),
        });

        Mutation {
            path: path.to_vec(),
            event,
            write,
            notification: (flags == 0).then_some(is_deletion && new.node.is_dir()),
        }
    }
}

impl V2 {
    fn planner<'a>(
        &'a mut self,
        ctx: &'a ApplyContext,
        effects: &'a mut Effects,
        meter: &'a Meter,
    ) -> Planner<'a> {
        let access = self.tables[NODES].required(meter);
        let reply = effects.needs_reply().then_some(&mut effects.reply);
        Planner { ctx, nodes: self.nodes(), next_index: self.index + 1, reply, access, meter }
    }

    /// Returns whether the change has succeeded.
    pub(super) fn apply_change(
        &mut self,
        ctx: &ApplyContext,
        change: &Change<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> bool {
        let mut planner = self.planner(ctx, effects, meter);
        match planner.plan(change) {
            Ok(mutation) => {
                self.commit(ctx, mutation, effects, meter);
                true
            }
            Err(error) => {
                if let Some(out) = planner.reply {
                    write_error(out, &error, planner.next_index - 1);
                }
                false
            }
        }
    }

    /// Deletes an expired node. `expiry` is the node's key in `EXPIRIES`. Does nothing if the TTL
    /// has changed since the expiry was proposed.
    pub(super) fn expire(
        &mut self,
        ctx: &ApplyContext,
        expiry: &[u8],
        effects: &mut Effects,
        meter: &Meter,
    ) {
        let key = expiry.get(8..).unwrap_or_default();
        let is_current = self.tables[EXPIRIES].contains(expiry, meter);
        let mut planner = self.planner(ctx, effects, meter);
        let Some(stored) = planner.nodes.get(key, meter).filter(|_| is_current) else {
            return reply::write_status(&mut effects.reply, Status::Ok, self.index);
        };

        let mutation = planner.deletion(Action::Expire, &key_to_path(key, meter), stored);
        self.count_action(Action::Expire, false);
        self.commit(ctx, mutation, effects, meter);
    }

    fn commit(
        &mut self,
        ctx: &ApplyContext,
        mutation: Mutation,
        effects: &mut Effects,
        meter: &Meter,
    ) {
        self.index += 1;
        match &mutation.write {
            Some(write) => self.write_node(ctx, &mutation.path, write, meter),
            None => self.removal_prefix = Some(path_to_key(&mutation.path, meter)),
        }
        self.add_event(&mutation.event, meter);

        if let Some(is_dir_deleted) = mutation.notification {
            effects.changes.push(u8::from(is_dir_deleted));
            effects.changes.extend_from_slice(&mutation.path);
        }
    }

    fn write_node(&mut self, ctx: &ApplyContext, path: &[u8], write: &NodeWrite, meter: &Meter) {
        let NodeWrite { node, old_expires_at, old_large_value, .. } = *write;
        if write.is_new {
            self.create_ancestors(path, meter);
        }

        let key = path_to_key(path, meter);
        self.tables[EXPIRIES].remove(&expiry_key(old_expires_at, &key), meter);
        if node.expires_at > 0 {
            let expiry = expiry_key(node.expires_at, &key);
            self.tables[EXPIRIES].put(table_key(&expiry), &[], meter);
            self.expiry_cursor = expiry.min(std::mem::take(&mut self.expiry_cursor));
            self.next_expiry = self.next_expiry.min(Nanos(node.expires_at));
        }

        let may_split = ctx.level >= METER_LEVEL;
        let values = &mut self.tables[VALUES];
        let value = match &write.value {
            Some(value) => {
                values.store_value(table_key(&key), value, old_large_value, may_split, meter)
            }
            None => StoredValue::Large(old_large_value.expect("only a large value is kept")),
        };
        self.tables[NODES].put(table_key(&key), &StoredNode { node, value }.encode(), meter);
    }

    fn create_ancestors(&mut self, path: &[u8], meter: &Meter) {
        let dir = Node { created_index: self.index, modified_index: self.index, ..Node::ROOT };
        let record = StoredNode { node: dir, value: StoredValue::default() }.encode();

        for ancestor in path_prefixes(path).filter(|prefix| prefix.len() < path.len()) {
            let key = path_to_key(ancestor, meter);
            if !self.tables[NODES].contains(&key, meter) {
                self.tables[NODES].put(table_key(&key), &record, meter);
            }
        }
    }

    fn add_event(&mut self, event: &[u8], meter: &Meter) {
        let events = &mut self.tables[EVENTS];
        events.put(&self.index.to_be_bytes(), event, meter);

        while events.len() > EVENTS_MAX || events.len() > 1 && events.size_bytes() > EVENT_BYTES_MAX
        {
            let oldest_key = events.first_from(&[], meter).map(|(key, _)| key.to_vec());
            events.remove(&oldest_key.unwrap_or_default(), meter);
        }
    }
}
