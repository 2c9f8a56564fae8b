//! All forms of the create operation.

use quorate_base::planted::{self, Bug};

use super::acl::{self, perm};
use super::apply::{Done, Outcome, Request};
use super::changes::Change as Event;
use super::jute::Stat;
use super::node::{Head, Kind};
use super::ops::{Create, code, op};
use super::store::PATH_MAX;
use super::{Tree, paths, quota};

/// The maximum TTL of a znode in milliseconds.
const TTL_MAX: i64 = (1 << 40) - 1;

/// The decoded flags of a create.
#[derive(Clone, Copy)]
pub(super) struct Mode {
    ephemeral: bool,
    sequential: bool,
    container: bool,
    ttl: bool,
}

impl Mode {
    fn of(create: &Create<'_>) -> Result<Mode, i32> {
        let plain = Mode { ephemeral: false, sequential: false, container: false, ttl: false };
        let mode = match create.flags {
            0 => plain,
            1 => Mode { ephemeral: true, ..plain },
            2 => Mode { sequential: true, ..plain },
            3 => Mode { ephemeral: true, sequential: true, ..plain },
            4 => Mode { container: true, ..plain },
            5 => Mode { ttl: true, ..plain },
            6 => Mode { ttl: true, sequential: true, ..plain },
            _ => return Err(code::BAD_ARGUMENTS),
        };
        // `createContainer` always creates a container, regardless of the flags.
        Ok(match create.op {
            op::CREATE_CONTAINER => Mode { container: true, ephemeral: false, ttl: false, ..mode },
            _ => mode,
        })
    }
}

impl Tree {
    /// Checks the arguments of a create. Returns its mode, its path and the parent's path.
    #[inline]
    pub(super) fn validate_create<'a>(
        &self,
        request: &Request<'_>,
        create: &Create<'a>,
    ) -> Result<(Mode, &'a [u8], &'a [u8]), i32> {
        let mode = Mode::of(create)?;
        if mode.ttl && !self.settings.ttl_nodes {
            return Err(code::UNIMPLEMENTED);
        }
        let ttl_fits = match mode.ttl {
            true => (1..=TTL_MAX).contains(&create.ttl),
            false => create.ttl < 0 && create.op != op::CREATE_TTL,
        };
        if !ttl_fits {
            return Err(code::BAD_ARGUMENTS);
        }
        if mode.ephemeral && request.session == 0 {
            return Err(code::EPHEMERAL_ON_LOCAL_SESSION);
        }
        let asked = create.path.ok_or(code::MARSHALLING_ERROR)?;
        let slash = asked.iter().rposition(|&b| b == b'/').ok_or(code::BAD_ARGUMENTS)?;
        if asked.contains(&0) {
            return Err(code::BAD_ARGUMENTS);
        }
        if create.op == op::CREATE_IF_NOT_EXISTS && mode.sequential {
            return Err(code::BAD_ARGUMENTS);
        }
        Ok((mode, asked, &asked[..slash]))
    }

    pub fn create(&mut self, request: &Request<'_>, create: &Create<'_>, events: &mut Vec<u8>) -> Outcome {
        let (mode, asked, parent_path) = self.validate_create(request, create)?;
        acl::fix_up(create.acl, request.ids, request.level, &mut self.scratch.list)?;
        let mut parent = self.head(parent_path)?;
        self.allow(parent.acl, perm::CREATE, request.ids)?;

        self.scratch.path.clear();
        self.scratch.path.extend_from_slice(asked);
        if mode.sequential {
            use std::io::Write;
            let by_children = planted::is(Bug::NumberByChildren);
            let number = if by_children { parent.children.into() } else { parent.created };
            write!(self.scratch.path, "{number:010}").expect("memory takes all");
        }
        if !paths::is_valid(&self.scratch.path) || self.scratch.path.len() > PATH_MAX {
            return Err(code::BAD_ARGUMENTS);
        }
        if self.store.node(&self.scratch.path).is_some() {
            return if create.op == op::CREATE_IF_NOT_EXISTS {
                Ok(Done::Created { stat: Stat::default() })
            } else {
                Err(code::NODE_EXISTS)
            };
        }
        if matches!(parent.kind, Kind::Ephemeral { .. }) {
            return Err(code::NO_CHILDREN_FOR_EPHEMERALS);
        }
        let held = create.data.map_or(0, <[u8]>::len) as i64;
        if self.settings.enforce_quota {
            quota::check(&self.store, &self.scratch.path, held, 1)?;
        }

        let head = Head {
            kind: match mode {
                Mode { ephemeral: true, .. } => Kind::Ephemeral { session: request.session },
                Mode { container: true, .. } => Kind::Container,
                Mode { ttl: true, .. } => Kind::Ttl { ms: create.ttl as u64, written: request.ticks },
                _ => Kind::Plain,
            },
            acl: self.store.acl_number(&self.scratch.list),
            czxid: request.zxid,
            mzxid: request.zxid,
            pzxid: request.zxid,
            ctime: request.wall_ms,
            mtime: request.wall_ms,
            created: 0,
            version: 0,
            aversion: 0,
            children: 0,
        };
        self.store.insert(&self.scratch.path, &head, create.data);
        parent.created += 1;
        parent.children += 1;
        parent.pzxid = request.zxid;
        self.store.put_head(parent_path, &parent);
        quota::account(&mut self.store, &self.scratch.path, held, 1);
        Event::Created {
            path: &self.scratch.path,
            list: self.store.acl_list(head.acl),
            parent_list: self.store.acl_list(parent.acl),
        }
        .write(&mut self.scratch.lists, events);
        Ok(Done::Created { stat: head.stat(create.data) })
    }
}
