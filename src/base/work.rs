//! The unit in which the edge and apply stages count their work: the time it takes to write one byte of a response.
//!
//! A stage ends its turn when it has counted `TURN`. The cost search compares these counts with CPU time.

/// The budget of one turn: about half a millisecond.
pub const TURN: usize = 1 << 20;

/// One call of a session.
pub const CALL: usize = 256;

/// Applying one small command.
pub const COMMAND: usize = 1 << 10;

/// The number of records that queries can visit within one budget.
pub const RECORDS_PER_TURN: usize = 5_000;

/// Visiting one record for a query.
pub const RECORD: usize = TURN / RECORDS_PER_TURN;
