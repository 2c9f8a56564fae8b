//! The key-value store as the commands on an archive see it. The metadata of a key is its flags, as
//! decimal text.

use quorate_api::keyspace::{Content, Entry, Keyspace, Selection};
use quorate_api::{Command, Machine, Meter, ReadError, RealmId};
use quorate_tables::access::Cursor;

use super::fields::FieldReader;
use super::tables::TableId;
use super::topics::Notification;
use super::{Catalog, Reader, dual_index, format_uuid, ops, records};

pub struct CatalogKeyspace;

impl Keyspace for CatalogKeyspace {
    fn realm(&self) -> RealmId {
        Catalog::ID
    }

    fn read(
        &self,
        machine: &Machine,
        selection: Selection<'_>,
        meter: &Meter,
    ) -> Result<Vec<Entry>, ReadError> {
        let state = machine.realm::<Catalog>().state.read_waiting(meter);
        let prefix = match selection {
            Selection::Prefix(prefix) => prefix,
            Selection::Key(key) => {
                let entry = state.entry(key)?;
                return Ok(Vec::from_iter(
                    entry.map(|entry| to_entry(state, key.to_vec(), &entry)),
                ));
            }
        };

        let mut entries = Vec::new();
        let mut cursor = state.entries(prefix, prefix)?;
        while let Some((key, stored_entry)) = cursor.try_next()? {
            let entry = state.load(&key, stored_entry)?;
            entries.push(to_entry(state, key, &entry));
        }
        Ok(entries)
    }

    fn enable_changes(&self, machine: &Machine) {
        machine.realm::<Catalog>().is_watched.set(true);
    }

    fn touched<'a>(&self, _: &Command<'a>, changes: &'a [u8]) -> Vec<Selection<'a>> {
        let to_selection = |notification| match notification {
            Notification::Key(key) => Some(Selection::Key(key)),
            Notification::Tree(prefix) => Some(Selection::Prefix(prefix)),
            Notification::All => Some(Selection::Prefix(b"")),
            _ => None,
        };
        Notification::decode_all(changes).filter_map(to_selection).collect()
    }

    fn author(&self, _: &Machine, command: &Command<'_>, _: &Meter) -> Option<String> {
        let mut fields = FieldReader(command.payload);
        match command.envelope.kind {
            ops::WRITE => {
                let (_, caller) = ops::take_header(&mut fields)?;
                Some(format!("token with the accessor {}", format_uuid(&caller?.token)))
            }
            ops::EXPIRE => Some(format!("expiry of session {}", format_uuid(&fields.array()?))),
            ops::EXPIRE_KEYS => Some("expiry of its TTL".into()),
            ops::RESTORE => Some("the restore of a snapshot".into()),
            _ => None,
        }
    }

    fn parse_prefix<'a>(&self, prefix: &'a [u8]) -> Result<&'a [u8], &'static str> {
        // Consul's own command ignores a leading slash, too.
        Ok(prefix.strip_prefix(b"/").unwrap_or(prefix))
    }

    fn describe_metadata(&self, flags: &[u8]) -> Option<String> {
        (flags != b"0").then(|| format!("flags {}", String::from_utf8_lossy(flags)))
    }
}

fn to_entry(state: Reader<'_>, key: Vec<u8>, entry: &records::Entry<'_>) -> Entry {
    let has_ttl = dual_index::get(state.table(TableId::KeyTtls), &key, state.meter()).is_some();
    let holder = entry.session.map(|session| format!("session {}", format_uuid(&session)));

    let metadata = entry.flags.to_string().into_bytes();
    Entry {
        key,
        content: Content { value: Some(entry.value.to_vec()), metadata },
        stamp: [entry.modify, 0],
        owner: holder.or_else(|| has_ttl.then(|| "a TTL".into())),
        creation: Vec::new(),
    }
}
