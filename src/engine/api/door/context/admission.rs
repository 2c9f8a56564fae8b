//! How a door asks for its connection's turn. See the module `door::admission`.
//!
//! If a method returns false, the connection is *delayed*. The edge calls `Door::on_admitted` when
//! it is the connection's turn, and the door then asks again.

use quorate_base::Nanos;
use quorate_tables::ENVELOPE_BYTES;

use super::Cx;
use crate::accounts::Tally;
use crate::door::admission::{Admission, Applicant, Purpose, Resource};

impl Cx<'_> {
    /// Whether the connection may issue a write whose request has about `request_bytes`. A door
    /// need not ask for renewals.
    #[inline]
    pub fn admit_write(&mut self, request_bytes: usize) -> bool {
        let (admission, applicant) = self.applicant();
        admission.admit_write(applicant, ENVELOPE_BYTES + request_bytes)
    }

    /// Whether the connection may issue a read that can visit many records. The permission applies
    /// to the next read of this call.
    #[inline]
    pub fn admit_scan(&mut self) -> bool {
        let (admission, applicant) = self.applicant();
        admission.admit_scan(applicant, Purpose::Request)
    }

    /// Like `admit_scan`, for a read with which a watch catches up.
    #[inline]
    pub fn admit_history_read(&mut self) -> bool {
        let (admission, applicant) = self.applicant();
        admission.admit_scan(applicant, Purpose::WatchHistory)
    }

    /// Whether the session may work on a long read for one slice. This method returns true only in
    /// `Door::on_admitted`, and at most once in each call.
    pub fn admit_step(&mut self) -> bool {
        let (admission, applicant) = self.applicant();
        admission.admit_step(applicant, false)
    }

    /// Asks for a call of `Door::on_admitted` in which `admit_step` returns true.
    pub fn request_step(&mut self) {
        let (admission, applicant) = self.applicant();
        admission.request_step(applicant, false);
    }

    /// Like `admit_step`, for a read that collects a large response. No other connection of this
    /// edge gets such a step until `end_exclusive_scan`.
    pub fn admit_exclusive_step(&mut self) -> bool {
        let (admission, applicant) = self.applicant();
        admission.admit_step(applicant, true)
    }

    /// Like `request_step`, for `admit_exclusive_step`.
    pub fn request_exclusive_step(&mut self) {
        let (admission, applicant) = self.applicant();
        admission.request_step(applicant, true);
    }

    pub fn end_exclusive_scan(&mut self) {
        self.pending.admission.end_exclusive_scan(self.conn);
    }

    /// Whether `admit_write` has returned false, and the connection still waits for its turn.
    #[inline]
    pub fn is_write_delayed(&self) -> bool {
        self.link.share.as_ref().is_some_and(|share| share.is_waiting_to_write())
    }

    /// Whether heavy clients must leave room for others.
    #[inline]
    pub fn is_contended(&self) -> bool {
        self.pending.admission.is_contended()
    }

    /// Whether the request that begins at this offset in the input of `Door::on_bytes` has waited
    /// for `DELAY_MAX`. If it is not admitted either, the door should reject it.
    pub fn is_overdue(&self, offset: usize) -> bool {
        self.link.share.as_ref().is_some_and(|share| offset < share.arrivals.overdue_bytes)
    }

    /// How long a request that has waited since `start` has been delayed by other requests. The time
    /// before a stall does not count, so that an election or a slow disk causes no rejections.
    pub fn delay_since(&self, resource: Resource, start: Nanos) -> Nanos {
        self.pending.admission.delay_since(self.now, resource, start)
    }

    /// Records that the door rejects a request because it has waited too long.
    pub fn count_rejection(&mut self) {
        let cost = Tally { rejections: 1, ..Tally::default() };
        self.pending.ledger.accounts.charge_connection(&self.link.accounts, cost);
        self.pending.rejection_count += 1;
    }

    #[inline]
    fn applicant(&mut self) -> (&mut Admission, Applicant<'_>) {
        let applicant = Applicant {
            now: self.now,
            conn: self.conn,
            share: self.link.share.get_or_insert_default(),
            accounts: &self.pending.ledger.accounts,
            connection_accounts: &self.link.accounts,
        };
        (&mut self.pending.admission, applicant)
    }
}
