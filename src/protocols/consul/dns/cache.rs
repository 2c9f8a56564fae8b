//! Keeps the records that lookups have built from the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::Cache;
use quorate_base::Nanos;
use quorate_base::meter::{Exhausted, Meter};
use quorate_tables::access::ReadError;

use super::types::{Instance, Lookup};
use crate::realm::SERVER_SERVICE;

const CACHE_BYTES: usize = 16 << 20;

/// Records stay in use for this many nanoseconds per unit of the work that built them, even if the
/// catalog changes. This bounds the share of time spent on a large service that changes often.
const FRESH_NANOS_PER_UNIT: u64 = 2;

/// What cached records describe.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Service(String),
    /// A prepared query, by the requested name.
    Query(String),
    Addresses,
}

impl Subject {
    pub fn of(lookup: &Lookup) -> Option<Subject> {
        match lookup {
            Lookup::Service { name, .. } => Some(Subject::Service(name.clone())),
            Lookup::Servers => Some(Subject::Service(SERVER_SERVICE.into())),
            Lookup::PreparedQuery(name) => Some(Subject::Query(name.clone())),
            Lookup::Reverse(_) => Some(Subject::Addresses),
            _ => None,
        }
    }
}

#[derive(Default)]
pub struct Records {
    /// The healthy instances of a service or a prepared query.
    pub instances: Vec<Instance>,
    /// Maps an instance's own address to its node and service, for reverse lookups.
    pub by_address: BTreeMap<String, (String, String)>,
    /// Whether the catalog has any instance for the subject. Unknown names are not cached.
    pub is_known: bool,
    size_bytes: usize,
    /// The catalog index of the last change that these records include.
    change_index: u64,
    build_work: usize,
}

impl Records {
    /// Counts a new item that holds these texts. Fails if the records outgrow the meter.
    pub fn add_size<'t>(
        &mut self,
        texts: impl IntoIterator<Item = &'t String>,
        meter: &Meter,
    ) -> Result<(), Exhausted> {
        let text_bytes = texts.into_iter().map(|text| size_of::<String>() + text.len());
        self.size_bytes += size_of::<Instance>() + text_bytes.sum::<usize>();
        meter.check_memory(self.size_bytes)
    }
}

/// The records of one subject during a lookup.
#[derive(Default)]
pub struct Slot {
    records: Option<Arc<Records>>,
    /// Whether the records may be used even if the catalog has changed.
    is_fresh: bool,
    is_rebuilt: bool,
}

impl Slot {
    /// The memory of the records that the cache does not have yet.
    pub fn new_bytes(&self) -> usize {
        self.records.as_ref().filter(|_| self.is_rebuilt).map_or(0, |records| records.size_bytes)
    }

    /// Returns the records. Calls `build` first if they do not include the last change.
    pub(super) fn get_or_build(
        &mut self,
        change_index: u64,
        meter: &Meter,
        build: impl FnOnce(&mut Records) -> Result<(), ReadError>,
    ) -> Result<&Records, ReadError> {
        let old = self.records.as_deref();
        if !old.is_some_and(|old| self.is_fresh || old.change_index == change_index) {
            // If a worker had to build these records last time, go to a worker at once.
            if old.is_some_and(|old| !meter.can_afford(old.build_work)) {
                return Err(Exhausted::Turn.into());
            }

            let work_before = meter.work();
            let mut records = Records { change_index, ..Records::default() };
            build(&mut records)?;
            records.build_work = meter.work() - work_before;
            self.records = Some(records.into());
            self.is_rebuilt = true;
        }
        Ok(self.records.as_deref().expect("the records are valid or rebuilt"))
    }
}

/// The records of each subject, and the time until which they are fresh.
pub struct RecordCache(Cache<Subject, (Arc<Records>, Nanos)>);

impl Default for RecordCache {
    fn default() -> RecordCache {
        RecordCache(Cache::new(CACHE_BYTES))
    }
}

impl RecordCache {
    pub fn slot(&mut self, subject: Option<&Subject>, now: Nanos) -> Slot {
        let Some((records, fresh_until)) = subject.and_then(|subject| self.0.get(subject)) else {
            return Slot::default();
        };
        Slot { records: Some(records.clone()), is_fresh: now < *fresh_until, is_rebuilt: false }
    }

    /// Keeps the records that a lookup has built.
    pub fn store(&mut self, subject: Option<&Subject>, slot: &Slot, now: Nanos) {
        let (Some(subject), Some(records), true) = (subject, &slot.records, slot.is_rebuilt) else {
            return;
        };
        if !records.is_known {
            return drop(self.0.remove(subject));
        }

        let name_bytes = match subject {
            Subject::Service(name) | Subject::Query(name) => name.len(),
            Subject::Addresses => 0,
        };
        let fresh_until = now.plus(Nanos(records.build_work as u64 * FRESH_NANOS_PER_UNIT));
        let heap_bytes = size_of::<Records>() + records.size_bytes + 2 * name_bytes;
        self.0.insert(subject.clone(), (records.clone(), fresh_until), heap_bytes);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}
