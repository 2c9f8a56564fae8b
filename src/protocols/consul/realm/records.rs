//! The records in the catalog's tables. Only the fields that the realm indexes or compares are
//! typed. The others are in `body`, as JSON that the door writes and the realm does not parse. The
//! door can therefore add fields without a change to the realm.

use quorate_tables::{LargeValue, StoredValue};

use super::fields::{FieldReader, FieldWriter};

/// The UUID of a session, a prepared query or an ACL record.
pub type Id = [u8; 16];

/// An entry of the key-value store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    pub create: u64,
    pub modify: u64,
    /// The number of times that the key has been locked. The lock index and the session together
    /// identify a holder.
    pub lock_index: u64,
    pub flags: u64,
    /// The session that holds the lock.
    pub session: Option<Id>,
    pub value: &'a [u8],
}

/// If this bit of the encoded `lock_index` is set, a session's id precedes the value.
const HAS_SESSION_BIT: u64 = 1 << 63;

/// If a stored `lock_index` has this value, the record ends with the real one and a `LargeValue`.
/// No single bit can serve as the mark, because release 0.4 restores any lock index. The number is
/// arbitrary.
const LARGE_MARK: u64 = 0x7fa5_c3e1_9b47_d268;

/// The highest lock index that a key may be given. Further locks cannot raise it to `LARGE_MARK`.
pub const LOCK_INDEX_MAX: u64 = 7 << 60;

impl<'a> Entry<'a> {
    pub fn open(record: &'a [u8]) -> Option<Entry<'a>> {
        let mut fields = FieldReader(record);
        let create = fields.number()?;
        let modify = fields.number()?;
        let lock_index = fields.number()?;
        let flags = fields.number()?;
        let session = if lock_index & HAS_SESSION_BIT != 0 { Some(fields.array()?) } else { None };
        Some(Entry {
            create,
            modify,
            lock_index: lock_index & !HAS_SESSION_BIT,
            flags,
            session,
            value: fields.0,
        })
    }

    /// This entry with an empty value.
    #[inline]
    pub fn head(&self) -> Entry<'static> {
        let Entry { create, modify, lock_index, flags, session, value: _ } = *self;
        Entry { create, modify, lock_index, flags, session, value: &[] }
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.put_number(self.create);
        out.put_number(self.modify);
        out.put_number(self.lock_index | if self.session.is_some() { HAS_SESSION_BIT } else { 0 });
        out.put_number(self.flags);
        out.extend_from_slice(self.session.as_ref().map_or(&[][..], |id| id));
        out.extend_from_slice(self.value);
    }
}

/// An entry as the table of keys holds it. `Reader::load` adds a large value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredEntry<'a> {
    /// The entry with an empty value.
    pub head: Entry<'static>,
    pub value: StoredValue<'a>,
}

