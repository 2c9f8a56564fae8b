//! A state machine that gives each command the next number, its *ticket*. A command that is lost,
//! applied twice or applied out of order leaves a trace in the state.

use quorate_api::{ApplyContext, Meter, ReadError, RealmId};
use quorate_state_machine::StateMachine;
use quorate_tables::{Table, TableKey};

pub const REALM: RealmId = RealmId(16);

/// The query for the number of tickets. Any other query is the id of a command, and asks for that
/// command's ticket, or 0 if it has none.
pub const COUNT_QUERY: &[u8] = b"count";

/// Has one record, at `COUNT_QUERY`.
const COUNT: usize = 0;
/// Maps the id of each command to its ticket, its context and its padding.
const TICKETS: usize = 1;

pub struct Tickets;

impl StateMachine for Tickets {
    const TABLES: usize = 2;

    fn apply(
        ctx: &ApplyContext,
        tables: &mut [Table],
        command: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) {
        let ticket = tables[COUNT].get(COUNT_QUERY, meter).map_or(0, number) + 1;
        let count_key = TableKey::new(COUNT_QUERY).expect("the key is short");
        tables[COUNT].put(count_key, &ticket.to_le_bytes(), meter);

        // The record includes the context, so that the digests differ if a member has its own.
        let (id, padding) = command.split_first_chunk::<8>().expect("the clients send an id");
        let words = [ticket, ctx.index.0, ctx.wall_ms, ctx.ticks.0].map(u64::to_le_bytes);
        tables[TICKETS].put(id, &[words.as_flattened(), padding].concat(), meter);

        reply.extend_from_slice(&ticket.to_le_bytes());
    }

    fn query(
        tables: &[Table],
        query: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), ReadError> {
        let table = if query == COUNT_QUERY { COUNT } else { TICKETS };
        reply.extend_from_slice(&tables[table].get(query, meter).map_or(0, number).to_le_bytes());
        Ok(())
    }
}

/// Encodes a command. The padding spreads the records over more leaves.
pub fn command(id: u64, padding_len: usize) -> Vec<u8> {
    [&id.to_le_bytes()[..], &vec![0xa5; padding_len]].concat()
}

/// Decodes the number with which each record and each reply begins.
pub fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.first_chunk().expect("the bytes begin with a number"))
}
