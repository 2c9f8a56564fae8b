//! The accounts of one edge.

use std::collections::BTreeMap;
use std::mem::{replace, take};
use std::net::IpAddr;

use quorate_base::Identity;
use quorate_base::meter::Cost;

use super::account::{Account, Tally};
use super::client::ClientId;
use super::window::Window;

/// The maximum number of accounts that no connection refers to.
const IDLE_ACCOUNTS_MAX: usize = 4096;

/// An eviction compares this many idle accounts, and removes the one with the least recent work. A
/// flood of new identities therefore does not erase the account of a heavy client.
const EVICTION_CANDIDATES: usize = 8;

/// The slots of the two accounts that always exist.
const NODE_SLOT: u32 = 0;
const OTHERS_SLOT: u32 = 1;

/// Refers to an account. Once the account is evicted, the id refers to `ClientId::Others`. The
/// default is the account of the node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccountId {
    slot: u32,
    generation: u32,
}

/// The accounts of one connection, which are not evicted while it is open. The default belongs to
/// the node itself.
#[derive(Debug, Default)]
pub struct ConnectionAccounts {
    /// The slot for the connection's certificate or address.
    base: u32,
    /// The slot for the connection's user, or `base` if it has none.
    current: u32,
    /// The connection's part of the current account's memory.
    memory_bytes: u32,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    /// How often `ConnectionAccounts` refer to this slot.
    pin_count: u32,
    /// The position in `AccountTable::idle_slots`, if the slot is listed there.
    idle_position: u32,
    /// An evicted account stays in its slot until the slot is reused.
    account: Account,
}

/// Finds an account by its client once, and by its slot after that.
#[derive(Debug)]
pub struct AccountTable {
    slots: Vec<Slot>,
    slot_by_client: BTreeMap<ClientId, u32>,
    free_slots: Vec<u32>,
    /// The accounts that may be evicted, in no particular order.
    idle_slots: Vec<u32>,
    /// The position in `idle_slots` at which the next eviction begins.
    next_candidate: usize,
    window: Window,
}

impl AccountTable {
    pub(super) fn new() -> AccountTable {
        let window = Window::default();
        let permanent_slot = |client| {
            let account = Account::new(client, b"", window);
            Slot { generation: 0, pin_count: 0, idle_position: 0, account }
        };

        AccountTable {
            slots: [ClientId::Node, ClientId::Others].map(permanent_slot).into(),
            slot_by_client: BTreeMap::new(),
            free_slots: Vec::new(),
            idle_slots: Vec::new(),
            next_candidate: 0,
            window,
        }
    }

    pub fn window(&self) -> Window {
        self.window
    }

    pub(super) fn set_window(&mut self, window: Window) {
        self.window = window;
    }

    /// The number of slots, including the empty ones. It never shrinks.
    pub fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// The account in a slot, unless the slot is empty.
    pub fn at_slot(&self, index: usize) -> Option<&Account> {
        let slot = &self.slots[index];
        let is_used = is_permanent(index as u32)
            || slot.pin_count > 0
            || self.idle_slots.get(slot.idle_position as usize) == Some(&(index as u32));
        is_used.then_some(&slot.account)
    }

    #[inline]
    pub fn get(&self, id: AccountId) -> &Account {
        &self.slots[self.slot_of(id)].account
    }

    #[inline]
    pub fn charge(&mut self, id: AccountId, cost: Tally) {
        let slot = self.slot_of(id);
        self.slots[slot].account.charge(self.window, cost);
    }

    /// The node itself and the evicted clients have no quota, so their data is not counted.
    pub(super) fn add_data(&mut self, id: AccountId, cost: Cost) {
        let slot = self.slot_of(id);
        if !is_permanent(slot as u32) {
            self.slots[slot].account.add_data(cost);
        }
    }

    #[inline]
    fn slot_of(&self, id: AccountId) -> usize {
        let is_valid = self.slots[id.slot as usize].generation == id.generation;
        (if is_valid { id.slot } else { OTHERS_SLOT }) as usize
    }

    #[inline]
    fn id_of(&self, slot: u32) -> AccountId {
        AccountId { slot, generation: self.slots[slot as usize].generation }
    }

    /// The account for the connections from `address` that have no credentials.
    pub(crate) fn of_address(&mut self, address: IpAddr) -> AccountId {
        let slot = self.find_or_open(ClientId::address(address), Vec::new);
        self.id_of(slot)
    }

    /// The account for the datagrams from `address`.
    pub(crate) fn of_datagrams(&mut self, address: IpAddr) -> AccountId {
        let slot = self.find_or_open(ClientId::datagrams(address), Vec::new);
        self.id_of(slot)
    }

