//! The kinds of worlds.

/// The kind of world that a seed generates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scenario {
    /// Nodes and clients of the register realm.
    #[default]
    Plain,
    /// Like `Plain`, with several voters, and with fewer operations and checkpoints.
    Consensus,
    /// Adds ZooKeeper sessions.
    Sessions,
    /// Adds clients of the native door, and ZooKeeper clients in a third of the worlds.
    Native,
    /// Adds etcd clients and two native clients.
    Etcd,
    /// Adds Consul clients and two native clients.
    Consul,
    /// Like `Edges`, with the requests of ClickHouse Keeper.
    Keeper,
    /// Two clusters, with Consul agents and with requests from one cluster to the other.
    Datacenters,
    /// Adds ZooKeeper and Consul clients that contend for locks, and two native clients.
    Recipes,
    /// Like `Sessions`, `Native`, `Etcd` or `Consul`, on machines with several cores and edges.
    Cores,
    /// Like `Cores`, with shorter and smaller worlds.
    Edges,
    /// Like `Edges`, with many range tombstones.
    Deletions,
    /// Adds clients of etcd's Lock and Election services.
    Elections,
    /// Sends the commands that affect the most records to a large state.
    LongCommands,
    /// Damages all members, and limits their memory and their disks.
    Storage,
    /// Adds non-members that connect to the peer ports.
    Outsiders,
    /// Clients of all doors use each node from the moment it starts.
    FirstSeconds,
    /// Adds a user's state machine, and clients of its door.
    StateMachine,
    /// Measures light clients beside heavy ones, on nodes whose work takes time.
    Overload,
    /// Like `Overload`, with one slow, frozen or half-connected member instead of heavy clients.
    Slow,
}