impl<'a> StoredEntry<'a> {
    #[inline]
    pub fn open(record: &'a [u8]) -> Option<StoredEntry<'a>> {
        let entry = Entry::open(record)?;
        let mut head = entry.head();
        let mut value = StoredValue::Inline(entry.value);

        if entry.lock_index == LARGE_MARK
            && let Some((lock_index, rest)) = entry.value.split_first_chunk()
            && let Some(large_value) = LargeValue::from_bytes(rest)
        {
            head.lock_index = u64::from_le_bytes(*lock_index);
            value = StoredValue::Large(large_value);
        }
        Some(StoredEntry { head, value })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        if self.value.large().is_some() {
            Entry { lock_index: LARGE_MARK, ..self.head }.write(out);
            out.put_number(self.head.lock_index);
        } else {
            self.head.write(out);
        }

        self.value.append_to(out);
    }
}

/// Defines a record whose fields are encoded in declaration order.
macro_rules! record {
    ($(#[$doc:meta])* $Name:ident { $($(#[$field_doc:meta])* $field:ident: $Kind:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $Name<'a> {
            pub create: u64,
            pub modify: u64,
            $($(#[$field_doc])* pub $field: record!(type $Kind 'a),)*
            pub body: &'a str,
        }

        impl<'a> $Name<'a> {
            pub fn open(record: &'a [u8]) -> Option<$Name<'a>> {
                $Name::take(&mut FieldReader(record))
            }

            pub fn take(fields: &mut FieldReader<'a>) -> Option<$Name<'a>> {
                Some($Name {
                    create: fields.number()?,
                    modify: fields.number()?,
                    $($field: fields.$Kind()?,)*
                    body: fields.text()?,
                })
            }

            pub fn write(&self, out: &mut Vec<u8>) {
                out.put_number(self.create);
                out.put_number(self.modify);
                $(record!(put $Kind self.$field, out);)*
                out.put_text(self.body);
            }

            pub fn encode(&self) -> Vec<u8> {
                let mut record = Vec::new();
                self.write(&mut record);
                record
            }

            /// Compares all fields except the create and modify indexes.
            pub fn same_content(&self, other: &$Name<'_>) -> bool {
                $(self.$field == other.$field &&)* self.body == other.body
            }
        }
    };
    (type text $lt:lifetime) => { &$lt str };
    (type bytes $lt:lifetime) => { &$lt [u8] };
    (type number $lt:lifetime) => { u64 };
    (put text $value:expr, $out:ident) => { $out.put_text($value) };
    (put bytes $value:expr, $out:ident) => { $out.put_bytes($value) };
    (put number $value:expr, $out:ident) => { $out.put_number($value) };
}

record! {
    Node {
        name: text,
        id: text,
        address: text,
    }
}

record! {
    /// An instance of a service on one node.
    Service {
        id: text,
        name: text,
        /// The service's tags, as a JSON array.
        tags: text,
    }
}

/// What a check needs of its service. `open` does not decode the service's long texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceHead<'a> {
    pub name: &'a str,
    pub tags: &'a [u8],
}

impl<'a> ServiceHead<'a> {
    /// Decodes the first fields of a `Service`.
    pub fn open(record: &'a [u8]) -> Option<ServiceHead<'a>> {
        let mut fields = FieldReader(record);
        let _create = fields.number()?;
        let _modify = fields.number()?;
        let _id = fields.bytes()?;
        Some(ServiceHead { name: fields.text()?, tags: fields.bytes()? })
    }
}

record! {
    Check {
        id: text,
        /// `passing`, `warning` or `critical`.
        status: text,
        /// The id of the service that is checked. Empty for a node check.
        service: text,
        output: text,
        /// The check turns critical after this many nanoseconds without an update. 0 means that the
        /// check has no TTL.
        ttl: number,
        /// The service is deregistered after the check has been critical for this many nanoseconds.
        /// 0 means never.
        deregister_after: number,
        /// The probe's settings in the door's format. Empty if the check is not probed.
        probe: text,
        /// A hash of the service's tags. As in Consul, registering a check again under other tags
        /// counts as a change.
        tags: number,
    }
}

record! {
    Session {
        node: text,
        /// The cluster time of the last renewal.
        renewed_at: number,
        /// The lifetime after a renewal, in nanoseconds. 0 means unlimited.
        ttl: number,
        /// The lock delay: for this many nanoseconds after the session ends, its keys cannot be
        /// locked.
        lock_delay: number,
        /// 1 if the session's keys are deleted when it ends, 0 if they are released.
        delete_keys: number,
        /// The encoded ids of the checks that the session depends on.
        checks: bytes,
    }
}

record! {
    /// A node's network coordinate.
    Coordinate {
        node: text,
    }
}

record! {
    /// A prepared query.
    Query {
        name: text,
        /// The id of the session that the query is bound to, or empty.
        session: bytes,
        /// 1 if the query is a template, and otherwise 0. A template matches every name that starts
        /// with the template's name.
        is_template: number,
    }
}

record! {
    /// The autopilot configuration.
    AutopilotConfig {
    }
}

record! {
    /// A user event, addressed to the hosts that match its patterns.
    Event {
        id: bytes,
        name: text,
        node: text,
        service: text,
        tag: text,
    }
}

impl<'a> Session<'a> {
    pub fn check_ids(&self) -> impl Iterator<Item = &'a str> {
        let mut fields = FieldReader(self.checks);
        std::iter::from_fn(move || fields.text())
    }
}

record! {
    /// An ACL record: a policy, role, token, auth method or binding rule. A policy has rules, a
    /// role also links to policies, and a token also links to roles.
    Grant {
        /// The name is unique among the grants of the same kind. The name of a token is its secret.
        name: text,
        /// The grant's own rules, encoded by `Rule::write`.
        rules: bytes,
        /// The ids of the linked policies, concatenated.
        policies: bytes,
        roles: bytes,
        /// The time of creation in milliseconds, by the leader's wall clock. `expires_ms` is the
        /// time of expiry, or 0 if there is none.
        created_ms: number,
        expires_ms: number,
        /// The lifetime in nanoseconds, counted from the cluster time `issued_at`. 0 means
        /// unlimited.
        ttl: number,
        issued_at: number,
    }
}

impl<'a> Grant<'a> {
    pub fn policy_ids(&self) -> impl Iterator<Item = &'a Id> {
        self.policies.as_chunks().0.iter()
    }

    pub fn role_ids(&self) -> impl Iterator<Item = &'a Id> {
        self.roles.as_chunks().0.iter()
    }
}

/// A check with this status ends the sessions that depend on it, and marks its service as
/// unhealthy.
pub const CRITICAL: &str = "critical";
pub const PASSING: &str = "passing";
