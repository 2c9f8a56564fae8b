//! Applies changes. Errors are checked in the same order as in etcd 3.5.

use quorate_api::{ApplyContext, Effects};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};

use super::ops::{self, Action, Change, Event, Node, NodeKind, code, flag};
use super::{
    EVENT_BYTES_MAX, EVENTS, EVENTS_MAX, EXPIRIES, NODES, OpError, V2, key_to_path, path_prefixes,
    path_to_key,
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

/// Checks the conditions `prevValue` and `prevIndex`.
fn check_conditions(change: &Change<'_>, node: &Node<'_>) -> Result<(), OpError> {
    let index = change.prev_index;
    let value = change.prev_value;
    let is_match =
        [value.is_empty() || value == node.value, index == 0 || index == node.modified_index];
    let value_mismatch = [b"[", value, b" != ", node.value, b"]"].concat();
    let index_mismatch = format!("[{index} != {}]", node.modified_index).into_bytes();
    let cause = match is_match {
        [true, true] => return Ok(()),
        [false, true] => value_mismatch,
        [true, false] => index_mismatch,
        [false, false] => [&value_mismatch[..], b" ", &index_mismatch].concat(),
    };
    Err((code::TEST_FAILED, cause))
}

/// A validated change that is ready to be committed: the new node, its event, and how to notify
/// watchers.
struct Mutation {
    path: Vec<u8>,
    event: Vec<u8>,
    /// The encoded node and the cluster time of its expiry. If this is `None`, the node and its
    /// descendants are deleted.
    node: Option<(Vec<u8>, u64)>,
    /// The expiry time of the replaced node, or 0 if there was no such node or it had no TTL.
    old_expires_at: u64,
    /// `None` if watchers are not notified, as for a TTL refresh. Otherwise, whether a directory
    /// was deleted, in which case the watchers of paths below it are notified too.
    notification: Option<bool>,
}

impl Mutation {
    fn new(
        now: Nanos,
        action: Action,
        flags: u8,
        path: &[u8],
        node: &Node<'_>,
        old_node: Option<&Node<'_>>,
    ) -> Mutation {
        let flags = flags & flag::REFRESH;
        let mut event = Vec::new();
        let mut record = Vec::new();
        Event::begin(&mut event, action, flags, now.0);
        Event::put_node(&mut event, path, node);
        old_node.into_iter().for_each(|old_node| Event::put_node(&mut event, path, old_node));
        let is_deletion =
            matches!(action, Action::Delete | Action::CompareAndDelete | Action::Expire);
        node.encode(&mut record);
        Mutation {
            path: path.to_vec(),
            event,
            node: (!is_deletion).then_some((record, node.expires_at)),
            old_expires_at: old_node.map_or(0, |old_node| old_node.expires_at),
            notification: (flags == 0).then_some(is_deletion && node.is_dir()),
        }
    }
}

impl V2 {
    pub(super) fn apply_change(
        &mut self,
        ctx: &ApplyContext,
        change: &Change<'_>,
        effects: &mut Effects,
    ) -> Result<(), OpError> {
        let is_in_order = change.flags & flag::IN_ORDER != 0;
        if change.path.is_empty() && !is_in_order && change.action != Action::CompareAndDelete {
            return Err((code::READ_ONLY, b"/".to_vec()));
        }
        let mutation = match change.action {
            Action::Create | Action::Set => self.create(ctx, change)?,
            Action::Update | Action::CompareAndSwap => self.update(ctx, change)?,
            _ => self.delete(ctx, change)?,
        };
        self.commit(mutation, effects);
        Ok(())
    }

    /// Builds a node whose created and modified indexes are the realm's next index. It expires
    /// after `ttl_s` seconds, if that is given.
    fn new_node<'a>(
        &self,
        ctx: &ApplyContext,
        ttl_s: Option<u64>,
        kind: NodeKind,
        value: &'a [u8],
    ) -> Node<'a> {
        let next_index = self.index + 1;
        let node = Node {
            kind,
            created_index: next_index,
            modified_index: next_index,
            expires_at: 0,
            expires_ms: 0,
            value,
        };
        let Some(ttl_s) = ttl_s.map(|ttl_s| ttl_s.min(TTL_MAX_S)) else { return node };
        let expires_at = ctx.ticks.0.saturating_add(ttl_s * 1_000_000_000).max(1);
        Node { expires_at, expires_ms: ctx.wall_ms + ttl_s * 1000, ..node }
    }

    fn create(&mut self, ctx: &ApplyContext, change: &Change<'_>) -> Result<Mutation, OpError> {
        let Change { action, flags, .. } = *change;
        let mut path = change.path.to_vec();
        if flags & flag::IN_ORDER != 0 {
            path.extend_from_slice(format!("/{:020}", self.index + 1).as_bytes());
        }
        let old_node = match self.find(&path) {
            Ok(_) if action == Action::Create => return Err((code::EXISTS, path)),
            Ok(node) if node.is_dir() => return Err((code::NOT_A_FILE, path)),
            Ok(node) => Some(node),
            Err((code::NOT_FOUND, _)) if flags & flag::REFRESH == 0 => None,
            Err(error) => return Err(error),
        };
        let has_ttl =
            |path: &&[u8]| self.node(&path_to_key(path)).is_some_and(|node| node.expires_at > 0);
        if ctx.limits.atomic_records_max > 0
            && old_node.is_none()
            && let Some(dir) = path_prefixes(&path).find(has_ttl)
        {
            self.check_atomic_limit(ctx, dir, path_prefixes(&path[dir.len()..]).count())?;
        }
        let refreshed_node = old_node.filter(|_| flags & flag::REFRESH != 0);
        let is_dir = flags & flag::DIR != 0;
        let (kind, value) =
            if is_dir { (NodeKind::Dir, &[][..]) } else { (NodeKind::File, change.value) };
        let node = self.new_node(
            ctx,
            change.ttl_s,
            kind,
            refreshed_node.filter(|_| !is_dir).map_or(value, |old_node| old_node.value),
        );
        let mutation = Mutation::new(ctx.ticks, action, flags, &path, &node, old_node.as_ref());
        let mut parent_record = Vec::new();
        self.new_node(ctx, None, NodeKind::Dir, &[]).encode(&mut parent_record);
        for key in path_prefixes(&path).filter(|prefix| prefix.len() < path.len()).map(path_to_key)
        {
            if !self.tables[NODES].contains(&key) {
                self.tables[NODES].put(table_key(&key), &parent_record);
            }
        }
        Ok(mutation)
    }

    fn update(&self, ctx: &ApplyContext, change: &Change<'_>) -> Result<Mutation, OpError> {
        let Change { action, flags, path, .. } = *change;
        let old_node = self.find(path)?;
        if old_node.is_dir() && (action == Action::CompareAndSwap || !change.value.is_empty()) {
            return Err((code::NOT_A_FILE, path.to_vec()));
        }
        check_conditions(change, &old_node)?;
        if change.ttl_s.is_some() && old_node.expires_at == 0 {
            self.check_atomic_limit(ctx, path, 0)?;
        }
        let value = if flags & flag::REFRESH != 0 { old_node.value } else { change.value };
        let node = Node {
            created_index: old_node.created_index,
            ..self.new_node(ctx, change.ttl_s, old_node.kind, value)
        };
        Ok(Mutation::new(ctx.ticks, action, flags, path, &node, Some(&old_node)))
    }

    fn delete(&self, ctx: &ApplyContext, change: &Change<'_>) -> Result<Mutation, OpError> {
        let Change { action, flags, path, .. } = *change;
        let old_node = self.find(path)?;
        if old_node.is_dir()
            && (action != Action::Delete || flags & (flag::DIR | flag::RECURSIVE) == 0)
        {
            return Err((code::NOT_A_FILE, path.to_vec()));
        }
        if flags & flag::RECURSIVE == 0
            && self.tables[NODES].scan_prefix(&path_to_key(path)).nth(1).is_some()
        {
            return Err((code::NOT_EMPTY, path.to_vec()));
        }
        self.check_atomic_limit(ctx, path, 0)?;
        check_conditions(change, &old_node)?;
        Ok(self.deletion(ctx, action, path, &old_node))
    }

    /// Fails if a directory with `added_count` more nodes is too large for one command to delete.
    fn check_atomic_limit(
        &self,
        ctx: &ApplyContext,
        path: &[u8],
        added_count: usize,
    ) -> Result<(), OpError> {
        match ctx.limits.is_exceeded_by(|| {
            self.tables[NODES].count_prefix(&path_to_key(path)) + added_count as u64
        }) {
            true => Err((
                code::NOT_EMPTY,
                [path, b" has more keys than --max-atomic-records allows"].concat(),
            )),
            false => Ok(()),
        }
    }

    fn deletion(
        &self,
        ctx: &ApplyContext,
        action: Action,
        path: &[u8],
        old_node: &Node<'_>,
    ) -> Mutation {
        let kind = if old_node.is_dir() { NodeKind::Dir } else { NodeKind::Deleted };
        let node =
            Node { created_index: old_node.created_index, ..self.new_node(ctx, None, kind, &[]) };
        Mutation::new(ctx.ticks, action, 0, path, &node, Some(old_node))
    }

    /// Deletes an expired node. `expiry` is the node's key in `EXPIRIES`. Does nothing if the TTL
    /// has changed since the expiry was proposed.
    pub(super) fn expire(&mut self, ctx: &ApplyContext, expiry: &[u8], effects: &mut Effects) {
        let key = expiry.get(8..).unwrap_or_default();
        let node = self.node(key).filter(|_| self.tables[EXPIRIES].contains(expiry));
        let Some(mutation) =
            node.map(|node| self.deletion(ctx, Action::Expire, &key_to_path(key), &node))
        else {
            return reply::write_status(&mut effects.reply, Status::Ok, self.index);
        };
        self.count_action(Action::Expire, false);
        self.commit(mutation, effects);
    }

    fn commit(&mut self, mutation: Mutation, effects: &mut Effects) {
        let key = path_to_key(&mutation.path);
        match mutation.node {
            Some((node, expires_at)) => {
                self.tables[EXPIRIES].remove(&expiry_key(mutation.old_expires_at, &key));
                if expires_at > 0 {
                    let expiry = expiry_key(expires_at, &key);
                    self.tables[EXPIRIES].put(table_key(&expiry), &[]);
                    self.expiry_cursor = expiry.min(std::mem::take(&mut self.expiry_cursor));
                }
                self.tables[NODES].put(table_key(&key), &node);
            }
            None => self.removal_prefix = Some(key),
        }
        self.index += 1;
        let events = &mut self.tables[EVENTS];
        events.put(&self.index.to_be_bytes(), &mutation.event);
        while events.len() > EVENTS_MAX || events.len() > 1 && events.size_bytes() > EVENT_BYTES_MAX
        {
            let oldest_key =
                events.first_from(&[]).map(|(key, _)| key.to_vec()).unwrap_or_default();
            events.remove(&oldest_key);
        }
        if effects.needs_reply() {
            let start = reply::begin(&mut effects.reply);
            effects.reply.extend_from_slice(&mutation.event);
            reply::finish(&mut effects.reply, start, Status::Ok, 0, self.index);
        }
        if let Some(is_dir_deleted) = mutation.notification {
            effects.changes.push(u8::from(is_dir_deleted));
            effects.changes.extend_from_slice(&mutation.path);
        }
    }
}
