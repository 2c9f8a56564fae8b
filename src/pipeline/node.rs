//! Creates the stages of a node from its data directory, and connects them with lanes.

use std::sync::Arc;

use quorate_base::ports::Media;
use quorate_base::{Index, MemberId, Nanos};
use quorate_journal::{OpenError, Opened, flag};
use quorate_realms::machine::{Machine, NEWEST};
use quorate_replica::{Found, Options, Replica, Standing, Timing};

use crate::account::{self, Account};
use crate::apply::{Apply, ApplyLanes};
use crate::checkpoints::{CheckpointLimits, Setup};
use crate::edge::{self, Edge};
use crate::lane::{Bell, Depth, Rx, Tx, lane, lane_with_bell, limit_bytes, silent};
use crate::layout::{Endpoint, Stage};
use crate::order::{EdgeLanes, Order, OrderLanes, OrderLimits};
use crate::parcel::{Answer, Ask, EdgeOut};
use crate::peer::{DirKey, Peers, Roll};
use crate::snapshot_files::{self, SnapshotFiles};
use crate::stages::{LastTurns, Stages};
use crate::store::{Scrubber, Store};

/// All stages of a node except the edges.
pub struct Core {
    pub peers: Peers,
    pub order: Order,
    pub store: Store,
    pub apply: Apply,
    pub last_turns: LastTurns,
}

/// Sizes and times of a node; the defaults are those of a server.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    pub timing: Timing,
    pub order: OrderLimits,
    pub checkpoints: CheckpointLimits,
    /// Limits for the batches in flight to one follower.
    pub window_bytes: usize,
    pub window_count: usize,
    pub owed_bytes: usize,
    /// Batches kept in memory for followers that lag.
    pub cache_bytes: usize,
    /// The limit of the account of memory that clients make the node hold.
    pub client_bytes: usize,
    /// Whether the leader compacts the kv realm on its own; the number is the most history, in bytes, that it keeps.
    pub kv_compacts: Option<u64>,
    /// Records that `apply` visits for reads in one turn, at most.
    pub read_visits: usize,
    /// How often the leader looks for containers and TTL nodes of the tree realm that are due for removal.
    pub reap_every: Nanos,
    /// The number of batches between two comparisons of the replicas' digests.
    pub digest_every: u64,
    pub seed: u64,
    /// The newest feature level that this build supports; simulations also set others.
    pub newest: u16,
    /// The node announces at most this level, so no leader raises the cluster above it.
    pub hold: Option<u16>,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            timing: Timing::default(),
            order: OrderLimits::default(),
            checkpoints: CheckpointLimits::default(),
            window_bytes: 8 << 20,
            window_count: 64,
            owed_bytes: 64 << 20,
            cache_bytes: 16 << 20,
            client_bytes: account::DEFAULT_LIMIT,
            kv_compacts: Some(u64::MAX),
            read_visits: crate::apply::reads::VISITS,
            reap_every: Nanos::from_millis(60_000),
            digest_every: 1024,
            seed: 0,
            newest: NEWEST,
            hold: None,
        }
    }
}

// Capacities of the lanes, in parcels. A parcel is one turn's work: a stage can be this many turns ahead of the next one.
const STORE_LANE: usize = 4096;
const APPLY_LANE: usize = 256;
const APPLY_NEWS: usize = 1024;
const PEER_LANE: usize = 256;
const PEER_NEWS: usize = 1024;
const EDGE_LANE: usize = 64;
const EDGE_NEWS: usize = 1024;
const ADMIN_LANE: usize = 16;

/// The admin door's ends of its lanes to and from order.
pub struct AdminEnd {
    pub asks: Tx<(u64, Ask)>,
    pub answers: Rx<(u64, Answer)>,
    /// Each lane's name, made of its sender and its receiver, and how full it is.
    pub lanes: Vec<(String, Depth)>,
}

