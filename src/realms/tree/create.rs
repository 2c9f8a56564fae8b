//! All forms of the create operation.

use super::acl::{self, perm};
use super::apply::{OpResult, Outcome, RequestContext};
use super::changes::Change as Event;
use super::jute::Stat;
use super::node::{NodeKind, NodeMeta};
use super::ops::{Create, code, op};
use super::store::PATH_MAX;
use super::{Tree, paths, quota};

/// The maximum TTL of a znode in milliseconds.
const TTL_MAX: i64 = (1 << 40) - 1;

/// The decoded flags of a create.
#[derive(Clone, Copy)]
pub(super) struct CreateMode {
    ephemeral: bool,
    sequential: bool,
    container: bool,
    ttl: bool,
}

impl CreateMode {
    fn from_request(create: &Create<'_>) -> Result<CreateMode, i32> {
        let plain = CreateMode { ephemeral: false, sequential: false, container: false, ttl: false };
        let mode = match create.flags {
            0 => plain,
            1 => CreateMode { ephemeral: true, ..plain },
            2 => CreateMode { sequential: true, ..plain },
            3 => CreateMode { ephemeral: true, sequential: true, ..plain },
            4 => CreateMode { container: true, ..plain },
            5 => CreateMode { ttl: true, ..plain },
            6 => CreateMode { ttl: true, sequential: true, ..plain },
            _ => return Err(code::BAD_ARGUMENTS),
        };
        // `createContainer` always creates a container, regardless of the flags.
        Ok(match create.op {
            op::CREATE_CONTAINER => CreateMode { container: true, ephemeral: false, ttl: false, ..mode },
            _ => mode,
        })
    }
}

impl Tree {
    /// Checks the arguments of a create. Returns its mode, its path and the parent's path.
    #[inline]
    pub(super) fn validate_create<'a>(
        &self,
        request: &RequestContext<'_>,
        create: &Create<'a>,
    ) -> Result<(CreateMode, &'a [u8], &'a [u8]), i32> {
        let mode = CreateMode::from_request(create)?;
        if mode.ttl && !self.settings.ttl_nodes {
            return Err(code::UNIMPLEMENTED);
        }
        let is_ttl_valid = match mode.ttl {
            true => (1..=TTL_MAX).contains(&create.ttl),
            false => create.ttl < 0 && create.op != op::CREATE_TTL,
        };
        if !is_ttl_valid {
            return Err(code::BAD_ARGUMENTS);
        }
        if mode.ephemeral && request.session == 0 {
            return Err(code::EPHEMERAL_ON_LOCAL_SESSION);
        }
        let requested_path = create.path.ok_or(code::MARSHALLING_ERROR)?;
        let slash = requested_path.iter().rposition(|&b| b == b'/').ok_or(code::BAD_ARGUMENTS)?;
        if requested_path.contains(&0) {
            return Err(code::BAD_ARGUMENTS);
        }
        if create.op == op::CREATE_IF_NOT_EXISTS && mode.sequential {
            return Err(code::BAD_ARGUMENTS);
        }
        Ok((mode, requested_path, &requested_path[..slash]))
    }

    pub fn create(&mut self, request: &RequestContext<'_>, create: &Create<'_>, events: &mut Vec<u8>) -> Outcome {
        let (mode, path, parent_path) = self.validate_create(request, create)?;
        acl::normalize(create.acl, request.ids, request.level, &mut self.scratch.acl)?;
        let mut parent = self.node_meta(parent_path)?;
        self.check_acl(parent.acl, perm::CREATE, request.ids)?;

        self.scratch.path.clear();
        self.scratch.path.extend_from_slice(path);
        if mode.sequential {
            use std::io::Write;
            write!(self.scratch.path, "{:010}", parent.children_created).expect("memory takes all");
        }
        if !paths::is_valid(&self.scratch.path) || self.scratch.path.len() > PATH_MAX {
            return Err(code::BAD_ARGUMENTS);
        }
        if self.store.node(&self.scratch.path).is_some() {
            return if create.op == op::CREATE_IF_NOT_EXISTS {
                Ok(OpResult::Created { stat: Stat::default() })
            } else {
                Err(code::NODE_EXISTS)
            };
        }
        if matches!(parent.kind, NodeKind::Ephemeral { .. }) {
            return Err(code::NO_CHILDREN_FOR_EPHEMERALS);
        }
        let data_len = create.data.map_or(0, <[u8]>::len) as i64;
        if self.settings.enforce_quota {
            quota::check(&self.store, &self.scratch.path, data_len, 1)?;
        }

        let meta = NodeMeta {
            kind: match mode {
                CreateMode { ephemeral: true, .. } => NodeKind::Ephemeral { session: request.session },
                CreateMode { container: true, .. } => NodeKind::Container,
                CreateMode { ttl: true, .. } => NodeKind::Ttl { ttl_ms: create.ttl as u64, written_at: request.ticks },
                _ => NodeKind::Persistent,
            },
            acl: self.store.intern_acl(&self.scratch.acl),
            czxid: request.zxid,
            mzxid: request.zxid,
            pzxid: request.zxid,
            ctime: request.wall_ms,
            mtime: request.wall_ms,
            children_created: 0,
            version: 0,
            aversion: 0,
            children: 0,
        };
        self.store.insert(&self.scratch.path, &meta, create.data);
        parent.children_created += 1;
        parent.children += 1;
        parent.pzxid = request.zxid;
        self.store.put_meta(parent_path, &parent);
        quota::update_usage(&mut self.store, &self.scratch.path, data_len, 1);
        Event::Created {
            path: &self.scratch.path,
            acl: self.store.acl(meta.acl),
            parent_acl: self.store.acl(parent.acl),
        }
        .write(&mut self.scratch.acl_offsets, events);
        Ok(OpResult::Created { stat: meta.stat(create.data) })
    }
}
