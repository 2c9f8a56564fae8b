//! Parses `RangeRequest` and encodes `RangeResponse`.
//!
//! The realm is always queried in key order. This module applies any other sort order.

use std::cmp::Ordering;

use quorate_realms::kv::ops::{self, Bounds, KEY_MAX, Record, flag};
use quorate_wire::json;
use quorate_wire::protobuf::{Fields, fields, put_number};

use crate::codec::grpc::{self, BAD_SORT, EMPTY_KEY, Refusal, TOO_LARGE, code, refusal};
use crate::codec::records::put_record;

/// Fails if the iteration over `all` stopped at a malformed field.
pub fn check_parsed(all: &Fields<'_>) -> Result<(), Refusal> {
    if all.is_sound() { Ok(()) } else { Err(grpc::no_message(false, json::NO_MESSAGE)) }
}

/// Rejects an empty or overlong key.
pub fn check_key(key: &[u8]) -> Result<(), Refusal> {
    match key.len() {
        0 => Err(EMPTY_KEY),
        1..=KEY_MAX => Ok(()),
        _ => Err(TOO_LARGE),
    }
}

/// The fields of a `RangeRequest` other than `key` and `range_end`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeOptions {
    limit: i64,
    pub revision: i64,
    order: i64,
    target: i64,
    pub serializable: bool,
    /// Not a field of the request: the response is compared with etcd's during a move.
    pub is_sampled: bool,
    keys_only: bool,
    count_only: bool,
    min_mod: i64,
    max_mod: i64,
    min_create: i64,
    max_create: i64,
}

const DESCEND: i64 = 2;
/// Sort targets.
mod by {
    pub const KEY: i64 = 0;
    pub const VERSION: i64 = 1;
    pub const CREATE: i64 = 2;
    pub const MOD: i64 = 3;
    pub const VALUE: i64 = 4;
}

/// The field number of `range_end`. A request without it reads a single key.
pub const END: u64 = 2;

/// Parses and validates a request. Returns its key, range end and options.
pub fn parse(message: &[u8]) -> Result<(&[u8], &[u8], RangeOptions), Refusal> {
    let (mut key, mut end, mut options) = (&[][..], &[][..], RangeOptions::default());
    let mut all = fields(message);
    for (number, value) in &mut all {
        let (is_set, word) = (value.number() != 0, value.number() as i64);
        match number {
            1 => key = value.bytes(),
            END => end = value.bytes(),
            3 => options.limit = word,
            4 => options.revision = word,
            5 => options.order = i64::from(word as i32),
            6 => options.target = i64::from(word as i32),
            7 => options.serializable = is_set,
            8 => options.keys_only = is_set,
            9 => options.count_only = is_set,
            10 => options.min_mod = word,
            11 => options.max_mod = word,
            12 => options.min_create = word,
            13 => options.max_create = word,
            _ => {}
        }
    }
    check_parsed(&all)?;
    check_key(key)?;
    if !(0..=DESCEND).contains(&options.order) || !(by::KEY..=by::VALUE).contains(&options.target) {
        return Err(BAD_SORT);
    }
    Ok((key, end, options))
}

impl RangeOptions {
    fn filters(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create] != [0; 4]
    }

    /// Returns an error if `RangeStream` does not support these options.
    pub fn stream_error(&self) -> Option<Refusal> {
        let text = match self.order {
            1 | DESCEND if self.target != by::KEY || self.order == DESCEND => {
                "RangeStream does not support custom sort orders"
            }
            _ if self.filters() => "RangeStream does not support revision filters",
            _ => return None,
        };
        Some(refusal(code::UNIMPLEMENTED, text))
    }

    /// The limit on records, if there is one.
    fn most(&self) -> Option<u32> {
        u32::try_from(self.limit).ok().filter(|limit| *limit > 0)
    }

    /// Converts the options into the realm's bounds for the first part.
    pub fn bounds(&self) -> Bounds {
        // One extra record shows whether there are more. Without a sort order, etcd applies the limit before it sorts.
        let is_cut = self.target == by::KEY || self.order == 0 && !self.filters();
        let limit = self.most().filter(|_| is_cut).map_or(0, |most| most.saturating_add(1));
        let descends = self.target == by::KEY && self.order == DESCEND;
        let flags = [
            (flag::COUNT_ONLY, self.count_only),
            (flag::KEYS_ONLY, self.keys_only && self.target != by::VALUE),
            (flag::DESCEND, descends),
            (flag::COUNT, limit > 0),
        ];
        let at_least = |min: i64, max: i64| if max < 0 { u64::MAX } else { min.max(0) as u64 };
        Bounds {
            revision: self.revision.max(0) as u64,
            limit,
            flags: flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).sum(),
            min_mod: at_least(self.min_mod, self.max_mod),
            max_mod: self.max_mod.max(0) as u64,
            min_create: at_least(self.min_create, self.max_create),
            max_create: self.max_create.max(0) as u64,
        }
    }

    /// Converts the request into a transaction step. A step is never split, and only revision 0 means the newest.
    pub fn step(&self, key: &[u8], end: &[u8]) -> ops::Range {
        let revision = self.revision as u64;
        let Bounds { limit, flags, min_mod, max_mod, min_create, max_create, .. } = self.bounds();
        let (key, end, sort) = (key.to_vec(), end.to_vec(), ops::Sort::Key);
        ops::Range { key, end, revision, limit, flags, sort, min_mod, max_mod, min_create, max_create }
    }

    /// Whether the realm returns records in the order of the response.
    pub fn is_in_order(&self) -> bool {
        self.target == by::KEY
    }

    /// The maximum number of records in the response.
    pub fn shown_max(&self) -> u64 {
        self.most().map_or(u64::MAX, u64::from)
    }

    pub fn counts_only(&self) -> bool {
        self.count_only
    }

    /// Appends the response fields that follow the header.
    pub fn put(&self, out: &mut Vec<u8>, records: &[u8], count: u64) {
        let most = self.most().map_or(usize::MAX, |most| most as usize);
        let mut more = false;
        if self.target == by::KEY {
            let mut all = Record::all(records);
            all.by_ref().take(most).for_each(|record| self.put_one(out, &record));
            more = all.next().is_some();
        } else {
            let mut all: Vec<Record<'_>> = Record::all(records).collect();
            all.sort_by(|a, b| match self.order {
                DESCEND => self.compare(b, a),
                _ => self.compare(a, b),
            });
            more |= all.len() > most;
            all.iter().take(most).for_each(|record| self.put_one(out, record));
        }
        put_number(out, 3, u64::from(more && !self.count_only));
        put_number(out, 4, count);
    }

    pub fn put_one(&self, out: &mut Vec<u8>, record: &Record<'_>) {
        let value = if self.keys_only { &[] } else { record.value };
        let keeps_lease = !self.keys_only || self.target == by::VALUE;
        put_record(out, 2, &Record { value, lease: if keeps_lease { record.lease } else { 0 }, ..*record });
    }

    pub fn descends(&self) -> bool {
        self.order == DESCEND
    }

    /// The field by which a record is sorted: either a number or bytes.
    pub fn sort_key<'a>(&self, record: &Record<'a>) -> (u64, &'a [u8]) {
        match self.target {
            by::VERSION => (record.version, &[]),
            by::CREATE => (record.create, &[]),
            by::MOD => (record.modified, &[]),
            by::VALUE => (0, record.value),
            _ => (0, record.key),
        }
    }

    fn compare(&self, a: &Record<'_>, b: &Record<'_>) -> Ordering {
        self.sort_key(a).cmp(&self.sort_key(b))
    }
}
