//! The operations of an administrator: changing and listing users and roles.

use quorate_frames::reply::Status;

use super::{Auth, AuthOp, Permission, ROOT, Role};

impl Auth {
    /// Executes an operation that changes users, roles or settings. Returns false if the operation
    /// had no effect. A failed operation changes nothing.
    pub(super) fn apply_change(&mut self, op: AuthOp) -> Result<bool, Status> {
        if self.is_enabled() && op.removes_root() {
            return Err(Status::BadAuth);
        }
        match op {
            AuthOp::Enable { secret } => return self.enable(secret),
            AuthOp::Disable => return Ok(std::mem::take(&mut self.settings.is_enabled)),
            AuthOp::UserAdd { name, .. } if name.is_empty() => return Err(Status::UserEmpty),
            AuthOp::UserAdd { name, .. } if self.users.contains_key(&name) => {
                return Err(Status::UserExists);
            }
            AuthOp::UserAdd { name, hash } => self.add_user(&name, &hash, Vec::new()),
            AuthOp::UserDelete { name } => {
                drop(self.users.remove(&name).ok_or(Status::UserNotFound)?)
            }
            AuthOp::UserChangePassword { name, hash } => self.change_password(&name, hash)?,
            AuthOp::UserGrant { name, role } => return self.grant_role(&name, role),
            AuthOp::UserRevoke { name, role } => self.revoke_role(&name, &role)?,
            AuthOp::RoleAdd { name } if name.is_empty() => return Err(Status::RoleEmpty),
            AuthOp::RoleAdd { name } if self.roles.contains_key(&name) => {
                return Err(Status::RoleExists);
            }
            AuthOp::RoleAdd { name } => drop(self.roles.insert(name, Role::default())),
            AuthOp::RoleDelete { name } => self.delete_role(&name)?,
            AuthOp::RoleGrant { name, permission } => {
                return self.grant_permission(&name, permission.ok_or(Status::NoPermission)?);
            }
            AuthOp::RoleRevoke { name, key, end } => self.revoke_permission(&name, &key, &end)?,
            _ => return Err(Status::Malformed),
        }
        Ok(true)
    }

    fn enable(&mut self, secret: [u8; 32]) -> Result<bool, Status> {
        if self.is_enabled() {
            return Ok(false);
        }
        let root = self.users.get(ROOT).ok_or(Status::NoRootUser)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(Status::NoRootRole);
        }
        self.settings.is_enabled = true;
        self.settings.secret = secret;
        Ok(true)
    }

    fn change_password(&mut self, name: &[u8], hash: Vec<u8>) -> Result<(), Status> {
        let user = self.users.get_mut(name).ok_or(Status::UserNotFound)?;
        user.hash = hash;
        user.id = self.settings.next_user_id; // The new id invalidates the user's tokens.
        self.settings.next_user_id += 1;
        Ok(())
    }

    fn grant_role(&mut self, name: &[u8], role: Vec<u8>) -> Result<bool, Status> {
        let user = self.users.get_mut(name).ok_or(Status::UserNotFound)?;
        if role != ROOT && !self.roles.contains_key(&role) {
            return Err(Status::RoleNotFound);
        }
        if user.roles.contains(&role) {
            return Ok(false);
        }
        user.roles.push(role);
        user.roles.sort_unstable();
        Ok(true)
    }

    fn revoke_role(&mut self, name: &[u8], role: &[u8]) -> Result<(), Status> {
        let user = self.users.get_mut(name).ok_or(Status::UserNotFound)?;
        let index = user
            .roles
            .iter()
            .position(|existing| existing == role)
            .ok_or(Status::RoleNotGranted)?;
        user.roles.remove(index);
        Ok(())
    }

    fn delete_role(&mut self, name: &[u8]) -> Result<(), Status> {
        self.roles.remove(name).ok_or(Status::RoleNotFound)?;
        self.users.values_mut().for_each(|user| user.roles.retain(|role| role != name));
        Ok(())
    }

    fn grant_permission(&mut self, name: &[u8], permission: Permission) -> Result<bool, Status> {
        let is_range = !matches!(permission.end[..], [] | [0]);
        if permission.key.is_empty() || is_range && permission.end <= permission.key {
            return Err(Status::BadAuth);
        }
        let role = self.roles.get_mut(name).ok_or(Status::RoleNotFound)?;
        let compare = |existing: &Permission| {
            (&existing.key, &existing.end).cmp(&(&permission.key, &permission.end))
        };
        match role.permissions.binary_search_by(compare) {
            Ok(index) if role.permissions[index] == permission => return Ok(false),
            Ok(index) => role.permissions[index] = permission,
            Err(index) => role.permissions.insert(index, permission),
        }
        Ok(true)
    }

    fn revoke_permission(&mut self, name: &[u8], key: &[u8], end: &[u8]) -> Result<(), Status> {
        let role = self.roles.get_mut(name).ok_or(Status::RoleNotFound)?;
        let index =
            role.permissions.iter().position(|existing| existing.key == key && existing.end == end);
        role.permissions.remove(index.ok_or(Status::PermissionNotGranted)?);
        Ok(())
    }

    /// Appends the reply to an operation that lists users, roles or permissions.
    pub(super) fn list(&self, op: &AuthOp, out: &mut Vec<u8>) -> Result<(), Status> {
        match op {
            AuthOp::UserList => self.users.keys().for_each(|name| put_bytes(out, name)),
            AuthOp::RoleList => self.roles.keys().for_each(|name| put_bytes(out, name)),
            AuthOp::UserGet { name } => {
                let user = self.users.get(name).ok_or(Status::UserNotFound)?;
                user.roles.iter().for_each(|role| put_bytes(out, role));
            }
            AuthOp::RoleGet { name } => {
                let root_role =
                    Role { permissions: vec![Permission { key: vec![], end: vec![0], kind: 2 }] };
                let role = if name == ROOT { Some(&root_role) } else { self.roles.get(name) };
                for Permission { key, end, kind } in &role.ok_or(Status::RoleNotFound)?.permissions
                {
                    out.push(*kind);
                    put_bytes(out, key);
                    put_bytes(out, end);
                }
            }
            _ => return Err(Status::Malformed),
        }
        Ok(())
    }
}

impl AuthOp {
    /// Whether the operation deletes the user `root` or the role `root`, or revokes that role from
    /// that user.
    fn removes_root(&self) -> bool {
        match self {
            AuthOp::UserDelete { name } | AuthOp::RoleDelete { name } => name == ROOT,
            AuthOp::UserRevoke { name, role } => name == ROOT && role == ROOT,
            _ => false,
        }
    }
}

/// Appends the length of `bytes` as a u32, followed by the bytes.
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}