    /// Charges the traffic of datagrams from or to `address`.
    pub fn charge_datagrams(&mut self, address: IpAddr, cost: Tally) {
        let id = self.of_datagrams(address);
        self.charge(id, cost);
    }
}

/// Connections.
impl AccountTable {
    /// Assigns a new connection to its certificate, or else to its address.
    pub fn connect(&mut self, address: IpAddr, identity: Option<&Identity>) -> ConnectionAccounts {
        let slot = match identity.map(|identity| &identity.subject) {
            Some(subject) if !subject.is_empty() => {
                self.find_or_open(ClientId::certificate(subject), || subject.clone().into())
            }
            _ => self.find_or_open(ClientId::address(address), Vec::new),
        };

        // One pin is for `base`, and one for `current`.
        self.pin(slot);
        self.pin(slot);
        self.slots[slot as usize].account.add_connection(0);
        ConnectionAccounts { base: slot, current: slot, memory_bytes: 0 }
    }

    pub fn disconnect(&mut self, connection: &mut ConnectionAccounts) {
        let ConnectionAccounts { base, current, memory_bytes } = take(connection);
        if is_permanent(base) {
            return;
        }

        self.slots[current as usize].account.remove_connection(memory_bytes);
        self.unpin(current);
        self.unpin(base);
    }

    /// The account that the connection now belongs to.
    #[inline]
    pub fn of_connection(&self, connection: &ConnectionAccounts) -> AccountId {
        self.id_of(connection.current)
    }

    #[inline]
    pub fn charge_connection(&mut self, connection: &ConnectionAccounts, cost: Tally) {
        self.slots[connection.current as usize].account.charge(self.window, cost);
    }

    /// Records how much memory the node holds for a connection.
    #[inline]
    pub fn set_memory(&mut self, connection: &mut ConnectionAccounts, bytes: usize) {
        let new_bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let old_bytes = replace(&mut connection.memory_bytes, new_bytes);
        self.slots[connection.current as usize].account.replace_memory(old_bytes, new_bytes);
    }

    /// Assigns a connection to `client`. `name` is called only if the client has no account.
    #[inline]
    pub(super) fn assign(
        &mut self,
        connection: &mut ConnectionAccounts,
        client: ClientId,
        name: impl FnOnce() -> Vec<u8>,
    ) {
        if *self.slots[connection.current as usize].account.client() != client {
            let slot = self.find_or_open(client, name);
            self.move_connection(connection, slot);
        }
    }

    /// Returns a connection to its certificate or address.
    #[inline]
    pub(super) fn unassign(&mut self, connection: &mut ConnectionAccounts) {
        if connection.current != connection.base {
            self.move_connection(connection, connection.base);
        }
    }

    fn move_connection(&mut self, connection: &mut ConnectionAccounts, new_slot: u32) {
        // A door's own context never disconnects, so it must not pin an account.
        if is_permanent(connection.base) {
            return;
        }

        let old_slot = replace(&mut connection.current, new_slot);
        self.slots[old_slot as usize].account.remove_connection(connection.memory_bytes);
        self.slots[new_slot as usize].account.add_connection(connection.memory_bytes);

        self.pin(new_slot);
        self.unpin(old_slot);
    }
}

/// Opening and evicting accounts.
impl AccountTable {
    fn find_or_open(&mut self, client: ClientId, name: impl FnOnce() -> Vec<u8>) -> u32 {
        match self.slot_by_client.get(&client) {
            Some(&slot) => slot,
            None => self.open(Account::new(client, &name(), self.window)),
        }
    }

    fn open(&mut self, account: Account) -> u32 {
        let client = *account.client();
        let slot = match self.free_slots.pop() {
            Some(slot) => {
                self.slots[slot as usize].account = account;
                slot
            }
            None => {
                self.slots.push(Slot { generation: 0, pin_count: 0, idle_position: 0, account });
                self.slots.len() as u32 - 1
            }
        };

        self.slot_by_client.insert(client, slot);
        self.add_idle(slot);
        slot
    }

    fn pin(&mut self, slot: u32) {
        if self.slots[slot as usize].pin_count == 0 {
            self.remove_idle(slot);
        }
        self.slots[slot as usize].pin_count += 1;
    }

    fn unpin(&mut self, slot: u32) {
        self.slots[slot as usize].pin_count -= 1;
        if self.slots[slot as usize].pin_count == 0 {
            self.add_idle(slot);
        }
    }

