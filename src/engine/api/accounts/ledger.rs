//! Assigns the work of an edge to clients and to requests.

use std::collections::BTreeMap;
use std::mem::{replace, take};
use std::sync::Arc;

use quorate_base::meter::Cost;
use quorate_base::work::TURN_BUDGET;
use quorate_base::{ConnId, Nanos, Rng};

use super::account::{Account, Tally};
use super::client::{ClientId, User};
use super::label::{KeySpace, Label, StoredLabel};
use super::requests::{LabelledRequests, RequestId};
use super::sketch::{KeySample, KeySketch};
use super::table::{AccountId, AccountTable, ConnectionAccounts};
use super::window::Window;

pub(super) const WORK_PER_MILLISECOND: u64 = 2 * TURN_BUDGET as u64;

/// The work of writing one byte of a command to the log, and of sending it to the other members.
/// The stages that do this have no meter.
pub const LOGGED_BYTE_COST: usize = 4;

/// A request with this much work is reported as expensive.
const EXPENSIVE_WORK: u64 = 10 * WORK_PER_MILLISECOND;

/// The maximum number of expensive requests that wait for `Ledger::take_expensive`.
const EXPENSIVE_REQUESTS_MAX: usize = 64;

/// Of the point requests that follow another in the same call, one in this many gets a label.
const POINT_REQUEST_WEIGHT: u32 = 64;

/// A suspended request ends if it is not resumed within this many periods of a `Window`.
const SUSPENDED_PERIODS_MAX: u64 = 5;

/// Says whom to charge for a pending write or read. The edge must pass each ticket to
/// `Ledger::begin_call` or `Ledger::release` exactly once. The default charges the node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ticket {
    account: AccountId,
    request: Option<RequestId>,
}

impl From<AccountId> for Ticket {
    #[inline]
    fn from(account: AccountId) -> Ticket {
        Ticket { account, request: None }
    }
}

#[derive(Clone, Debug)]
pub struct ExpensiveRequest {
    pub client: ClientId,
    pub client_name: Arc<str>,
    /// `None` for work outside a labelled request, such as the events of a watch.
    pub label: Option<StoredLabel>,
    pub work: u64,
}

impl ExpensiveRequest {
    /// The client has caused `work`. Adds it to `list` if it is expensive.
    #[inline]
    fn report(list: &mut Vec<Self>, account: &Account, label: Option<&StoredLabel>, work: u64) {
        let client = account.client();
        if work < EXPENSIVE_WORK || *client == ClientId::Node {
            return;
        }

        if list.len() < EXPENSIVE_REQUESTS_MAX {
            let client_name = account.name().clone();
            let label = label.cloned();
            list.push(ExpensiveRequest { client: *client, client_name, label, work });
        }
    }
}

/// The call into a door that is running.
#[derive(Debug, Default)]
struct Call {
    /// Who pays for the work from `settled_work` on.
    ticket: Ticket,
    /// The `call_work` up to which the work is charged.
    settled_work: usize,
    /// Whether a request without a label has begun, and is not counted yet. A request with a label
    /// is counted at its end, when its user is known.
    has_uncounted_request: bool,
    has_point_request: bool,
}

/// The latest charges to one account, which are not added to it yet. Consecutive charges mostly go
/// to the same account, so this saves a lookup for each.
#[derive(Debug, Default)]
struct Unposted {
    account: AccountId,
    work: u64,
    requests: u64,
}

/// At any time, one ticket pays for the work of the edge. A call into a door begins with the ticket
/// of its connection or of its result, and each request that the door begins replaces the ticket.
///
/// The argument `call_work` grows with the work of the running call. Only its differences count.
#[derive(Debug)]
pub struct Ledger {
    pub accounts: AccountTable,
    unposted: Unposted,
    call: Call,
    /// The number of point requests up to the next one that gets a label.
    requests_until_label: u64,
    requests: LabelledRequests,
    /// The requests that a door continues in a later turn, by connection and the door's token.
    suspended: BTreeMap<(ConnId, u64), (Ticket, Window)>,
    sketch: KeySketch,
    expensive: Vec<ExpensiveRequest>,
    rng: Rng,
}

/// Methods for the edge.
impl Ledger {
    /// `seed` decides which requests are sampled.
    pub fn new(seed: u64) -> Ledger {
        let mut rng = Rng::new(seed);
        Ledger {
            accounts: AccountTable::new(),
            unposted: Unposted::default(),
            call: Call::default(),
            requests_until_label: 0,
            requests: LabelledRequests::default(),
            suspended: BTreeMap::new(),
            sketch: KeySketch::new(rng.fork()),
            expensive: Vec::new(),
            rng,
        }
    }

