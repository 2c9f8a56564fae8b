//! The keys as the commands on an archive see them.

use quorate_api::keyspace::{Content, Entry, Keyspace, Selection};
use quorate_api::{Command, Machine, Meter, ReadError, RealmId};
use quorate_base::prefix_range_end;

use super::ops::{self, EventGroup, RangeParams, Record};
use super::{Kv, WatchDetail};

pub struct KvKeyspace;

impl Keyspace for KvKeyspace {
    fn realm(&self) -> RealmId {
        Kv::ID
    }

    fn read(
        &self,
        machine: &Machine,
        selection: Selection<'_>,
        meter: &Meter,
    ) -> Result<Vec<Entry>, ReadError> {
        let (start, end) = match selection {
            Selection::Key(key) => (key, Vec::new()),
            Selection::Prefix([]) => (&[0][..], vec![0]),
            Selection::Prefix(prefix) => (prefix, prefix_range_end(prefix)),
        };

        let keys = machine.realm::<Kv>().read_view();
        let params = RangeParams { revision: keys.revision(), ..RangeParams::default() };
        let mut entries = Vec::new();
        let mut next_key = Some(start.to_vec());
        while let Some(from) = next_key {
            next_key = keys.scan((&from, &end), &params, meter, |record, _| {
                entries.push(to_entry(record));
                true
            })?;
        }
        Ok(entries)
    }

    fn enable_changes(&self, machine: &Machine) {
        machine.realm::<Kv>().watch_detail.set(WatchDetail::Changes);
    }

    fn touched<'a>(&self, _: &Command<'a>, changes: &'a [u8]) -> Vec<Selection<'a>> {
        let groups = || EventGroup::decode_all(changes);
        if groups().any(|group| group.event_count == ops::EVENTS_OMITTED) {
            return vec![Selection::Prefix(b"")];
        }

        let events = groups().flat_map(|group| Record::decode_all(group.bytes));
        events.map(|event| Selection::Key(event.key)).collect()
    }

    fn author(&self, machine: &Machine, command: &Command<'_>, _: &Meter) -> Option<String> {
        let envelope = &command.envelope;
        if envelope.kind == ops::EXPIRE {
            let lease = u64::from_le_bytes(*command.payload.first_chunk()?);
            return Some(format!("expiry of lease {lease:x}"));
        }

        match machine.realm::<Kv>().auth.user_name(envelope.principal) {
            Some(name) => Some(format!("user {}", String::from_utf8_lossy(name))),
            None => (envelope.session != 0).then(|| format!("session {:x}", envelope.session)),
        }
    }
}

fn to_entry(record: &Record<'_>) -> Entry {
    Entry {
        key: record.key.to_vec(),
        content: Content { value: Some(record.value.to_vec()), metadata: Vec::new() },
        stamp: [record.mod_revision, 0],
        owner: (record.lease != 0).then(|| format!("lease {:x}", record.lease)),
        creation: Vec::new(),
    }
}
