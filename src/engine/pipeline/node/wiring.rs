//! Creates the channels between the stages.

use std::sync::Arc;

use quorate_base::channel::{
    ChannelWaker, DepthFn, Rx, Tx, channel, channel_with_waker, limit_bytes,
};
use quorate_checkpoint::CheckpointChannels;
use quorate_checkpoint::message::{StateEvent, StateRequest};
use quorate_wal::message::{WalIn, WalOut};

use crate::account::MemoryAccount;
use crate::apply::ApplyChannels;
use crate::edge::EdgeChannels;
use crate::layout::{Endpoint, Stage};
use crate::message::{AdminRequest, AdminResponse, EdgeOut};
use crate::order::{ChannelPair, OrderChannels};
use crate::peer::{PeerIn, PeerOut};

// Channel capacities, in messages. A message holds one turn's output, so a stage can run this many
// turns ahead of the next stage.
const WAL_CHANNEL_CAPACITY: usize = 4096;
const TO_APPLY_CAPACITY: usize = 256;
const FROM_APPLY_CAPACITY: usize = 1024;
const TO_PEER_CAPACITY: usize = 256;
const FROM_PEER_CAPACITY: usize = 1024;
const FROM_EDGE_CAPACITY: usize = 64;
const TO_EDGE_CAPACITY: usize = 1024;
const CHECKPOINT_CHANNEL_CAPACITY: usize = 256;
const ADMIN_CHANNEL_CAPACITY: usize = 16;

/// The checkpoint stage reads no more leaves while this many bytes of them wait for the apply
/// stage.
const LOADED_BYTES_MAX: usize = 2 << 20;

const ORDER: Endpoint = Endpoint::Stage(Stage::Order);
const WAL: Endpoint = Endpoint::Stage(Stage::Wal);
const APPLY: Endpoint = Endpoint::Stage(Stage::Apply);
const CHECKPOINT: Endpoint = Endpoint::Stage(Stage::Checkpoint);
const PEER: Endpoint = Endpoint::Stage(Stage::Peer);

/// The admin port's ends of the channels to and from the order stage.
pub struct AdminChannels {
    pub requests: Tx<(u64, AdminRequest)>,
    pub responses: Rx<(u64, AdminResponse)>,
    /// The name ("sender_receiver") and the depth of each channel between stages.
    pub depths: Vec<(String, DepthFn)>,
}

/// The ends of all channels, by the stage that gets them.
pub struct Wiring {
    pub order: OrderChannels,
    pub wal: ChannelPair<WalOut, WalIn>,
    pub apply: ApplyChannels,
    pub checkpoint: CheckpointChannels,
    pub peer: ChannelPair<PeerOut, PeerIn>,
    pub edges: Vec<EdgeChannels>,
    pub admin: AdminChannels,
}

impl Wiring {
    /// See `CoreStages::with_wakers` for `waker`.
    pub fn new(
        edge_count: usize,
        client_bytes: usize,
        waker: impl Fn(Endpoint, Endpoint) -> Arc<dyn ChannelWaker>,
    ) -> Wiring {
        let mut factory = ChannelFactory { waker, depths: Vec::new() };
        let (order_wal, wal) = factory.pair(ORDER, WAL, WAL_CHANNEL_CAPACITY, WAL_CHANNEL_CAPACITY);
        let (order_apply, apply_order) =
            factory.pair(ORDER, APPLY, TO_APPLY_CAPACITY, FROM_APPLY_CAPACITY);
        let (order_checkpoint, checkpoint_order) = factory.pair(
            ORDER,
            CHECKPOINT,
            CHECKPOINT_CHANNEL_CAPACITY,
            CHECKPOINT_CHANNEL_CAPACITY,
        );
        let (apply_checkpoint, checkpoint_apply) = factory.state_channels();
        let (order_peer, peer) = factory.pair(ORDER, PEER, TO_PEER_CAPACITY, FROM_PEER_CAPACITY);
        let (requests, order_requests) = channel(ADMIN_CHANNEL_CAPACITY);
        let (order_responses, responses) = channel(ADMIN_CHANNEL_CAPACITY);

        let mut order = OrderChannels {
            edges: Vec::new(),
            wal: order_wal,
            apply: order_apply,
            checkpoint: order_checkpoint,
            peer: order_peer,
            admin: ChannelPair { tx: order_responses, rx: order_requests },
        };
        let mut apply = ApplyChannels {
            order: (apply_order.tx, apply_order.rx),
            checkpoint: (apply_checkpoint.tx, apply_checkpoint.rx),
            edges: Vec::new(),
        };
        let checkpoint = CheckpointChannels {
            order: (checkpoint_order.tx, checkpoint_order.rx),
            apply: (checkpoint_apply.tx, checkpoint_apply.rx),
        };

        let reply_bytes_max = MemoryAccount::queue_bytes(client_bytes, edge_count);
        let edges = (0..edge_count)
            .map(|id| factory.edge_channels(id, reply_bytes_max, &mut order, &mut apply))
            .collect();

        let admin = AdminChannels { requests, responses, depths: factory.depths };
        Wiring { order, wal, apply, checkpoint, peer, edges, admin }
    }
}