    /// Call this method before the first charge at a new time.
    #[inline]
    pub fn set_time(&mut self, now: Nanos) {
        if now >= self.accounts.window().end() {
            self.begin_period(Window::at(now));
        }
    }

    #[cold]
    fn begin_period(&mut self, window: Window) {
        self.flush();
        self.sketch.begin_period(window.periods_since(self.accounts.window()));
        self.accounts.set_window(window);

        // A door does not report that a client has cancelled its long request.
        for (key, (ticket, suspended_in)) in take(&mut self.suspended) {
            if window.periods_since(suspended_in) > SUSPENDED_PERIODS_MAX {
                self.release(ticket);
            } else {
                self.suspended.insert(key, (ticket, suspended_in));
            }
        }
    }

    #[inline]
    pub fn begin_call(&mut self, ticket: Ticket, call_work: usize) {
        debug_assert!(self.call.ticket.request.is_none(), "the previous call has not ended");
        self.call = Call { ticket, settled_work: call_work, ..Call::default() };
    }

    #[inline]
    pub fn end_call(&mut self, call_work: usize) {
        self.switch_to(Ticket::default(), call_work);
    }

    /// Charges work that was done outside a call, or on another thread.
    #[inline]
    pub fn charge(&mut self, ticket: Ticket, work: usize) {
        self.post(ticket, work as u64, 0);
    }

    /// Brings the accounts up to date. Call this method before reading their tallies.
    pub fn flush(&mut self) {
        let Unposted { account, work, requests } = take(&mut self.unposted);
        self.accounts.charge(account, Tally { work, requests, ..Tally::default() });
    }

    /// Charges the data that a write has added and that cannot be evicted.
    #[inline]
    pub fn charge_data(&mut self, ticket: Ticket, cost: Cost) {
        if cost.unevictable_bytes != 0 || cost.result_bytes != 0 {
            self.accounts.add_data(ticket.account, cost);
        }
    }

    /// The account that a ticket charges.
    #[inline]
    pub(crate) fn account(&self, ticket: Ticket) -> &Account {
        self.accounts.get(ticket.account)
    }

    /// Releases a ticket that no call needs.
    #[inline]
    pub fn release(&mut self, ticket: Ticket) {
        if let Some(id) = ticket.request {
            self.release_request(id);
        }
    }

    /// The samples of the current `Window`.
    pub fn samples(&self) -> impl Iterator<Item = &KeySample> {
        self.sketch.samples()
    }

    /// Takes the expensive requests that have ended since the last call.
    pub fn take_expensive(&mut self) -> Vec<ExpensiveRequest> {
        take(&mut self.expensive)
    }
}

/// Methods for `Cx`, which documents them.
impl Ledger {
    pub(crate) fn begin_request(&mut self, account: AccountId, label: Label<'_>, call_work: usize) {
        self.begin_labelled(account, label, 1, call_work);
    }

    /// A point request is cheap only if it shares its system calls with others. So the first in a
    /// call always gets a label, and the keys of a client with few requests are exact.
    #[inline]
    pub(crate) fn begin_point_request<'a>(
        &mut self,
        account: AccountId,
        label: impl FnOnce() -> Label<'a>,
        call_work: usize,
    ) {
        let is_first = !replace(&mut self.call.has_point_request, true);
        if is_first {
            return self.begin_labelled(account, label(), 1, call_work);
        }
        if self.requests_until_label == 0 {
            // The gap is random, so that it cannot coincide with a pattern in a client's keys.
            self.requests_until_label = self.rng.below(2 * u64::from(POINT_REQUEST_WEIGHT) - 1);
            return self.begin_labelled(account, label(), POINT_REQUEST_WEIGHT, call_work);
        }

        self.requests_until_label -= 1;
        self.switch_to(account.into(), call_work);
        self.call.has_uncounted_request = true;
    }

    #[inline]
    pub(crate) fn end_request(&mut self, account: AccountId, call_work: usize) {
        self.switch_to(account.into(), call_work);
    }

    pub(crate) fn set_key(&mut self, space: &'static KeySpace, key: &[u8]) {
        if let Some(id) = self.call.ticket.request {
            self.requests.get_mut(id).label.set_key(space, key);
        }
    }

    #[inline]
    pub(crate) fn identify(
        &mut self,
        connection: &mut ConnectionAccounts,
        user: Option<User>,
        name: impl FnOnce() -> Vec<u8>,
    ) {
        match user {
            Some(user) => self.accounts.assign(connection, ClientId::User(user), name),
            None => self.accounts.unassign(connection),
        }

        let account = self.accounts.of_connection(connection);
        self.call.ticket.account = account;
        if let Some(id) = self.call.ticket.request {
            self.requests.get_mut(id).account = account;
        }
    }

    /// A ticket for a write or a read of the current request.
    #[inline]
    pub(crate) fn issue_ticket(&mut self) -> Ticket {
        if let Some(id) = self.call.ticket.request {
            self.requests.add_ticket(id);
        }
        self.call.ticket
    }

    pub(crate) fn suspend(&mut self, conn: ConnId, token: u64) {
        // Only labelled requests are kept, because their number is bounded.
        if self.call.ticket.request.is_none() {
            return;
        }

        let entry = (self.issue_ticket(), self.accounts.window());
        if let Some((replaced, _)) = self.suspended.insert((conn, token), entry) {
            self.release(replaced);
        }
    }

    /// `account` pays if no such request is suspended.
    pub(crate) fn resume(
        &mut self,
        conn: ConnId,
        token: u64,
        account: AccountId,
        call_work: usize,
    ) {
        let entry = self.suspended.remove(&(conn, token));
        self.switch_to(entry.map_or(account.into(), |(ticket, _)| ticket), call_work);
    }
}

