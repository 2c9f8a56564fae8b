//! How a door tells its edge who has sent a request, and what the request does.
//!
//! The edge charges work, bytes and memory to the client of the connection even if a door calls
//! none of these methods. They add the count of requests, the operations and the keys.

use std::net::IpAddr;

use quorate_base::meter::Rate;

use super::Cx;
use crate::accounts::{AccountId, KeySpace, Label, User};

impl Cx<'_> {
    /// Begins a request of the connection's client. The request gets the rest of this call's work,
    /// up to the next request. It also gets the work of the writes, reads and jobs that are issued
    /// meanwhile, and of the calls that deliver their results.
    pub fn begin_request(&mut self, label: Label<'_>) {
        let account = self.account();
        let call_work = self.call_work();
        self.pending.ledger.begin_request(account, label, call_work);
    }

    /// Like `begin_request`, but cheaper. It is meant for the frequent requests that read or write
    /// a single key, and can never be expensive. Only a sample of them needs a label.
    #[inline]
    pub fn begin_point_request<'l>(&mut self, label: impl FnOnce() -> Label<'l>) {
        let account = self.account();
        let call_work = self.call_work();
        self.pending.ledger.begin_point_request(account, label, call_work);
    }

    /// Like `begin_request`, for a request that the door serves in its own context. It has arrived
    /// on a connection without credentials.
    pub fn begin_request_from(&mut self, from: IpAddr, label: Label<'_>) {
        let account = self.pending.ledger.accounts.of_address(from);
        let call_work = self.call_work();
        self.pending.ledger.begin_request(account, label, call_work);
    }

    /// Like `begin_request`, for a request that has arrived in a datagram.
    pub fn begin_datagram_request(&mut self, from: IpAddr, label: Label<'_>) {
        let account = self.pending.ledger.accounts.of_datagrams(from);
        let call_work = self.call_work();
        self.pending.ledger.begin_request(account, label, call_work);
    }

    /// Like `begin_request`, for work that the door does in its own context for the client of a
    /// connection. `account` comes from `Cx::account`.
    pub fn begin_request_for(&mut self, account: AccountId, label: Label<'_>) {
        let call_work = self.call_work();
        self.pending.ledger.begin_request(account, label, call_work);
    }

    /// Charges the rest of this call to the connection's client, but to none of its requests.
    #[inline]
    pub fn end_request(&mut self) {
        let account = self.account();
        let call_work = self.call_work();
        self.pending.ledger.end_request(account, call_work);
    }

    /// Sets the key of the current request, if it was not known at the request's start.
    pub fn set_request_key(&mut self, space: &'static KeySpace, key: &[u8]) {
        self.pending.ledger.set_key(space, key);
    }

    /// Assigns the current request and the connection to a user whose credentials the door has
    /// verified. `name` is called only if the user has no account. Operators see the name in logs
    /// and metrics, so it must not contain a secret.
    #[inline]
    pub fn set_client(&mut self, user: User, name: impl FnOnce() -> Vec<u8>) {
        self.pending.ledger.identify(&mut self.link.accounts, Some(user), name);
    }

    /// Returns the current request and the connection to the client's certificate or address. If
    /// each request has its own credentials, call this method for a request without valid ones.
    #[inline]
    pub fn reset_client(&mut self) {
        self.pending.ledger.identify(&mut self.link.accounts, None, Vec::new);
    }

    /// Keeps the current request open although it has no pending write, read or job. Call this
    /// method after each step of a request that the door continues in a later turn.
    pub fn suspend_request(&mut self, token: u64) {
        self.pending.ledger.suspend(self.conn, token);
    }

    /// Continues the request that was suspended with `token` on this connection.
    pub fn resume_request(&mut self, token: u64) {
        self.resume_request_for(self.account(), token);
    }

    /// Like `resume_request`. `account` pays if the edge no longer has the request.
    pub fn resume_request_for(&mut self, account: AccountId, token: u64) {
        let call_work = self.call_work();
        self.pending.ledger.resume(self.conn, token, account, call_work);
    }

    /// The account that the connection now belongs to.
    #[inline]
    pub fn account(&self) -> AccountId {
        self.pending.ledger.accounts.of_connection(&self.link.accounts)
    }

    /// The work of this call so far, plus that of the output which was buffered at its start.
    #[inline]
    fn call_work(&self) -> usize {
        self.meter.work() + Rate::TRANSFER.cost(self.link.unsent_bytes())
    }
}
