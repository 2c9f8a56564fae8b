//! The memory that a client makes its node hold.

use std::ops::{Add, Sub};

/// Bytes by holder. Buffers count with their capacity, and entries of tables with an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Requests that are incomplete, or that wait for their turn or their result.
    pub requests: usize,
    /// Responses that are being built, or that the client has not read.
    pub responses: usize,
    pub watches: usize,
    /// Queries that wait for a change.
    pub parked: usize,
}

impl Usage {
    pub fn total(&self) -> usize {
        self.requests + self.responses + self.watches + self.parked
    }
}

impl Add for Usage {
    type Output = Usage;

    fn add(self, other: Usage) -> Usage {
        Usage {
            requests: self.requests + other.requests,
            responses: self.responses + other.responses,
            watches: self.watches + other.watches,
            parked: self.parked + other.parked,
        }
    }
}

impl Sub for Usage {
    type Output = Usage;

    fn sub(self, other: Usage) -> Usage {
        Usage {
            requests: self.requests - other.requests,
            responses: self.responses - other.responses,
            watches: self.watches - other.watches,
            parked: self.parked - other.parked,
        }
    }
}
