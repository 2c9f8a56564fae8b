//! Applies changes. Errors are checked in the same order as in etcd 3.5.

use quorate_base::Nanos;

use super::ops::{self, Action, Change, Event, Node, Shape, code, flag};
use super::{ENDS, EVENT_BYTES_MAX, EVENTS, EVENTS_MAX, NODES, Refused, V2, key_of, path_of, steps};
use crate::reply::{self, Status};
use crate::{Effects, Stamp};

/// TTLs are capped at this many seconds, about 34 years.
const TTL_MAX: u64 = 1 << 30;

/// The key in `ENDS` for a node that expires at `until`.
pub(super) fn end_of(until: u64, key: &[u8]) -> Vec<u8> {
    [&until.to_be_bytes()[..], key].concat()
}

pub(super) fn time_of(end: &[u8]) -> Nanos {
    Nanos(end.first_chunk().map_or(0, |word| u64::from_be_bytes(*word)))
}

/// Whether the change has a valid path.
pub(super) fn is_sound(change: &Change<'_>) -> bool {
    let path = change.path;
    let is_sound = path.is_empty() || path[0] == b'/' && path.last() != Some(&b'/');
    is_sound && path.len() <= ops::PATH_MAX && !path.contains(&0)
}

// A key has at most 30 bytes besides the path: an expiry time, a generated name and a separator.
const _: () = assert!(ops::PATH_MAX + 30 <= quorate_state::table::KEY_MAX);

fn table_key(key: &[u8]) -> quorate_state::TableKey<'_> {
    quorate_state::TableKey::new(key).expect("`is_sound` has checked the path")
}

/// Checks the conditions `prevValue` and `prevIndex`.
fn compare(change: &Change<'_>, node: &Node<'_>) -> Result<(), Refused> {
    let (index, value) = (change.old_index, change.old_value);
    let fits = [value.is_empty() || value == node.value, index == 0 || index == node.modified];
    let of_value = [b"[", value, b" != ", node.value, b"]"].concat();
    let of_index = format!("[{index} != {}]", node.modified).into_bytes();
    let cause = match fits {
        [true, true] => return Ok(()),
        [false, true] => of_value,
        [true, false] => of_index,
        [false, false] => [&of_value[..], b" ", &of_index].concat(),
    };
    Err((code::TEST_FAILED, cause))
}

/// A validated change with all its effects.
struct Step {
    path: Vec<u8>,
    event: Vec<u8>,
    /// The encoded node and its expiry. `None` deletes the node and its descendants.
    node: Option<(Vec<u8>, u64)>,
    /// The expiry of the replaced node.
    old_until: u64,
    /// `Some` notifies watchers. `Some(true)` means that a directory was deleted, which affects watchers below it too.
    change: Option<bool>,
}

impl Step {
    fn new(
        now: Nanos,
        action: Action,
        flags: u8,
        path: &[u8],
        node: &Node<'_>,
        old: Option<&Node<'_>>,
    ) -> Step {
        let flags = flags & flag::REFRESH;
        let (mut event, mut stored) = (Vec::new(), Vec::new());
        Event::begin(&mut event, action, flags, now.0);
        Event::put(&mut event, path, node);
        old.into_iter().for_each(|old| Event::put(&mut event, path, old));
        let goes = matches!(action, Action::Delete | Action::CompareAndDelete | Action::Expire);
        node.encode(&mut stored);
        Step {
            path: path.to_vec(),
            event,
            node: (!goes).then_some((stored, node.until)),
            old_until: old.map_or(0, |old| old.until),
            change: (flags == 0).then_some(goes && node.is_dir()),
        }
    }
}

impl V2 {
    pub(super) fn change(
        &mut self,
        at: &Stamp,
        change: &Change<'_>,
        effects: &mut Effects,
    ) -> Result<(), Refused> {
        let is_below = change.flags & flag::IN_ORDER != 0;
        if change.path.is_empty() && !is_below && change.action != Action::CompareAndDelete {
            return Err((code::READ_ONLY, b"/".to_vec()));
        }
        let step = match change.action {
            Action::Create | Action::Set => self.create(at, change)?,
            Action::Update | Action::Swap => self.update(at, change)?,
            _ => self.delete(at, change)?,
        };
        self.take(step, effects);
        Ok(())
    }

