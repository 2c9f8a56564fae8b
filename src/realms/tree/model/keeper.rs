//! The model of Keeper's deletion of a subtree.

use super::super::acl::perm;
use super::super::ops::code;
use super::super::paths;
use super::{By, Done, Model, allow, under};

impl Model {
    pub(super) fn delete_tree(&mut self, by: &By<'_>, path: &[u8], limit: u32) -> Done {
        if !paths::is_valid(path) || paths::is_special(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        for above in [paths::split(path).0, path] {
            let Ok(node) = self.node(above) else { return Ok(Vec::new()) };
            allow(&node.list, perm::DELETE, by.ids)?;
        }
        let below = self.paths().filter(|other| under(path).contains(&other.to_vec()));
        let mut all: Vec<Vec<u8>> = below.map(<[u8]>::to_vec).collect();
        all.sort_by(|one, other| paths::split(one).cmp(&paths::split(other)));
        all.insert(0, path.to_vec());
        for (count, path) in (1..).zip(&all) {
            if count > limit {
                return Err(code::NOT_EMPTY);
            }
            allow(&self.node(path)?.list, perm::DELETE, by.ids)?;
        }
        all.iter().rev().for_each(|path| self.unlink(path));
        Ok(Vec::new())
    }
}
