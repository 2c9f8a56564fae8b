//! The buckets `auth`, `authUsers` and `authRoles`.

use quorate_wire::protobuf::{fields, number_in, put_bytes, put_field, put_message, put_number};

use super::{Pair, number, sound};

const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    pub enabled: bool,
    /// Counts the changes of users and roles, from 1.
    pub revision: u64,
}

impl Auth {
    /// Reads one entry of the bucket. Unknown names are ignored.
    pub fn take(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match key {
            ENABLED => self.enabled = value == [1],
            REVISION => self.revision = number(value)?,
            _ => {}
        }
        Ok(())
    }

    pub fn encode(&self) -> Vec<Pair> {
        let mut all = vec![(REVISION.to_vec(), self.revision.to_be_bytes().to_vec())];
        if self.enabled {
            all.insert(0, (ENABLED.to_vec(), vec![1]));
        }
        all
    }
}

/// `authpb.User`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User<'a> {
    pub name: &'a [u8],
    /// Hashed with bcrypt.
    pub password: &'a [u8],
    /// Sorted.
    pub roles: Vec<&'a [u8]>,
    /// The user authenticates with a certificate only. `None`: not stored, which means no.
    pub no_password: Option<bool>,
}

impl<'a> User<'a> {
    pub fn decode(_name: &'a [u8], value: &'a [u8]) -> Result<User<'a>, String> {
        let mut user = User::default();
        let mut all = fields(value);
        for (field, value) in all.by_ref() {
            match field {
                1 => user.name = value.bytes(),
                2 => user.password = value.bytes(),
                3 => user.roles.push(value.bytes()),
                4 => user.no_password = Some(number_in(value.bytes(), 1) != 0),
                _ => {}
            }
        }
        sound(&all, "User").map(|()| user)
    }

    pub fn encode(&self) -> Pair {
        let mut out = Vec::new();
        put_bytes(&mut out, 1, self.name);
        put_bytes(&mut out, 2, self.password);
        self.roles.iter().for_each(|role| put_field(&mut out, 3, role));
        if let Some(no_password) = self.no_password {
            put_message(&mut out, 4, |out| put_number(out, 1, no_password.into()));
        }
        (self.name.to_vec(), out)
    }
}

/// `authpb.Permission`: the rights for the keys from `key` to `range_end`, which are read as in a range request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permission<'a> {
    /// 0: read, 1: write, 2: both.
    pub kind: u64,
    pub key: &'a [u8],
    pub range_end: &'a [u8],
}

/// `authpb.Role`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role<'a> {
    pub name: &'a [u8],
    /// Sorted by key.
    pub permissions: Vec<Permission<'a>>,
}

impl<'a> Role<'a> {
    pub fn decode(_name: &'a [u8], value: &'a [u8]) -> Result<Role<'a>, String> {
        let mut role = Role::default();
        let mut all = fields(value);
        for (field, value) in all.by_ref() {
            match field {
                1 => role.name = value.bytes(),
                2 => role.permissions.push(Permission::decode(value.bytes())?),
                _ => {}
            }
        }
        sound(&all, "Role").map(|()| role)
    }

    pub fn encode(&self) -> Pair {
        let mut out = Vec::new();
        put_bytes(&mut out, 1, self.name);
        for permission in &self.permissions {
            put_message(&mut out, 2, |out| {
                put_number(out, 1, permission.kind);
                put_bytes(out, 2, permission.key);
                put_bytes(out, 3, permission.range_end);
            });
        }
        (self.name.to_vec(), out)
    }
}

impl<'a> Permission<'a> {
    fn decode(message: &'a [u8]) -> Result<Permission<'a>, String> {
        let mut permission = Permission::default();
        let mut all = fields(message);
        for (field, value) in all.by_ref() {
            match field {
                1 => permission.kind = value.number(),
                2 => permission.key = value.bytes(),
                3 => permission.range_end = value.bytes(),
                _ => {}
            }
        }
        sound(&all, "Role").map(|()| permission)
    }
}