    /// Builds a node at the next index, with the given TTL.
    fn fresh<'a>(&self, at: &Stamp, ttl_s: Option<u64>, shape: Shape, value: &'a [u8]) -> Node<'a> {
        let next = self.index + 1;
        let node = Node { shape, created: next, modified: next, until: 0, expires_ms: 0, value };
        let Some(ttl_s) = ttl_s.map(|ttl_s| ttl_s.min(TTL_MAX)) else { return node };
        let until = at.ticks.0.saturating_add(ttl_s * 1_000_000_000).max(1);
        Node { until, expires_ms: at.wall_ms + ttl_s * 1000, ..node }
    }

    fn create(&mut self, at: &Stamp, change: &Change<'_>) -> Result<Step, Refused> {
        let Change { action, flags, .. } = *change;
        let mut path = change.path.to_vec();
        if flags & flag::IN_ORDER != 0 {
            path.extend_from_slice(format!("/{:020}", self.index + 1).as_bytes());
        }
        let old = match self.find(&path) {
            Ok(_) if action == Action::Create => return Err((code::EXISTS, path)),
            Ok(node) if node.is_dir() => return Err((code::NOT_A_FILE, path)),
            Ok(node) => Some(node),
            Err((code::NOT_FOUND, _)) if flags & flag::REFRESH == 0 => None,
            Err(refused) => return Err(refused),
        };
        let kept = old.filter(|_| flags & flag::REFRESH != 0);
        let is_dir = flags & flag::DIR != 0;
        let (shape, value) = if is_dir { (Shape::Dir, &[][..]) } else { (Shape::File, change.value) };
        let node =
            self.fresh(at, change.ttl_s, shape, kept.filter(|_| !is_dir).map_or(value, |old| old.value));
        let step = Step::new(at.ticks, action, flags, &path, &node, old.as_ref());
        let mut above = Vec::new();
        self.fresh(at, None, Shape::Dir, &[]).encode(&mut above);
        for key in steps(&path).filter(|step| step.len() < path.len()).map(key_of) {
            if !self.tables[NODES].contains(&key) {
                self.tables[NODES].put(table_key(&key), &above);
            }
        }
        Ok(step)
    }

    fn update(&self, at: &Stamp, change: &Change<'_>) -> Result<Step, Refused> {
        let Change { action, flags, path, .. } = *change;
        let old = self.find(path)?;
        if old.is_dir() && (action == Action::Swap || !change.value.is_empty()) {
            return Err((code::NOT_A_FILE, path.to_vec()));
        }
        compare(change, &old)?;
        let value = if flags & flag::REFRESH != 0 { old.value } else { change.value };
        let node = Node { created: old.created, ..self.fresh(at, change.ttl_s, old.shape, value) };
        Ok(Step::new(at.ticks, action, flags, path, &node, Some(&old)))
    }

    fn delete(&self, at: &Stamp, change: &Change<'_>) -> Result<Step, Refused> {
        let Change { action, flags, path, .. } = *change;
        let old = self.find(path)?;
        if old.is_dir() && (action != Action::Delete || flags & (flag::DIR | flag::RECURSIVE) == 0) {
            return Err((code::NOT_A_FILE, path.to_vec()));
        }
        if flags & flag::RECURSIVE == 0 && self.tables[NODES].prefixed(&key_of(path)).nth(1).is_some() {
            return Err((code::NOT_EMPTY, path.to_vec()));
        }
        compare(change, &old)?;
        Ok(self.end(at, action, path, &old))
    }

    fn end(&self, at: &Stamp, action: Action, path: &[u8], old: &Node<'_>) -> Step {
        let shape = if old.is_dir() { Shape::Dir } else { Shape::Gone };
        let node = Node { created: old.created, ..self.fresh(at, None, shape, &[]) };
        Step::new(at.ticks, action, 0, path, &node, Some(old))
    }

    /// Deletes an expired node. `end` is its key in `ENDS`, which no longer exists if the TTL has changed since.
    pub(super) fn expire(&mut self, at: &Stamp, end: &[u8], effects: &mut Effects) {
        let key = end.get(8..).unwrap_or_default();
        let node = self.node(key).filter(|_| self.tables[ENDS].contains(end));
        let Some(step) = node.map(|node| self.end(at, Action::Expire, &path_of(key), &node)) else {
            return reply::bare(&mut effects.reply, Status::Ok, self.index);
        };
        self.count(Action::Expire, false);
        self.take(step, effects);
    }

    fn take(&mut self, step: Step, effects: &mut Effects) {
        let key = key_of(&step.path);
        match step.node {
            Some((node, until)) => {
                self.tables[ENDS].remove(&end_of(step.old_until, &key));
                if until > 0 {
                    let end = end_of(until, &key);
                    self.tables[ENDS].put(table_key(&end), &[]);
                    self.proposed = end.min(std::mem::take(&mut self.proposed));
                }
                self.tables[NODES].put(table_key(&key), &node);
            }
            None => self.removing = Some(key),
        }
        self.index += 1;
        let events = &mut self.tables[EVENTS];
        events.put(&self.index.to_be_bytes(), &step.event);
        while events.len() > EVENTS_MAX || events.len() > 1 && events.bytes() > EVENT_BYTES_MAX {
            let oldest = events.first_from(&[]).map(|(key, _)| key.to_vec()).unwrap_or_default();
            events.remove(&oldest);
        }
        if effects.is_wanted() {
            let start = reply::begin(&mut effects.reply);
            effects.reply.extend_from_slice(&step.event);
            reply::finish(&mut effects.reply, start, Status::Ok, 0, self.index);
        }
        if let Some(is_end) = step.change {
            effects.changes.push(u8::from(is_end));
            effects.changes.extend_from_slice(&step.path);
        }
    }
}
