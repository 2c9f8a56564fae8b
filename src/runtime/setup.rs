//! The settings and resources of an event loop.

use std::net::{TcpListener, UdpSocket};
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::ports::Listener;
use quorate_observe::LoopCounters;

use crate::dir::DataDir;
use crate::waker::LoopWaker;

/// The maximum number of peer connections, outbound and inbound together. Client connections are counted separately. The limit is
/// ample, because each member needs only two connections, and unauthenticated connections are closed after a few seconds.
pub const PEERS_MAX: usize = 512;

pub struct LoopSetup {
    pub listeners: Vec<(Listener, TcpListener)>,
    pub datagrams: Vec<(Listener, UdpSocket)>,
    /// The data directory, if the loop's stage group uses the disk.
    pub dir: Option<Arc<DataDir>>,
    pub waker: Arc<LoopWaker>,
    pub counters: Arc<LoopCounters>,
    /// The maximum number of client connections.
    pub connections_max: usize,
    /// The number of receive buffers that all connections share. Must be a power of two.
    pub buffer_count: u16,
    pub dial_timeout: Nanos,
}

impl LoopSetup {
    pub fn new(waker: Arc<LoopWaker>) -> LoopSetup {
        LoopSetup {
            listeners: Vec::new(),
            datagrams: Vec::new(),
            dir: None,
            waker,
            counters: Arc::default(),
            connections_max: 10_000,
            buffer_count: 128,
            dial_timeout: Nanos::from_millis(1_000),
        }
    }
}
