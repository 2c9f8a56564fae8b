//! Accounts for the memory that a node holds on behalf of a client.

use std::ops::{Add, Sub};

/// Memory use in bytes, by category. Buffers are counted by capacity, and table entries by an
/// estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Requests that are partly received, queued, or waiting for their result.
    pub requests: usize,
    /// Responses that are being built, or that the client has not read.
    pub responses: usize,
    pub watches: usize,
    /// Queries that wait for a change before they respond.
    pub blocking_queries: usize,
}

impl Usage {
    pub fn total(&self) -> usize {
        self.requests + self.responses + self.watches + self.blocking_queries
    }
}

impl Add for Usage {
    type Output = Usage;

    fn add(self, other: Usage) -> Usage {
        Usage {
            requests: self.requests + other.requests,
            responses: self.responses + other.responses,
            watches: self.watches + other.watches,
            blocking_queries: self.blocking_queries + other.blocking_queries,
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
            blocking_queries: self.blocking_queries - other.blocking_queries,
        }
    }
}
