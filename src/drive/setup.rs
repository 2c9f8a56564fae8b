//! The settings and resources of an event loop.

use std::net::{TcpListener, UdpSocket};
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::ports::Listener;
use quorate_observe::LoopCounters;

use crate::bell::Doorbell;
use crate::dir::Dir;

/// The limit of connections with other nodes, dialled and accepted. Clients' connections do not count here. Each member needs
/// two, and those of strangers are closed after some seconds.
pub const PEERS_MAX: usize = 512;

pub struct Setup {
    pub listeners: Vec<(Listener, TcpListener)>,
    pub datagrams: Vec<(Listener, UdpSocket)>,
    /// Set for a station that uses the disk.
    pub dir: Option<Arc<Dir>>,
    pub bell: Arc<Doorbell>,
    pub counters: Arc<LoopCounters>,
    /// The maximum number of client connections.
    pub connections_max: usize,
    /// Receive buffers that all connections share; a power of two.
    pub buffers: u16,
    /// A dial that takes longer fails.
    pub dial_limit: Nanos,
}

impl Setup {
    pub fn new(bell: Arc<Doorbell>) -> Setup {
        Setup {
            listeners: Vec::new(),
            datagrams: Vec::new(),
            dir: None,
            bell,
            counters: Arc::default(),
            connections_max: 10_000,
            buffers: 128,
            dial_limit: Nanos::from_millis(1_000),
        }
    }
}