impl Core {
    /// Creates and connects the stages of a node whose data directory is open. Returns the far ends of the lanes for `edges`
    /// edges.
    pub fn new(
        now: Nanos,
        opened: Opened,
        media: &mut impl Media,
        tuning: &Tuning,
        edges: usize,
    ) -> Result<(Core, Vec<edge::Lanes>, AdminEnd), OpenError> {
        Core::across(now, opened, media, tuning, edges, |_, _| silent())
    }

    /// Like `new`, for stages on several threads: `bell(from, to)` wakes the loop of `to`, and does nothing if `from` runs in the
    /// same loop. Edges are numbered from 0.
    pub fn across(
        now: Nanos,
        opened: Opened,
        media: &mut impl Media,
        tuning: &Tuning,
        edges: usize,
        bell: impl Fn(Endpoint, Endpoint) -> Arc<dyn Bell>,
    ) -> Result<(Core, Vec<edge::Lanes>, AdminEnd), OpenError> {
        let Opened { cluster, node, marks, log, report, .. } = opened;
        let (boot, incarnation, commit) = (marks.boot, marks.incarnation, marks.commit);
        let newest = tuning.newest.min(tuning.hold.unwrap_or(u16::MAX));
        let standing = Standing { boot, promised: marks.promised, last: log.last(), newest };
        let base = marks.base;
        let slots = || log.slots().filter(|slot| slot.index > base.index);
        let heads = slots().map(|slot| (slot.head, slot.state)).collect();
        let mut configs = Vec::new();
        for slot in slots().filter(|slot| slot.is_present()) {
            if slot.head.is_some_and(|head| head.flags & flag::CONFIG != 0) {
                configs.extend(log.read(media, slot.index, 1)?);
            }
        }
        let SnapshotFiles { fit, rest, files, pages } = snapshot_files::look(media, cluster, &log)?;
        let stateless = base.index.0 > 0 && fit.is_empty();
        let others = fit.iter().map(|(base, ..)| base.index).chain(rest);
        let debris = others.filter(|&index| index != base.index).collect();

        let at = Endpoint::Stage;
        let (order_to_store, store_from_order) =
            lane_with_bell(STORE_LANE, bell(at(Stage::Order), at(Stage::Store)));
        let (store_to_order, order_from_store) =
            lane_with_bell(STORE_LANE, bell(at(Stage::Store), at(Stage::Order)));
        let (order_to_apply, apply_from_order) =
            lane_with_bell(APPLY_LANE, bell(at(Stage::Order), at(Stage::Apply)));
        let (apply_to_order, order_from_apply) =
            lane_with_bell(APPLY_NEWS, bell(at(Stage::Apply), at(Stage::Order)));
        let (order_to_peer, peer_from_order) =
            lane_with_bell(PEER_LANE, bell(at(Stage::Order), at(Stage::Peer)));
        let (peer_to_order, order_from_peer) =
            lane_with_bell(PEER_NEWS, bell(at(Stage::Peer), at(Stage::Order)));
        let mut lanes = vec![
            ("order_store".to_owned(), order_to_store.depth()),
            ("store_order".to_owned(), store_to_order.depth()),
            ("order_apply".to_owned(), order_to_apply.depth()),
            ("apply_order".to_owned(), apply_to_order.depth()),
            ("order_peer".to_owned(), order_to_peer.depth()),
            ("peer_order".to_owned(), peer_to_order.depth()),
        ];
        let (asks, order_asks) = lane(ADMIN_LANE);
        let (order_answers, answers) = lane(ADMIN_LANE);
        let (mut order_edges, mut apply_edges, mut ends) = (Vec::new(), Vec::new(), Vec::new());
        for n in 0..edges {
            let edge = Endpoint::Edge(n);
            let (to_order, rx) = lane_with_bell(EDGE_LANE, bell(edge, at(Stage::Order)));
            let (tx, from_order) = lane_with_bell(EDGE_NEWS, bell(at(Stage::Order), edge));
            order_edges.push(EdgeLanes { rx, tx });
            let (to_apply, reads) = lane_with_bell(EDGE_LANE, bell(edge, at(Stage::Apply)));
            let replies = lane_with_bell(EDGE_NEWS, bell(at(Stage::Apply), edge));
            let most = Account::queue_bytes(tuning.client_bytes, edges);
            let (outcomes, from_apply) = limit_bytes(replies, most, EdgeOut::bytes);
            lanes.extend([
                (format!("edge{n}_order"), to_order.depth()),
                (format!("order_edge{n}"), order_edges[n].tx.depth()),
                (format!("edge{n}_apply"), to_apply.depth()),
                (format!("apply_edge{n}"), outcomes.depth()),
            ]);
            apply_edges.push((outcomes, reads));
            ends.push(edge::Lanes { to_order, to_apply, from_order, from_apply });
        }

        let options = Options {
            me: node,
            cluster,
            timing: tuning.timing,
            window_bytes: tuning.window_bytes,
            window_count: tuning.window_count,
            owed_bytes: tuning.owed_bytes,
            cache_bytes: tuning.cache_bytes,
            seed: tuning.seed,
            newest,
        };
        let mut replica = Replica::new(options, Found { marks, heads, configs, debris, stateless }, now);
        replica.counts.bad_supers = report.bad_supers;
        let operator = AdminEnd { asks, answers, lanes };
        let lanes = OrderLanes {
            edges: order_edges,
            store: (order_to_store, order_from_store),
            apply: (order_to_apply, order_from_apply),
            peer: (order_to_peer, order_from_peer),
            answers: order_answers,
            asks: order_asks,
        };
        let order = Order::new(replica, tuning.order, lanes, fit);
        let lanes = ApplyLanes { order: (apply_to_order, apply_from_order), edges: apply_edges };
        let mut machine = Machine::new();
        machine.set_newest(tuning.newest);
        machine.kv_mut().compact_by_itself(tuning.kv_compacts);
        machine.reap_every(tuning.reap_every);
        let mut apply = Apply::new(machine, node, boot, base, tuning.digest_every, lanes);
        apply.set_checkpoints(Setup {
            limits: tuning.checkpoints,
            strip_bytes: log.params().strip_bytes(),
            volume: order.volume(),
            reader: media.page_reader(),
        });
        apply.open_at(if commit.0 > 0 { commit } else { Index(u64::MAX) });
        apply.set_read_visits(tuning.read_visits);
        apply.expect(standing.last, tuning.order.snapshot_bytes);
        let me = MemberId { id: node, incarnation };
        let mut peers = Peers::new(me, cluster, standing, peer_from_order, peer_to_order);
        // Other nodes may connect before order's first turn.
        peers.know(Roll::of(order.replica()), order.replica().keys());
        let scrubber = Scrubber::new(tuning.checkpoints.scrub_period, tuning.seed, order.volume());
        let store = Store::new(log, files, store_from_order, store_to_order).with_pages(pages, scrubber);
        Ok((Core { peers, order, store, apply, last_turns: LastTurns::default() }, ends, operator))
    }

    /// Sets the key with which this node proves its identity to the others. `salt` is random and new in each boot.
    pub fn sign_with(&mut self, key: Option<Arc<DirKey>>, salt: [u8; 32]) {
        key.iter().for_each(|key| self.order.note_key(key.fingerprint()));
        self.peers.sign_with(key, salt);
    }

    /// All stages for one shared loop, with its edge if it has one.
    pub fn stages<'a>(&'a mut self, edge: Option<&'a mut Edge>) -> Stages<'a> {
        let Core { peers, order, store, apply, last_turns } = self;
        Stages {
            edge,
            order: Some(order),
            store: Some(store),
            peers: Some(peers),
            apply: Some(apply),
            last_turns,
        }
    }

    /// Describes what the stages are waiting for.
    pub fn doing(&self) -> String {
        let (order, apply, peers) = (self.order.pending(), self.apply.pending(), self.peers.pending());
        format!(
            "{}; {}; parcels wait for order {order}, apply {apply}, peers {peers}; store {}; links {}",
            self.order.doing(),
            self.apply.doing(),
            if self.store.is_idle() { "idle".to_owned() } else { self.store.doing() },
            self.peers.standing()
        )
    }
}
