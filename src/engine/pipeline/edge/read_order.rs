//! Keeps the reads of one connection in order.

/// Where a read is executed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    #[default]
    View,
    /// The read is tried again in a later turn.
    Wait,
    Apply,
}

/// The earlier reads of a connection, which a new read must not overtake.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOrder {
    /// The number of reads at the apply stage.
    pub forwarded_count: u32,
    /// The route of all reads that this turn has not served. It is `View` between turns.
    pub route: Route,
}
