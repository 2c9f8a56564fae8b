//! The buckets `auth`, `authUsers` and `authRoles`.

use quorate_wire::protobuf::{fields, number_in, put_bytes, put_field, put_message, put_number};

use super::{KeyValue, decode_u64, ensure_valid};

const ENABLED_KEY: &[u8] = b"authEnabled";
const REVISION_KEY: &[u8] = b"authRevision";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    pub enabled: bool,
    /// The auth revision. It starts at 1 and increases with each change of a user or role.
    pub revision: u64,
}

impl Auth {
    /// Reads one entry of the bucket. Ignores unknown keys.
    pub fn read_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match key {
            ENABLED_KEY => self.enabled = value == [1],
            REVISION_KEY => self.revision = decode_u64(value)?,
            _ => {}
        }
        Ok(())
    }

    pub fn encode(&self) -> Vec<KeyValue> {
        let mut entries = vec![(REVISION_KEY.to_vec(), self.revision.to_be_bytes().to_vec())];
        if self.enabled {
            entries.insert(0, (ENABLED_KEY.to_vec(), vec![1]));
        }
        entries
    }
}

/// A user, stored as etcd's `authpb.User`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User<'a> {
    pub name: &'a [u8],
    /// The bcrypt hash of the password.
    pub password: &'a [u8],
    /// The names of the user's roles, sorted.
    pub roles: Vec<&'a [u8]>,
    /// Whether the user can authenticate only with a certificate. `None` means that the option is absent, which counts as false.
    pub no_password: Option<bool>,
}

impl<'a> User<'a> {
    pub fn decode(_name: &'a [u8], value: &'a [u8]) -> Result<User<'a>, String> {
        let mut user = User::default();
        let mut reader = fields(value);
        for (field, value) in reader.by_ref() {
            match field {
                1 => user.name = value.bytes(),
                2 => user.password = value.bytes(),
                3 => user.roles.push(value.bytes()),
                4 => user.no_password = Some(number_in(value.bytes(), 1) != 0),
                _ => {}
            }
        }
        ensure_valid(&reader, "User").map(|()| user)
    }

    pub fn encode(&self) -> KeyValue {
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

/// A permission on a key range, stored as etcd's `authpb.Permission`. `key` and `range_end` have the same meaning as in a range
/// request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permission<'a> {
    /// The access type: 0 for read, 1 for write, 2 for both.
    pub kind: u64,
    pub key: &'a [u8],
    pub range_end: &'a [u8],
}

/// A role, stored as etcd's `authpb.Role`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role<'a> {
    pub name: &'a [u8],
    /// Sorted by key.
    pub permissions: Vec<Permission<'a>>,
}

impl<'a> Role<'a> {
    pub fn decode(_name: &'a [u8], value: &'a [u8]) -> Result<Role<'a>, String> {
        let mut role = Role::default();
        let mut reader = fields(value);
        for (field, value) in reader.by_ref() {
            match field {
                1 => role.name = value.bytes(),
                2 => role.permissions.push(Permission::decode(value.bytes())?),
                _ => {}
            }
        }
        ensure_valid(&reader, "Role").map(|()| role)
    }

    pub fn encode(&self) -> KeyValue {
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
        let mut reader = fields(message);
        for (field, value) in reader.by_ref() {
            match field {
                1 => permission.kind = value.number(),
                2 => permission.key = value.bytes(),
                3 => permission.range_end = value.bytes(),
                _ => {}
            }
        }
        ensure_valid(&reader, "Role").map(|()| permission)
    }
}
