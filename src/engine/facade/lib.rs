//! Replicates your own state machine with the engine of quorate.
//!
//! You implement [`StateMachine`], and pass it to [`App`]. The result is a server for Linux with a
//! replicated log, checkpoints, repair of damaged disks, membership changes, backups, metrics, and
//! the operator's commands. You write no code for snapshots, sockets or threads.
//!
//! This is a complete replicated counter. `examples/map` has a map, with its manifest and a test.
//!
//! ```no_run
//! use std::process::ExitCode;
//!
//! use quorate_engine::{
//!     App, ApplyContext, CountingAllocator, Meter, ReadError, RealmId, StateMachine, Table,
//! };
//!
//! #[global_allocator]
//! static ALLOCATOR: CountingAllocator = CountingAllocator;
//!
//! struct Counter;
//!
//! impl StateMachine for Counter {
//!     const TABLES: usize = 1;
//!
//!     fn apply(
//!         _: &ApplyContext,
//!         tables: &mut [Table],
//!         command: &[u8],
//!         reply: &mut Vec<u8>,
//!         meter: &Meter,
//!     ) {
//!         if command != b"increment" {
//!             return reply.extend_from_slice(b"error: expected `increment`");
//!         }
//!
//!         let count = read_count(&tables[0], meter).saturating_add(1);
//!         tables[0].put(b"count", &count.to_le_bytes(), meter);
//!         reply.extend_from_slice(count.to_string().as_bytes());
//!     }
//!
//!     fn query(
//!         tables: &[Table],
//!         _: &[u8],
//!         reply: &mut Vec<u8>,
//!         meter: &Meter,
//!     ) -> Result<(), ReadError> {
//!         reply.extend_from_slice(read_count(&tables[0], meter).to_string().as_bytes());
//!         Ok(())
//!     }
//! }
//!
//! fn read_count(table: &Table, meter: &Meter) -> u64 {
//!     let bytes = table.get(b"count", meter).and_then(<[u8]>::first_chunk);
//!     bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
//! }
//!
//! fn main() -> ExitCode {
//!     App::new("counter").state_machine::<Counter>(RealmId(16)).run()
//! }
//! ```
//!
//! ```sh
//! counter dev --nodes 3 &      # three nodes on this machine; wait until it prints "ready"
//! counter command increment    # prints 1
//! counter query count          # prints 1
//! ```
//!
//! The engine owns the process. It counts memory with its allocator, handles the signals, and may
//! execute the program again to get huge pages. So `main` should do nothing but call [`App::run`].
//! The interface is not stable yet.
//!
//! # Rules for a state machine
//!
//! **Keep all state in the tables.** A member that restarts or falls behind gets only the tables
//! back. Read a [`Table`] with `get`, `contains`, `len`, `scan_prefix`, `ascend` and `descend`, and
//! change it with `put` and `remove`. Its methods for pages and checkpoints belong to the engine.
//! Do not replace or swap whole tables.
//!
//! **`apply` must be deterministic.** Every member applies every command, and applies it again if
//! it replays its log after a restart. Do not use clocks, random numbers, files, the network, the
//! environment, or the order of a hash map. [`ApplyContext`] has a time that is the same on all
//! members. They compare digests of their tables, and one that disagrees with a majority stops.
//!
//! **Do not panic.** A command is in the log before `apply` sees it. A panic in `apply` therefore
//! stops every member, and stops it again after each restart. The cluster is then down until you
//! start a corrected build on all members. A panic in `query` stops the member that has received
//! the query, and a client that retries takes it to the next member. Treat commands and queries as
//! untrusted input, and answer bad ones with an error in your own format.
//!
//! **Validate first, then write.** Queries never see half of a command, but there is no rollback.
//!
//! **Check the length of keys.** `Table::put` takes a [`TableKey`], and `TableKey::new` fails for a
//! key that is too long. Turn that error into a reply. Reading or removing such a key finds
//! nothing.
//!
//! **Split large values.** Transfers and backups may fail on a value that is larger than a command.
//!
//! **Pass the meter on.** Each read and write of a table charges the [`Meter`] of its request. A
//! query scans with [`Fallible::retry`], builds a long reply with `Meter::append`, and returns
//! their errors. If it takes too long for the event loop, it starts again on a worker thread.
//!
//! **Keep commands short.** One thread runs all commands of a member, and cannot interrupt them. A
//! command scans with `Table::required`, which never fails. Give each such scan a limit, and split
//! long work into several commands. The work on a meter must not decide what a command does.
//!
//! # Limits
//!
//! | what                    | limit                  | beyond it                             |
//! |-------------------------|------------------------|---------------------------------------|
//! | a command or a query    | 1 MiB, [`REQUEST_MAX`] | The request is refused.               |
//! | a key                   | 32 KiB, [`KEY_MAX`]    | `TableKey::new` fails.                |
//! | a command's reply       | 16 MiB, [`REPLY_MAX`]  | The client gets "reply too large".    |
//! | a query's work or reply | its meter              | The client gets "too expensive".      |
//! | tables                  | 128                    | The program does not compile.         |
//! | state machines          | 1                      | `App::state_machine` panics.          |
//! | all tables, in memory   | the machine's memory   | The node dies. It evicts no record.   |
//! | all tables, on disk     | the flag `--disk`      | Commands that add data are refused.   |
//!
//! # Running a cluster
//!
//! The program has the commands `format`, `serve`, `dev`, `status`, `member`, `snapshot` and more,
//! as described for quorate in `docs/operations.md`. Clients connect to the address in `--listen`.
//!
//! **All members must run the same state machine under the same [`RealmId`].** The log and the
//! checkpoints store that id. A member stops if it meets an id that it does not know. The ids from
//! 0 to 15 are reserved.
//!
//! **Rolling upgrades of a state machine are not supported yet**, because it has no version of its
//! own. To change `apply`, stop all members, and then start the new build on each. The new build
//! replays the end of the log, so it must apply every logged command as the old build did. Give new
//! behaviour a new command, and let no client send that command before the upgrade.
//!
//! **The port has no users and no permissions.** Any client may send any request, so the port
//! listens on `127.0.0.1:7430` by default. For other addresses, give the nodes `--tls-cert`,
//! `--tls-key` and `--tls-ca`. Clients then need a certificate; see [`Client::with_tls`]. On a
//! trusted network, you can pass `--plaintext` instead.
//!
//! # Clients
//!
//! [`Client`] sends one request at a time, and moves to another member when its own fails.
//!
//! ```no_run
//! use quorate_engine::{Client, ClientError};
//!
//! let mut client = Client::new(["127.0.0.1:7430", "127.0.0.1:7431", "127.0.0.1:7432"]);
//! match client.command("increment") {
//!     Ok(count) => println!("the count is {}", count.escape_ascii()),
//!     Err(ClientError::OutcomeUnknown { .. }) => println!("the count may have risen"),
//!     Err(ClientError::ReplyTooLarge) => println!("the count has risen"),
//!     Err(error) => println!("the count is unchanged: {error}"),
//! }
//! ```
//!
//! The engine applies each request at most once. But if a server dies before it responds, the
//! client cannot know whether its command was applied. **The client never repeats such a command,
//! because a counter could then count twice.** Repeat it yourself if that is harmless. For exactly
//! one execution, put a client id and a sequence number into each command. Let `apply` store the
//! last number and reply of each client in a second table, and return that reply for a repetition.
//!
//! # The wire format
//!
//! A client opens a TCP connection, and the server sends the four bytes `QSM1`. All frames in both
//! directions then have this layout, with little-endian numbers:
//!
//! ```text
//! 0 length of the body u32 | 4 code u8 | 5 id u64 | 13 body
//! ```
//!
//! | code | request      | guarantee                                                        |
//! |-----:|--------------|------------------------------------------------------------------|
//! |    1 | command      | It is durable on a majority before the response.                 |
//! |    2 | query        | It sees all commands that were acknowledged before it was sent.  |
//! |    3 | local query  | It sees the server's own state, which may be old.                |
//!
//! | code | response        | executed? | meaning                                           |
//! |-----:|-----------------|-----------|---------------------------------------------------|
//! |    0 | done            | yes       | The body is the state machine's reply.            |
//! |    1 | disk full       | no        | No majority has space for more data.              |
//! |    2 | too large       | no        | The server also closes the connection.            |
//! |    3 | no quorum       | no        | Try another server.                               |
//! |    4 | unknown kind    | no        | The request has none of the codes above.          |
//! |    5 | outcome unknown | perhaps   | The server has lost track of the command.         |
//! |    6 | too expensive   | no        | The server has given up on the query.             |
//! |    7 | reply too large | yes       | The server has discarded the command's reply.     |
//!
//! A command that has no response when its connection ends has an unknown outcome, too.
//!
//! A client may send many requests without waiting. It chooses their ids, and each response has the
//! id of its request, because responses may arrive in any order. The commands of one connection are
//! applied in the order in which they were sent, but one may fail while later ones succeed. A query
//! may or may not see a command that is still pending. A server with too many pending requests
//! stops reading, so a client must keep reading responses while it sends.

#[doc(inline)]
pub use {
    quorate_api::{ApplyContext, Exhausted, Meter, Rate, ReadError, RealmId},
    quorate_cli::state_machine::{Client, ClientError},
    quorate_cli::{App, CountingAllocator},
    quorate_state_machine::StateMachine,
    quorate_state_machine::wire::{REPLY_MAX, REQUEST_MAX},
    quorate_tables::access::{Access, AlwaysOk, Cursor, Fallible, Required},
    quorate_tables::table::KEY_MAX,
    quorate_tables::{Key, KeyTooLong, Table, TableKey},
    quorate_tls::TlsError,
};
