//! The size limits of users and roles. A command is checked against them before it changes anything.

use quorate_state::TableKey;

use super::{Act, Auth, Permission, Users, key, tag};
use crate::machine::LIMITS_LEVEL;
use crate::reply::Status;

/// The bytes of a user's roles or of a role's permissions. Each is one record, which every grant writes again.
const RECORD_MAX: usize = 1 << 20;
/// What an item of such a list takes besides its texts, at most.
const ITEM: usize = 20;

fn check_name(name: &[u8]) -> Result<(), Status> {
    TableKey::new(&key(tag::USER, name)).map(drop).map_err(|_| Status::TooLarge)
}

impl Users {
    pub(super) fn check_names(&self) -> Result<(), Status> {
        let (users, roles) = (self.users.iter().map(|user| &user.0), self.roles.iter().map(|role| &role.0));
        users.chain(roles).try_for_each(|name| check_name(name))
    }
}

impl Act {
    /// Whether the command with this payload can make the state larger.
    pub fn adds(payload: &[u8]) -> bool {
        matches!(
            Act::decode(payload),
            Some(Act::UserAdd { .. } | Act::UserGrant { .. } | Act::RoleAdd { .. } | Act::RoleGrant { .. })
        )
    }

    pub(super) fn check_size(&self, auth: &Auth, level: u16) -> Result<(), Status> {
        let record = match self {
            Act::UserAdd { name, .. } | Act::RoleAdd { name } => return check_name(name),
            Act::UserGrant { name, role } => {
                let held = auth.users.get(name).into_iter().flat_map(|user| &user.roles);
                held.chain([role]).map(|role| ITEM + role.len()).sum()
            }
            Act::RoleGrant { name, permission } => {
                let held = auth.roles.get(name).into_iter().flat_map(|role| &role.permissions);
                held.chain(permission).map(|Permission { key, end, .. }| ITEM + key.len() + end.len()).sum()
            }
            _ => 0,
        };
        if level >= LIMITS_LEVEL && record > RECORD_MAX { Err(Status::TooLarge) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Effects;
    use crate::kv::Kv;
    use crate::reply::Reply;

    #[test]
    fn a_role_cannot_grow_without_bound() {
        let mut kv = Kv::new();
        kv.level = LIMITS_LEVEL;
        let mut run = |act: Act| {
            let mut effects = Effects::of(true);
            kv.act(0, &act.encode(), quorate_base::Nanos(0), &mut effects);
            Reply::take(&mut &effects.reply[..]).unwrap().status
        };
        run(Act::RoleAdd { name: b"r".into() });
        let grant = |byte| {
            let permission = Some(Permission { key: vec![byte; 400_000], ..Permission::default() });
            run(Act::RoleGrant { name: b"r".into(), permission })
        };
        assert_eq!([1, 2, 3].map(grant), [Status::Ok, Status::Ok, Status::TooLarge]);
    }
}
