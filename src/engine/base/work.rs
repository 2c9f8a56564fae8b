//! Work accounting for the edge and apply stages. One unit is the time needed to write one byte of
//! a response.
//!
//! A [`Meter`](crate::meter::Meter) counts the work of each request. A stage ends its turn when the
//! sum reaches `TURN_BUDGET`. The search for expensive requests (`src/testing/search`) compares the
//! counted work with CPU time.

/// The units of work that a stage may do in one turn, which take about half a millisecond.
pub const TURN_BUDGET: usize = 1 << 20;

/// The fixed cost of one call into a client's session.
pub const CALL_COST: usize = 256;

/// The least that a command costs.
pub const COMMAND_COST: usize = 1 << 10;

/// The number of records that queries can visit within `TURN_BUDGET`.
pub const RECORDS_PER_TURN: usize = 5_000;

/// The cost of visiting one record in a query.
pub const RECORD_COST: usize = TURN_BUDGET / RECORDS_PER_TURN;

/// The cost of one blocking read from the disk, without its bytes.
pub const BLOCKING_READ_COST: usize = 64 << 10;