impl Ledger {
    #[inline(never)]
    fn begin_labelled(
        &mut self,
        account: AccountId,
        label: Label<'_>,
        weight: u32,
        call_work: usize,
    ) {
        self.switch_to(account.into(), call_work);
        self.call.ticket.request = self.requests.open(account, label, weight);
        self.call.has_uncounted_request = self.call.ticket.request.is_none();
    }

    /// Charges the work so far to the current ticket, and replaces that ticket.
    #[inline(always)]
    fn switch_to(&mut self, next_ticket: Ticket, call_work: usize) {
        let ticket = replace(&mut self.call.ticket, next_ticket);
        let work = call_work.saturating_sub(replace(&mut self.call.settled_work, call_work));
        let requests = u64::from(take(&mut self.call.has_uncounted_request));

        self.post(ticket, work as u64, requests);
        self.release(ticket);
    }

    #[inline(always)]
    fn post(&mut self, ticket: Ticket, work: u64, requests: u64) {
        if ticket != self.unposted.account.into() || work >= EXPENSIVE_WORK {
            self.prepare_post(ticket, work);
        }

        self.unposted.work += work;
        self.unposted.requests += requests;
    }

    /// Switches to the ticket's account, and adds the work to its labelled request.
    #[inline(never)]
    fn prepare_post(&mut self, ticket: Ticket, work: u64) {
        if ticket.account != self.unposted.account {
            self.flush();
            self.unposted.account = ticket.account;
        }

        match ticket.request {
            Some(id) => self.requests.get_mut(id).work += work,
            None => {
                let account = self.accounts.get(ticket.account);
                ExpensiveRequest::report(&mut self.expensive, account, None, work);
            }
        }
    }

