//! The settings and resources of an event loop.

use std::net::{TcpListener, UdpSocket};
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::ports::Listener;
use quorate_observe::LoopCounters;

use crate::balancer::Balancer;
use crate::dir::DataDir;
use crate::waker::LoopWaker;

/// The maximum number of peer connections, outbound and inbound together. Client connections are
/// counted separately. The limit is ample, because each member needs only two connections, and
/// unauthenticated connections are closed after a few seconds.
pub const PEERS_MAX: usize = 512;

pub struct LoopSetup {
    pub listeners: Vec<(Listener, TcpListener)>,
    pub datagrams: Vec<(Listener, UdpSocket)>,
    /// The data directory, if the loop's stage group uses the disk.
    pub dir: Option<Arc<DataDir>>,
    pub waker: Arc<LoopWaker>,
    pub counters: Arc<LoopCounters>,
    /// Assigns client connections to the loops, and knows this loop's connection limit.
    pub balancer: Balancer,
    /// The number of receive buffers that all connections share. Must be a power of two.
    pub buffer_count: u16,
    pub dial_timeout: Nanos,
    /// How long the loop spins before it sleeps.
    pub busy_poll: Nanos,
}

impl LoopSetup {
    #[cfg(test)]
    pub(crate) fn limit_connections(&mut self, connections_max: usize) {
        self.balancer = Balancer::single(&self.waker, connections_max);
    }

    pub fn new(waker: Arc<LoopWaker>) -> LoopSetup {
        LoopSetup {
            listeners: Vec::new(),
            datagrams: Vec::new(),
            dir: None,
            balancer: Balancer::single(&waker, 10_000),
            waker,
            counters: Arc::default(),
            buffer_count: 128,
            busy_poll: Nanos(0),
            dial_timeout: Nanos::from_millis(1_000),
        }
    }
}
