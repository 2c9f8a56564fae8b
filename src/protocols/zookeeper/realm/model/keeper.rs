//! The model of ClickHouse Keeper's `removeRecursive` and of its listings.

use super::super::acl::{AuthIds, perm};
use super::super::jute::{Reader, Write};
use super::super::ops::{code, op};
use super::super::paths;
use super::{Caller, Model, OpResult, check_acl, descendant_range};

impl Model {
    /// `options` is the part of the request after the path.
    pub(super) fn keeper_list(
        &self,
        opcode: i32,
        path: &[u8],
        mut options: Reader<'_>,
        ids: AuthIds<'_>,
        zxid: u64,
        out: &mut Vec<u8>,
    ) -> Result<(), i32> {
        let descendants = self.nodes.range(descendant_range(path));
        let mut listed: Vec<_> =
            descendants.filter_map(|(path, _)| Some((path, self.node_at(path, zxid)?))).collect();
        listed.sort_by_key(|&(path, _)| paths::split(path));
        if opcode == op::LIST_RECURSIVE {
            listed.truncate(options.i32()? as u32 as usize);
            out.put_i32(listed.len() as i32);
            listed.iter().for_each(|(path, _)| out.put_bytes(path));
            return listed.iter().try_for_each(|(_, node)| check_acl(&node.acl, perm::READ, ids));
        }
        let _watch = options.bool()?;
        let filter = options.byte()?;
        let [has_stats, has_data] =
            [(); 2].map(|()| opcode == op::LIST_WITH_DATA && options.bool().unwrap_or_default());
        listed.retain(|(child, _)| paths::split(child).0 == super::key(path));
        if filter > 0 || has_stats || has_data {
            listed.iter().try_for_each(|(_, node)| check_acl(&node.acl, perm::READ, ids))?;
        }
        listed.retain(|(_, node)| filter == 0 || (filter == 2) == (node.stat.ephemeral_owner != 0));
        out.put_i32(listed.len() as i32);
        listed.iter().for_each(|(child, _)| out.put_bytes(paths::split(child).1));
        self.node_at(path, zxid).ok_or(code::NO_NODE)?.stat().write(out);
        if opcode == op::LIST_WITH_DATA {
            let [with_stats, with_data] =
                [has_stats, has_data].map(|is_wanted| if is_wanted { &listed[..] } else { &[] });
            out.put_i32(with_stats.len() as i32);
            with_stats.iter().for_each(|(_, node)| node.stat().write(out));
            out.put_i32(with_data.len() as i32);
            with_data.iter().for_each(|(_, node)| out.put_bytes(node.data()));
        }
        Ok(())
    }

    pub(super) fn delete_tree(&mut self, caller: &Caller<'_>, path: &[u8], limit: u32) -> OpResult {
        if !paths::is_valid(path) || paths::is_builtin(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        for checked_path in [paths::split(path).0, path] {
            let Ok(node) = self.node(checked_path) else { return Ok(Vec::new()) };
            check_acl(&node.acl, perm::DELETE, caller.ids)?;
        }
        let descendants =
            self.paths().filter(|other| descendant_range(path).contains(&other.to_vec()));
        let mut subtree: Vec<Vec<u8>> = descendants.map(<[u8]>::to_vec).collect();
        subtree.sort_by(|first, other| paths::split(first).cmp(&paths::split(other)));
        subtree.insert(0, path.to_vec());
        for (count, path) in (1..).zip(&subtree) {
            if count > limit {
                return Err(code::NOT_EMPTY);
            }
            check_acl(&self.node(path)?.acl, perm::DELETE, caller.ids)?;
        }
        subtree.iter().rev().for_each(|path| self.unlink(path));
        Ok(Vec::new())
    }
}
