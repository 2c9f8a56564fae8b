//! Creates znodes of every kind: persistent, ephemeral, sequential, container and TTL.

use quorate_tables::access::AlwaysOk;

use super::acl::perm;
use super::apply::{OpResult, Outcome, RequestContext};
use super::changes::StoredAcl;
use super::jute::Stat;
use super::node::{NodeKind, NodeMeta};
use super::ops::{Create, code, op};
use super::store::PATH_MAX;
use super::{Tree, paths, quota};

/// The maximum TTL of a znode in milliseconds.
const TTL_MAX_MS: i64 = (1 << 40) - 1;

/// The decoded flags of a create request.
#[derive(Clone, Copy, Default)]
pub(super) struct CreateMode {
    is_ephemeral: bool,
    is_sequential: bool,
    is_container: bool,
    has_ttl: bool,
}

impl CreateMode {
    fn from_request(create: &Create<'_>) -> Result<CreateMode, i32> {
        let flags @ 0..=6 = create.flags else { return Err(code::BAD_ARGUMENTS) };
        let is_sequential = matches!(flags, 2 | 3 | 6);
        // `createContainer` always creates a container, regardless of the flags.
        if flags == 4 || create.op == op::CREATE_CONTAINER {
            return Ok(CreateMode { is_container: true, is_sequential, ..CreateMode::default() });
        }
        let is_ephemeral = matches!(flags, 1 | 3);
        let has_ttl = matches!(flags, 5 | 6);
        Ok(CreateMode { is_ephemeral, is_sequential, is_container: false, has_ttl })
    }

    fn node_kind(self, request: &RequestContext<'_>, create: &Create<'_>) -> NodeKind {
        match self {
            CreateMode { is_ephemeral: true, .. } => {
                NodeKind::Ephemeral { session: request.session }
            }
            CreateMode { is_container: true, .. } => NodeKind::Container,
            CreateMode { has_ttl: true, .. } => {
                NodeKind::Ttl { ttl_ms: create.ttl as u64, written_at: request.ticks }
            }
            _ => NodeKind::Persistent,
        }
    }
}

impl Tree {
    /// Checks the arguments of a create request. Returns its mode, the requested path and the
    /// parent's path.
    #[inline]
    pub(super) fn validate_create<'a>(
        &self,
        session: u64,
        create: &Create<'a>,
    ) -> Result<(CreateMode, &'a [u8], &'a [u8]), i32> {
        let mode = CreateMode::from_request(create)?;
        if mode.has_ttl && !self.settings.ttl_nodes {
            return Err(code::UNIMPLEMENTED);
        }
        let is_ttl_valid = match mode.has_ttl {
            true => (1..=TTL_MAX_MS).contains(&create.ttl),
            false => create.ttl < 0 && create.op != op::CREATE_TTL,
        };
        if !is_ttl_valid {
            return Err(code::BAD_ARGUMENTS);
        }
        if mode.is_ephemeral && session == 0 {
            return Err(code::EPHEMERAL_ON_LOCAL_SESSION);
        }
        let requested_path = create.path.ok_or(code::MARSHALLING_ERROR)?;
        let last_slash_index =
            requested_path.iter().rposition(|&b| b == b'/').ok_or(code::BAD_ARGUMENTS)?;
        if requested_path.contains(&0)
            || create.op == op::CREATE_IF_NOT_EXISTS && mode.is_sequential
        {
            return Err(code::BAD_ARGUMENTS);
        }
        Ok((mode, requested_path, &requested_path[..last_slash_index]))
    }

    /// Writes the new znode's path to `Scratch::path`, and checks it.
    #[inline]
    fn choose_path(
        &mut self,
        requested_path: &[u8],
        mode: CreateMode,
        parent: &NodeMeta,
    ) -> Result<(), i32> {
        let path = &mut self.scratch.path;
        path.clear();
        path.extend_from_slice(requested_path);
        if mode.is_sequential {
            use std::io::Write;
            write!(path, "{:010}", parent.children_created).expect("writing to memory cannot fail");
        }

        if paths::is_valid(path) && path.len() <= PATH_MAX {
            Ok(())
        } else {
            Err(code::BAD_ARGUMENTS)
        }
    }

    pub fn create(
        &mut self,
        request: &RequestContext<'_>,
        create: &Create<'_>,
        events: &mut Vec<u8>,
    ) -> Outcome {
        let meter = request.meter;
        let access = self.store.required(meter);
        let (mode, path, parent_path) = self.validate_create(request.session, create)?;
        request.permissions.normalize(create.acl, &mut self.scratch.acl)?;
        let mut parent = self.node_meta(parent_path, access)?;
        request.permissions.check(&self.store, parent.acl, perm::CREATE)?;

        self.choose_path(path, mode, &parent)?;
        if self.store.meta(&self.scratch.path, access).always_ok().is_some() {
            let is_allowed = create.op == op::CREATE_IF_NOT_EXISTS;
            return if is_allowed {
                Ok(OpResult::Created(Stat::default()))
            } else {
                Err(code::NODE_EXISTS)
            };
        }
        if matches!(parent.kind, NodeKind::Ephemeral { .. }) {
            return Err(code::NO_CHILDREN_FOR_EPHEMERALS);
        }
        if mode.is_ephemeral
            && request.limits.is_exceeded_by(|| self.store.ephemeral_count_of(request.session) + 1)
        {
            return Err(code::QUOTA_EXCEEDED);
        }
        let data_len = create.data.map_or(0, <[u8]>::len) as i64;
        if self.settings.enforce_quota {
            quota::check(&mut self.store, &self.scratch.path, data_len, 1, meter)?;
        }

        let mut meta = NodeMeta {
            kind: mode.node_kind(request, create),
            acl: self.store.intern_acl(&self.scratch.acl, meter),
            czxid: request.zxid,
            mzxid: request.zxid,
            pzxid: request.zxid,
            ctime: request.wall_ms,
            mtime: request.wall_ms,
            ..NodeMeta::default()
        };
        self.store.insert(&self.scratch.path, &mut meta, create.data, meter);

        parent.children_created += 1;
        parent.children += 1;
        parent.pzxid = request.zxid;
        self.store.put_meta(parent_path, &parent, meter);
        quota::update_usage(&mut self.store, &self.scratch.path, data_len, 1, meter);

        let acls = [meta.acl, parent.acl].map(|acl| StoredAcl::read(&self.store, acl, meter));
        self.scratch.changes.created(&self.scratch.path, acls, events);
        Ok(OpResult::Created(meta.stat()))
    }
}