    fn add_idle(&mut self, slot: u32) {
        if self.idle_slots.len() == IDLE_ACCOUNTS_MAX {
            self.evict();
        }
        self.slots[slot as usize].idle_position = self.idle_slots.len() as u32;
        self.idle_slots.push(slot);
    }

    fn remove_idle(&mut self, slot: u32) {
        let position = self.slots[slot as usize].idle_position;
        self.idle_slots.swap_remove(position as usize);
        if let Some(&moved_slot) = self.idle_slots.get(position as usize) {
            self.slots[moved_slot as usize].idle_position = position;
        }
    }

    /// Removes an idle account. Its recent cost moves to `ClientId::Others`, so that a flood of
    /// identities still appears in reports.
    fn evict(&mut self) {
        let recent_cost = |slot: u32| self.slots[slot as usize].account.recent(self.window);
        let candidates = &self.idle_slots[self.next_candidate..][..EVICTION_CANDIDATES];
        let cheapest = candidates.iter().min_by_key(|slot| recent_cost(**slot).work);
        let slot = *cheapest.expect("there are candidates");
        let cost = recent_cost(slot);
        self.next_candidate = (self.next_candidate + EVICTION_CANDIDATES) % IDLE_ACCOUNTS_MAX;

        self.slots[OTHERS_SLOT as usize].account.charge(self.window, cost);
        self.remove_idle(slot);
        self.free_slots.push(slot);

        let evicted = &mut self.slots[slot as usize];
        evicted.generation = evicted.generation.wrapping_add(1);
        self.slot_by_client.remove(evicted.account.client());
    }
}

fn is_permanent(slot: u32) -> bool {
    matches!(slot, NODE_SLOT | OTHERS_SLOT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::User;

    fn address(number: u32) -> IpAddr {
        IpAddr::from(number.to_be_bytes())
    }

    fn work(work: u64) -> Tally {
        Tally { work, ..Tally::default() }
    }

    fn accounts(table: &AccountTable) -> impl Iterator<Item = &Account> {
        (0..table.slot_count()).filter_map(|slot| table.at_slot(slot))
    }

    #[test]
    fn a_flood_of_identities_is_bounded_and_spares_heavy_and_connected_clients() {
        let mut table = AccountTable::new();
        let connection = table.connect(address(1), None);
        let heavy = table.of_datagrams(address(2));
        let light = table.of_datagrams(address(3));
        table.charge(heavy, work(1000));

        for number in 10..20_010 {
            let id = table.of_datagrams(address(number));
            table.charge(id, work(1));
        }

        assert!(table.slot_count() <= IDLE_ACCOUNTS_MAX + 4);
        assert_eq!(table.slot_by_client.len(), IDLE_ACCOUNTS_MAX + 1);
        assert_eq!(&**table.get(heavy).name(), "udp 0.0.0.2");
        assert_eq!(&**table.get(table.of_connection(&connection)).name(), "0.0.0.1");
        assert_eq!(*table.get(light).client(), ClientId::Others, "an old id charges no new client");
        assert_eq!(accounts(&table).map(|account| account.total().work).sum::<u64>(), 21_000);
    }

    #[test]
    fn memory_follows_the_connection_and_costs_outlive_it() {
        let mut table = AccountTable::new();
        let mut connection = table.connect(address(1), None);
        let by_address = table.of_connection(&connection);
        table.set_memory(&mut connection, 500);

        let user = ClientId::User(User::new("toy user", 7));
        table.assign(&mut connection, user, || b"ann".to_vec());
        table.charge_connection(&connection, work(9));
        let by_user = table.of_connection(&connection);
        let holdings = |table: &AccountTable| {
            let accounts = [by_address, by_user].map(|id| table.get(id));
            accounts.map(|account| (account.connection_count(), account.memory_bytes()))
        };
        assert_eq!(holdings(&table), [(0, 0), (1, 500)]);

        table.unassign(&mut connection);
        assert_eq!(holdings(&table), [(1, 500), (0, 0)]);

        table.disconnect(&mut connection);
        assert_eq!(holdings(&table), [(0, 0), (0, 0)]);
        assert_eq!(table.idle_slots.len(), 2);
        assert_eq!(&**table.get(by_user).name(), "toy user ann");
        assert_eq!(table.get(by_user).total().work, 9);
    }

    #[test]
    fn forged_datagrams_do_not_charge_the_connections_of_an_address() {
        let mut table = AccountTable::new();
        let connection = table.connect(address(1), None);
        assert_ne!(table.of_datagrams(address(1)), table.of_connection(&connection));
    }
}
