//! The znodes as the commands on an archive see them. A prefix is a znode with its descendants.
//!
//! The metadata of a znode is its ACL. `Entry::creation` holds the opcode of the request that
//! creates the znode, followed by that request's fields after the ACL.

use std::ops::ControlFlow;

use quorate_api::keyspace::{Content, Entry, Keyspace, Selection};
use quorate_api::{Command, Machine, Meter, ReadError, RealmId};
use quorate_tables::access::Fallible;

use super::acl::{self, AuthIds, Scheme};
use super::changes::{self, Change};
use super::jute::{Reader, Write};
use super::ops::{kind, op};
use super::store::Slice;
use super::{INTERNAL_KINDS, Node, NodeKind, Tree, paths};

pub struct TreeKeyspace;

impl Keyspace for TreeKeyspace {
    fn realm(&self) -> RealmId {
        Tree::ID
    }

    fn read(
        &self,
        machine: &Machine,
        selection: Selection<'_>,
        meter: &Meter,
    ) -> Result<Vec<Entry>, ReadError> {
        let tree = machine.realm::<Tree>();
        let (Selection::Key(path) | Selection::Prefix(path)) = selection;
        let mut selected_paths = vec![path.to_vec()];
        if let Selection::Prefix(_) = selection {
            selected_paths.extend(tree.descendant_paths(path, meter)?);
        }

        let entries = selected_paths.into_iter().map(|path| tree.entry(path, meter));
        entries.filter_map(Result::transpose).collect()
    }

    fn touched<'a>(&self, command: &Command<'a>, changes: &'a [u8]) -> Vec<Selection<'a>> {
        // A new ACL fires no watch, so it is not among the changes.
        if i32::from(command.envelope.kind) == op::SET_ACL {
            let request = AuthIds::take(command.payload);
            let path = request.and_then(|(_, record)| Reader::new(record).bytes().ok()?);
            return Vec::from_iter(path.filter(|path| paths::is_valid(path)).map(Selection::Key));
        }
        if changes.is_empty() {
            return Vec::new();
        }

        let to_selection = |change| match change {
            Change::Created { path, .. }
            | Change::Deleted { path, .. }
            | Change::DataChanged { path, .. } => Some(Selection::Key(path)),
            Change::SessionEnded { .. } | Change::SessionMoved { .. } => None,
        };
        changes::parse(changes).1.filter_map(to_selection).collect()
    }

    fn author(&self, _: &Machine, command: &Command<'_>, _: &Meter) -> Option<String> {
        let session = command.envelope.session;
        match command.envelope.kind {
            kind::EXPIRE_SESSION => {
                let session = u64::from_be_bytes(*command.payload.first_chunk()?);
                Some(format!("expiry of session 0x{session:x}"))
            }
            kind::CLOSE_SESSION => Some(format!("end of session 0x{session:x}")),
            kind if INTERNAL_KINDS.contains(&kind) => Some("the server".into()),
            _ => {
                let (ids, _) = AuthIds::take(command.payload)?;
                let ids: String = ids.iter().map(describe_id).collect();
                Some(format!("session 0x{session:x}{ids}"))
            }
        }
    }

    fn is_under(&self, path: &[u8], prefix: &[u8]) -> bool {
        paths::is_root(prefix) || matches!(path.strip_prefix(prefix), Some([] | [b'/', ..]))
    }

    fn parse_prefix<'a>(&self, prefix: &'a [u8]) -> Result<&'a [u8], &'static str> {
        let path = prefix.strip_suffix(b"/").filter(|path| !path.is_empty()).unwrap_or(prefix);
        paths::is_valid(path).then_some(path).ok_or("it is not a znode's path, such as /app")
    }

    fn parent<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        let (parent, _) = paths::split(path);
        (!parent.is_empty()).then_some(parent)
    }

    fn describe_metadata(&self, acl: &[u8]) -> Option<String> {
        let describe = |entry| {
            let [scheme, id, perms] = acl::describe_entry(entry);
            format!("{scheme}:{id}:{perms}")
        };
        Some(format!("ACL {}", Vec::from_iter(acl::entries(acl).map(describe)).join(",")))
    }
}

fn describe_id((scheme, id): (Scheme, &[u8])) -> String {
    let scheme = String::from_utf8_lossy(scheme.name());
    format!(", {scheme} {}", acl::public_id(&scheme, id))
}

impl Tree {
    fn descendant_paths(&self, path: &[u8], meter: &Meter) -> Result<Vec<Vec<u8>>, ReadError> {
        let mut descendants = Vec::new();
        for prefix in paths::descendant_prefixes(path) {
            let mut last_key = prefix.clone();
            let access = Fallible::wait(meter);
            while !self.store.scan_prefix(
                &prefix,
                &mut last_key,
                Slice::of(meter),
                access,
                |key, _| {
                    descendants.push(paths::key_to_new_path(&key.to_vec()));
                    ControlFlow::Continue(())
                },
            )? {}
        }
        Ok(descendants)
    }

    fn entry(&self, path: Vec<u8>, meter: &Meter) -> Result<Option<Entry>, ReadError> {
        let access = Fallible::wait(meter);
        let Some(node) = self.store.node(&path, access)? else { return Ok(None) };
        let value = self.store.load_data(&path, node, access)?.map(<[u8]>::to_vec);
        let meta = node.meta();

        Ok(Some(Entry {
            content: Content { value, metadata: self.store.acl(meta.acl, meter).to_vec() },
            stamp: [meta.mzxid, meta.aversion as u64],
            owner: owner(&path, node),
            creation: creation(meta.kind),
            key: path,
        }))
    }
}

fn owner(path: &[u8], node: Node<'_>) -> Option<String> {
    match node.kind() {
        NodeKind::Ephemeral { session } => Some(format!("session 0x{session:x}")),
        _ if TreeKeyspace.is_under(path, b"/zookeeper") => Some("the server".into()),
        _ => None,
    }
}

fn creation(kind: NodeKind) -> Vec<u8> {
    let (opcode, flags, ttl_ms) = match kind {
        NodeKind::Persistent | NodeKind::Ephemeral { .. } => (op::CREATE, 0, None),
        NodeKind::Container => (op::CREATE_CONTAINER, 4, None),
        NodeKind::Ttl { ttl_ms, .. } => (op::CREATE_TTL, 5, Some(ttl_ms)),
    };

    let mut fields = Vec::new();
    fields.put_i32(opcode);
    fields.put_i32(flags);
    ttl_ms.into_iter().for_each(|ttl_ms| fields.put_i64(ttl_ms as i64));
    fields
}
