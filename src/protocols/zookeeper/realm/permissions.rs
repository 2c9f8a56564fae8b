//! Checks the permissions of one request.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quorate_api::{Meter, Rate};

use super::acl::{self, AuthIds};
use super::ops::code;
use super::store::{OPEN_ACL, Store};
use super::work;

/// A request checks a longer ACL only once. It may meet the same ACL on thousands of znodes.
const SHORT_ACL_BYTES_MAX: usize = 512;

/// Validating and expanding an ACL, for each byte that is read or written.
const NORMALIZE: Rate = Rate::units(16);

/// The ids of a request's client, and the checks that were made for them.
pub struct Permissions<'a> {
    ids: AuthIds<'a>,
    meter: &'a Meter,
    checks: RefCell<AclChecks>,
}

/// The checks of a request. They are valid until its end, because an ACL keeps its id that long.
#[derive(Default)]
pub struct AclChecks {
    /// Keyed by the id of a long ACL and by the requested permissions.
    results: BTreeMap<(u32, i32), bool>,
    /// The sum of `work::parse_cost` over all checks.
    parse_cost: u64,
}

impl<'a> Permissions<'a> {
    #[inline]
    pub fn new(ids: AuthIds<'a>, meter: &'a Meter) -> Permissions<'a> {
        Permissions { ids, meter, checks: RefCell::default() }
    }

    /// Fails with `NO_AUTH` unless the ACL grants at least one of `perms`.
    #[inline]
    pub fn check(&self, store: &Store, acl_id: u32, perms: i32) -> Result<(), i32> {
        if acl_id == OPEN_ACL || self.is_allowed(store, acl_id, perms) {
            Ok(())
        } else {
            Err(code::NO_AUTH)
        }
    }

    fn is_allowed(&self, store: &Store, acl_id: u32, perms: i32) -> bool {
        let acl = store.acl(acl_id, self.meter);
        let mut checks = self.checks.borrow_mut();
        checks.parse_cost += work::parse_cost(acl);

        let scan = || acl::allows(acl, perms, self.ids, self.meter);
        if acl.len() <= SHORT_ACL_BYTES_MAX {
            return scan();
        }
        *checks.results.entry((acl_id, perms)).or_insert_with(scan)
    }

    /// See `acl::normalize`.
    #[inline]
    pub fn normalize(&self, acl: Option<&[u8]>, out: &mut Vec<u8>) -> Result<(), i32> {
        let result = acl::normalize(acl, self.ids, out);
        if let Some(acl) = acl.filter(|acl| *acl != acl::OPEN) {
            self.meter.charge_each(NORMALIZE, acl.len() + out.len());
        }
        result
    }

    pub fn parse_cost(&self) -> u64 {
        self.checks.borrow().parse_cost
    }

    /// Lets a command carry its checks from one turn to the next.
    pub fn swap_checks(&self, other: &mut AclChecks) {
        std::mem::swap(&mut *self.checks.borrow_mut(), other);
    }
}
