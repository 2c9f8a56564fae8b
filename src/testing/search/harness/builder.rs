//! Builds the stages of a node for the door tests, the searches and the fuzzers. The caller
//! provides the disk and the network, and runs the stages.

use std::sync::Arc;

use quorate_all_protocols::realms;
use quorate_api::Realms;
use quorate_api::door::{Doors, RequestLimits};
use quorate_base::channel::{Rx, Tx, channel};
use quorate_base::ports::BlockingDisk;
use quorate_base::{
    BootCount, ClusterId, ConnId, Incarnation, Member, Membership, Nanos, NodeId, Origin, Role,
};
use quorate_etcd::door::{self as etcd, Etcd};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::edge::{ConnectionLimits, Edge, EdgeChannels};
use quorate_pipeline::node::{AdminChannels, CoreStages, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::peer::{AdminQuery, Mailbox};
use quorate_wal::{ExpectedOwner, OpenError, Params};

/// The lowest cost factor that bcrypt allows. With a real server's cost factor, hashing takes 64
/// times as long.
pub(crate) const PASSWORD_COST: u32 = 4;

/// Formats and opens the disk of a node that has the realms of all protocols.
pub struct NodeBuilder {
    pub tuning: Tuning,
    pub realms: Realms,
    /// The random number that the recovery of the log needs.
    pub wal_seed: u64,
    params: Params,
}

impl NodeBuilder {
    pub fn new(params: Params) -> NodeBuilder {
        let tuning = Tuning { order: OrderLimits::from_params(&params), ..Tuning::default() };
        NodeBuilder { tuning, realms: realms(), wal_seed: 0, params }
    }

    /// Formats an empty disk for `node`, which must be one of `members`.
    pub fn format(
        &self,
        disk: &mut impl BlockingDisk,
        cluster: ClusterId,
        members: &Membership,
        node: NodeId,
        boot: BootCount,
    ) {
        let member_id = members.member(node).expect("the node is a member").member_id();
        quorate_wal::format(disk, cluster, member_id, members.clone(), boot, &self.params)
            .expect("an empty disk");
    }

    /// Recovers the log, and builds the core stages with channels for `EDGES` edges.
    pub fn open<const EDGES: usize>(
        &self,
        now: Nanos,
        disk: &mut impl BlockingDisk,
    ) -> Result<(CoreStages, [EdgeChannels; EDGES], AdminChannels), OpenError> {
        let wal = quorate_wal::open(disk, &self.params, ExpectedOwner::default(), self.wal_seed)?;
        let (core, mut edges, admin) =
            CoreStages::new(now, wal, disk, &self.tuning, &self.realms, EDGES)?;
        Ok((core, std::array::from_fn(|_| edges.remove(0)), admin))
    }
}

#[derive(Default)]
pub struct EdgeBuilder {
    pub doors: Doors,
    pub request_limits: RequestLimits,
    pub limits: ConnectionLimits,
    /// Without an account, the edge uses a private one.
    pub account: Option<Arc<MemoryAccount>>,
}

impl EdgeBuilder {
    /// An edge whose clients may hold `client_bytes` of memory, with request limits to match.
    pub fn with_memory(doors: Doors, client_bytes: usize) -> EdgeBuilder {
        let account = Arc::new(MemoryAccount::new(client_bytes, 1));
        let request_limits = account.edge_limits();
        EdgeBuilder { doors, request_limits, account: Some(account), ..EdgeBuilder::default() }
    }

    pub fn build(self, origin: Origin, channels: EdgeChannels) -> Edge {
        let mut edge =
            Edge::new(origin, self.request_limits, self.limits, self.doors, &realms(), channels);
        if let Some(account) = self.account {
            edge.set_account(account, 0);
        }
        edge
    }
}

/// A founding voter, whose incarnation equals its id.
pub fn voter(id: u8, address: impl ToString) -> Member {
    Member::new(NodeId(id), Incarnation(id.into()), Role::Voter, address.to_string())
}

/// The origin of the commands that an edge of this node proposes.
pub fn origin(core: &CoreStages, edge_id: u8) -> Origin {
    let replica = core.order.replica();
    Origin::new(replica.node_id(), edge_id, replica.boot())
}

/// The admin server's ends of the channels for the requests that arrive on the peer port.
pub struct AdminMailbox {
    pub requests: Rx<(ConnId, AdminQuery)>,
    pub responses: Tx<(ConnId, Vec<u8>)>,
}

impl AdminMailbox {
    pub fn attach(core: &mut CoreStages, capacity: usize) -> AdminMailbox {
        let (requests_tx, requests) = channel(capacity);
        let (responses, responses_rx) = channel(capacity);
        core.peers.set_mailbox(Mailbox { requests: requests_tx, responses: responses_rx });
        AdminMailbox { requests, responses }
    }
}

/// An etcd door that hashes passwords quickly, and whose metrics page shows its own metrics.
pub fn etcd_door(config: etcd::Config) -> Etcd {
    let metrics_page = Arc::default();
    let config = Arc::new(etcd::Config { password_cost: PASSWORD_COST, metrics_page, ..config });
    let door = Etcd::new(0, config.clone(), Arc::default());

    let metrics = [door.metrics()];
    config.metrics_page.set_callback(move |text, _| etcd::metrics::write(text, &metrics));
    door
}