/// Creates the channels between stages, and records their depth gauges.
struct ChannelFactory<W> {
    waker: W,
    depths: Vec<(String, DepthFn)>,
}

impl<W: Fn(Endpoint, Endpoint) -> Arc<dyn ChannelWaker>> ChannelFactory<W> {
    fn connect<T: Send + 'static>(
        &mut self,
        from: Endpoint,
        to: Endpoint,
        capacity: usize,
    ) -> (Tx<T>, Rx<T>) {
        let (tx, rx) = channel_with_waker(capacity, (self.waker)(from, to));
        self.depths.push((format!("{}_{}", from.name(), to.name()), tx.depth_fn()));
        (tx, rx)
    }

    /// Connects two stages in both directions. Returns the ends of `first`, then those of `second`.
    fn pair<Out: Send + 'static, Back: Send + 'static>(
        &mut self,
        first: Endpoint,
        second: Endpoint,
        out_capacity: usize,
        back_capacity: usize,
    ) -> (ChannelPair<Out, Back>, ChannelPair<Back, Out>) {
        let (out_tx, out_rx) = self.connect(first, second, out_capacity);
        let (back_tx, back_rx) = self.connect(second, first, back_capacity);
        (ChannelPair { tx: out_tx, rx: back_rx }, ChannelPair { tx: back_tx, rx: out_rx })
    }

    /// Like `pair`, for the apply stage and the checkpoint stage.
    fn state_channels(
        &mut self,
    ) -> (ChannelPair<StateEvent, StateRequest>, ChannelPair<StateRequest, StateEvent>) {
        let (events_tx, events_rx) = self.connect(APPLY, CHECKPOINT, CHECKPOINT_CHANNEL_CAPACITY);
        let requests = self.connect(CHECKPOINT, APPLY, CHECKPOINT_CHANNEL_CAPACITY);
        let (requests_tx, requests_rx) =
            limit_bytes(requests, LOADED_BYTES_MAX, StateRequest::leaf_bytes);

        let apply = ChannelPair { tx: events_tx, rx: requests_rx };
        let checkpoint = ChannelPair { tx: requests_tx, rx: events_rx };
        (apply, checkpoint)
    }

    /// Connects an edge to the order stage and the apply stage. Returns the edge's ends.
    fn edge_channels(
        &mut self,
        edge_id: usize,
        reply_bytes_max: usize,
        order: &mut OrderChannels,
        apply: &mut ApplyChannels,
    ) -> EdgeChannels {
        let edge = Endpoint::Edge(edge_id);
        let (edge_order, order_edge) = self.pair(edge, ORDER, FROM_EDGE_CAPACITY, TO_EDGE_CAPACITY);
        order.edges.push(order_edge);

        let (to_apply, reads) = self.connect(edge, APPLY, FROM_EDGE_CAPACITY);
        let replies = self.connect(APPLY, edge, TO_EDGE_CAPACITY);
        let (outcomes, from_apply) = limit_bytes(replies, reply_bytes_max, EdgeOut::heap_bytes);
        apply.edges.push((outcomes, reads));

        EdgeChannels { to_order: edge_order.tx, from_order: edge_order.rx, to_apply, from_apply }
    }
}
