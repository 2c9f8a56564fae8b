//! The operations of an administrator: changing and listing users and roles.

use std::sync::Arc;

use quorate_api::{Meter, Rate};
use quorate_frames::reply::Status;

use super::{Auth, AuthOp, Permission, ROOT, Role, User};

/// The maximum size of a list in a reply. The meter of a command has no limit of its own.
const LIST_BYTES_MAX: usize = 16 << 20;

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
            AuthOp::UserAdd { name, .. } if self.users.contains_key(&name[..]) => {
                return Err(Status::UserExists);
            }
            AuthOp::UserAdd { name, hash } => self.add_user(&name, &hash, Vec::new()),
            AuthOp::UserDelete { name } => {
                drop(self.users.remove(&name[..]).ok_or(Status::UserNotFound)?)
            }
            AuthOp::UserChangePassword { name, hash } => self.change_password(&name, hash)?,
            AuthOp::UserGrant { name, role } => return self.grant_role(&name, role),
            AuthOp::UserRevoke { name, role } => self.revoke_role(&name, &role)?,
            AuthOp::RoleAdd { name } if name.is_empty() => return Err(Status::RoleEmpty),
            AuthOp::RoleAdd { name } if self.roles.contains_key(&name[..]) => {
                return Err(Status::RoleExists);
            }
            AuthOp::RoleAdd { name } => drop(self.roles.insert(name.into(), Arc::default())),
            AuthOp::RoleDelete { name } => self.delete_role(&name)?,
            AuthOp::RoleGrant { name, permission } => {
                return self.grant_permission(&name, permission.ok_or(Status::NoPermission)?);
            }
            AuthOp::RoleRevoke { name, key, end } => self.revoke_permission(&name, &key, &end)?,
            _ => return Err(Status::Malformed),
        }
        Ok(true)
    }

    fn user_mut(&mut self, name: &[u8]) -> Result<&mut User, Status> {
        self.users.get_mut(name).map(Arc::make_mut).ok_or(Status::UserNotFound)
    }

    fn role_mut(&mut self, name: &[u8]) -> Result<&mut Role, Status> {
        self.roles.get_mut(name).map(Arc::make_mut).ok_or(Status::RoleNotFound)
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
        let id = self.settings.next_user_id;
        let user = self.user_mut(name)?;
        user.hash = hash;
        user.id = id; // The new id invalidates the user's tokens.
        self.settings.next_user_id += 1;
        Ok(())
    }

    fn grant_role(&mut self, name: &[u8], role: Vec<u8>) -> Result<bool, Status> {
        let user = self.users.get(name).ok_or(Status::UserNotFound)?;
        if role != ROOT && !self.roles.contains_key(&role[..]) {
            return Err(Status::RoleNotFound);
        }
        if user.roles.contains(&role) {
            return Ok(false);
        }

        let user = self.user_mut(name)?;
        user.roles.push(role);
        user.roles.sort_unstable();
        Ok(true)
    }

    fn revoke_role(&mut self, name: &[u8], role: &[u8]) -> Result<(), Status> {
        let user = self.users.get(name).ok_or(Status::UserNotFound)?;
        let index = user
            .roles
            .iter()
            .position(|existing| existing == role)
            .ok_or(Status::RoleNotGranted)?;
        self.user_mut(name)?.roles.remove(index);
        Ok(())
    }

    fn delete_role(&mut self, name: &[u8]) -> Result<(), Status> {
        self.roles.remove(name).ok_or(Status::RoleNotFound)?;
        for user in self.users.values_mut() {
            if user.roles.iter().any(|role| role == name) {
                Arc::make_mut(user).roles.retain(|role| role != name);
            }
        }
        Ok(())
    }

    fn grant_permission(&mut self, name: &[u8], permission: Permission) -> Result<bool, Status> {
        let is_range = !matches!(permission.end[..], [] | [0]);
        if permission.key.is_empty() || is_range && permission.end <= permission.key {
            return Err(Status::BadAuth);
        }
        let role = self.role_mut(name)?;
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
        let role = self.role_mut(name)?;
        let index =
            role.permissions.iter().position(|existing| existing.key == key && existing.end == end);
        role.permissions.remove(index.ok_or(Status::PermissionNotGranted)?);
        Ok(())
    }

    /// Appends the reply to an operation that lists users, roles or permissions.
    pub(super) fn list(&self, op: &AuthOp, out: &mut Vec<u8>, meter: &Meter) -> Result<(), Status> {
        match op {
            AuthOp::UserList => self.users.keys().try_for_each(|name| put_bytes(out, name, meter)),
            AuthOp::RoleList => self.roles.keys().try_for_each(|name| put_bytes(out, name, meter)),
            AuthOp::UserGet { name } => {
                let user = self.users.get(&name[..]).ok_or(Status::UserNotFound)?;
                user.roles.iter().try_for_each(|role| put_bytes(out, role, meter))
            }
            AuthOp::RoleGet { name } if name == ROOT => {
                put_permission(out, &Permission { key: vec![], end: vec![0], kind: 2 }, meter)
            }
            AuthOp::RoleGet { name } => {
                let role = self.roles.get(&name[..]).ok_or(Status::RoleNotFound)?;
                role.permissions.iter().try_for_each(|item| put_permission(out, item, meter))
            }
            _ => Err(Status::Malformed),
        }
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

fn put_permission(out: &mut Vec<u8>, permission: &Permission, meter: &Meter) -> Result<(), Status> {
    out.push(permission.kind);
    put_bytes(out, &permission.key, meter)?;
    put_bytes(out, &permission.end, meter)
}

/// Appends the length of `bytes` as a u32, followed by the bytes. A list may fail on one member
/// alone, because it changes nothing and no session stores it.
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8], meter: &Meter) -> Result<(), Status> {
    meter.charge_each(Rate::ITEM, 1);
    meter.reserve(size_of::<u32>() + bytes.len()).map_err(|_| Status::TooLarge)?;
    if meter.reserved_bytes() > LIST_BYTES_MAX {
        return Err(Status::TooLarge);
    }

    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
    Ok(())
}
