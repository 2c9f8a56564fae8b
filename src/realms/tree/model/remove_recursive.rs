//! The model of ClickHouse Keeper's `removeRecursive`.

use super::super::acl::perm;
use super::super::ops::code;
use super::super::paths;
use super::{Caller, Model, OpResult, check_acl, descendant_range};

impl Model {
    pub(super) fn delete_tree(&mut self, caller: &Caller<'_>, path: &[u8], limit: u32) -> OpResult {
        if !paths::is_valid(path) || paths::is_builtin(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        for checked_path in [paths::split(path).0, path] {
            let Ok(node) = self.node(checked_path) else { return Ok(Vec::new()) };
            check_acl(&node.acl, perm::DELETE, caller.ids)?;
        }
        let descendants = self.paths().filter(|other| descendant_range(path).contains(&other.to_vec()));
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