    fn release_request(&mut self, id: RequestId) {
        let Some(request) = self.requests.remove_ticket(id) else { return };
        let label = &request.label;

        self.accounts.charge(request.account, Tally { requests: 1, ..Tally::default() });
        self.sketch.offer(request.account, label, request.work * u64::from(request.weight));

        let account = self.accounts.get(request.account);
        ExpensiveRequest::report(&mut self.expensive, account, Some(label), request.work);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static KEYS: KeySpace = KeySpace { protocol: "toy", kind: "key" };
    const CONN: ConnId = ConnId { slot: 0, generation: 0 };
    const EXPENSIVE: usize = EXPENSIVE_WORK as usize;

    /// A ledger with one connection, and a call for it that has begun.
    fn begin() -> (Ledger, ConnectionAccounts, AccountId) {
        let mut ledger = Ledger::new(1);
        let connection = ledger.accounts.connect([10, 0, 0, 7].into(), None);
        let account = ledger.accounts.of_connection(&connection);
        ledger.begin_call(account.into(), 0);
        (ledger, connection, account)
    }

    fn total(ledger: &mut Ledger, account: AccountId) -> Tally {
        ledger.flush();
        ledger.accounts.get(account).total()
    }

    fn work_by_key(ledger: &Ledger) -> Vec<(String, u64)> {
        ledger.samples().map(|sample| (sample.label.key_text(), sample.work)).collect()
    }

    #[test]
    fn each_pipelined_request_gets_its_own_work_from_all_stages() {
        let (mut ledger, _, account) = begin();
        ledger.begin_request(account, KEYS.label("list", b"/a"), 1);
        let list = ledger.issue_ticket();
        ledger.begin_request(account, KEYS.label("put", b"/b"), 11);
        let put = ledger.issue_ticket();
        ledger.end_call(31);

        for (ticket, work) in [(put, 100), (list, EXPENSIVE)] {
            ledger.charge(ticket, work);
            ledger.begin_call(ticket, 0);
            ledger.end_call(1000);
        }

        let list_work = EXPENSIVE_WORK + 1010;
        assert_eq!(work_by_key(&ledger), [("/b".into(), 1120), ("/a".into(), list_work)]);
        let tally = total(&mut ledger, account);
        assert_eq!((tally.work, tally.requests), (list_work + 1121, 2));

        let [expensive] = &ledger.take_expensive()[..] else { panic!("not exactly one") };
        assert_eq!(expensive.label.as_ref().unwrap().operation(), "list");
        assert_eq!((&*expensive.client_name, expensive.work), ("10.0.0.7", list_work));
        assert_eq!(ledger.requests.open_count(), 0);
    }

    #[test]
    fn few_pipelined_point_requests_get_a_label_but_all_are_charged() {
        let (mut ledger, _, account) = begin();
        let mut label_count = 0;
        for number in 0..16_000 {
            let label = || {
                label_count += 1;
                KEYS.label("get", b"/a")
            };
            ledger.begin_point_request(account, label, number * 10);
        }
        ledger.end_call(160_000);

        let tally = total(&mut ledger, account);
        assert_eq!((tally.work, tally.requests), (160_000, 16_000));
        assert!((200..300).contains(&label_count), "{label_count}");
        let estimate: u64 = ledger.samples().map(|sample| sample.work).sum();
        assert!((110_000..210_000).contains(&estimate), "{estimate}");
    }

    #[test]
    fn users_on_one_connection_pay_for_their_own_requests() {
        let (mut ledger, mut connection, address) = begin();
        let mut tickets = Vec::new();
        for user in [Some(1), Some(2), None] {
            let account = ledger.accounts.of_connection(&connection);
            ledger.begin_request(account, KEYS.label("put", b"/a"), 0);
            ledger.identify(&mut connection, user.map(|id| User::new("toy user", id)), Vec::new);
            tickets.push(ledger.issue_ticket());
        }
        ledger.end_call(0);
        ledger.accounts.disconnect(&mut connection);

        for (ticket, work) in tickets.iter().zip([1, 20, 300]) {
            ledger.charge(*ticket, work);
            ledger.release(*ticket);
        }
        let totals = tickets.iter().map(|ticket| total(&mut ledger, ticket.account));
        let totals: Vec<_> = totals.map(|total| (total.work, total.requests)).collect();
        assert_eq!(totals, [(1, 1), (20, 1), (300, 1)]);
        assert_eq!(tickets[2].account, address);
    }

    #[test]
    fn the_slices_of_a_request_add_up_even_if_it_is_abandoned() {
        let (mut ledger, _, account) = begin();
        ledger.begin_request(account, KEYS.label("scan", b"/a"), 0);
        ledger.suspend(CONN, 5);
        ledger.end_call(0);

        for _ in 0..4 {
            ledger.begin_call(account.into(), 0);
            ledger.resume(CONN, 5, account, 0);
            ledger.suspend(CONN, 5);
            ledger.end_call(EXPENSIVE / 2);
        }
        assert!(ledger.take_expensive().is_empty());

        ledger.set_time(Nanos::from_millis(60_000));
        assert_eq!(ledger.take_expensive()[0].work, 2 * EXPENSIVE_WORK);
        assert_eq!((ledger.requests.open_count(), ledger.suspended.len()), (0, 0));
    }

    #[test]
    fn a_full_table_of_requests_hides_no_cost() {
        let (mut ledger, _, account) = begin();
        let issue = |_| {
            ledger.begin_request(account, KEYS.label("list", b"/a"), 0);
            ledger.issue_ticket()
        };
        let last_ticket = *Vec::from_iter((0..5000).map(issue)).last().unwrap();
        ledger.end_call(0);
        assert!(ledger.requests.open_count() < 5000);

        ledger.charge(last_ticket, EXPENSIVE);
        assert_eq!(total(&mut ledger, account).work, EXPENSIVE_WORK);
        assert!(ledger.take_expensive()[0].label.is_none());
    }
}
