//! A replicated map. Its commands are `put KEY VALUE` and `delete KEY`, and its query is `get KEY`.

use std::process::ExitCode;

use quorate_engine::{
    App, ApplyContext, CountingAllocator, Meter, ReadError, RealmId, StateMachine, Table, TableKey,
};

/// The engine measures its memory through this allocator.
#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Identifies the map in the log and in checkpoints, so it must never change. The ids from 16 to
/// 255 are free.
const REALM: RealmId = RealmId(16);

fn main() -> ExitCode {
    App::new("map").state_machine::<Map>(REALM).run()
}

/// The type has no fields, because the engine keeps all state in tables.
struct Map;

impl StateMachine for Map {
    const TABLES: usize = 1;

    /// Runs on every member, so it must be deterministic. Bad input must get an error reply,
    /// because a panic would stop the whole cluster.
    fn apply(
        _: &ApplyContext,
        tables: &mut [Table],
        command: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) {
        let entries = &mut tables[0];
        let response = match split_word(command) {
            (b"put", arguments) => put(entries, arguments, meter),
            (b"delete", key) => delete(entries, key, meter),
            _ => "error: expected `put KEY VALUE` or `delete KEY`",
        };
        reply.extend_from_slice(response.as_bytes());
    }

    /// Runs only on the member that the client has asked.
    fn query(
        tables: &[Table],
        query: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), ReadError> {
        let (b"get", key) = split_word(query) else {
            reply.extend_from_slice(b"error: expected `get KEY`");
            return Ok(());
        };

        match tables[0].get(key, meter) {
            Some(value) => {
                reply.extend_from_slice(b"found ");
                reply.extend_from_slice(value);
            }
            None => reply.extend_from_slice(b"absent"),
        }
        Ok(())
    }

    /// Lets clients delete keys while the disks are full.
    fn adds_data(command: &[u8]) -> bool {
        !command.starts_with(b"delete ")
    }
}

fn put(entries: &mut Table, arguments: &[u8], meter: &Meter) -> &'static str {
    let (key, value) = split_word(arguments);
    let Ok(key) = TableKey::new(key) else { return "error: the key is too long" };

    entries.put(key, value, meter);
    "ok"
}

fn delete(entries: &mut Table, key: &[u8], meter: &Meter) -> &'static str {
    if entries.remove(key, meter) { "ok" } else { "absent" }
}

/// Returns the bytes before the first space, and those after it.
fn split_word(bytes: &[u8]) -> (&[u8], &[u8]) {
    match bytes.iter().position(|byte| *byte == b' ') {
        Some(space) => (&bytes[..space], &bytes[space + 1..]),
        None => (bytes, &[]),
    }
}
