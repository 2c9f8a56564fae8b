//! The trait that a protocol implements.

use std::fmt::Debug;
use std::sync::Arc;

use quorate_base::keys::{ConfigError, Keys};
use quorate_base::{Nanos, Origin, Permission};
use quorate_observe::MetricsWriter;
use serde::de::DeserializeOwned;

use crate::browse::RealmBrowser;
use crate::door::{
    AnyDoor, Door, Host, ListenAddresses, NodeMetrics, NodeSettings, NodeState, Page, Worker,
};
use crate::realms::RealmSpec;

/// The node-wide state of one protocol. It declares the protocol's settings and realms, and creates
/// a [`Door`] for each edge.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait Protocol: Sized + Send + Sync + 'static {
    /// The configuration keys, declared with `keys!`. Each key is also a command-line flag.
    type Args: Keys + clap::Args + DeserializeOwned + Clone + Debug + Default + Send + Sync;
    /// The validated configuration, with defaults filled in. Tools that work without a running node
    /// pass the default value to `realms`.
    type Config: Clone + Debug + Default + Send + Sync;
    type Door: Door;

    const NAME: &'static str = <Self::Door as Door>::NAME;

    /// The path prefix of this door's admin pages, such as `/commands`. The rest of a path is the
    /// page's name.
    const PAGE_PREFIX: Option<&'static str> = None;

    /// Validates the arguments and returns the listen addresses and the configuration. Has no side
    /// effects.
    fn validate(
        args: &Self::Args,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Self::Config), ConfigError>;

    /// The realms that this protocol adds to the node. It may also use those of other protocols.
    fn realms(config: &Self::Config) -> Vec<RealmSpec> {
        Vec::new()
    }

    /// Provides the dashboard's pages for these realms.
    fn browser() -> Option<Box<dyn RealmBrowser>> {
        None
    }

    /// Receives the node's admin token before `open`, for endpoints that only operators may call.
    fn accept_admin_token(config: &Self::Config, token: &str) {}

    /// Creates the server when the node starts.
    fn open(config: &Self::Config, host: &Host) -> Result<Self, ConfigError>;

    /// Creates the door for one edge. `origin` identifies that edge's writes.
    ///
    /// The result must wrap a `Self::Door`. The protocol calls `AnyDoor::new` itself, so that the
    /// door is compiled in the protocol's crate and not in the one that lists the protocols.
    fn new_door(&self, origin: Origin) -> AnyDoor;

    /// Collects data for pages and metrics. Called after each turn of the apply stage.
    fn observe(&self, state: &NodeState<'_>) {}

    /// Called once after all edges have been created. Lets a door publish the node's metrics under
    /// its own names.
    fn set_node_metrics(&self, metrics: &Arc<NodeMetrics>) {}

    /// Appends this door's metrics to `/metrics` on the admin port.
    fn write_metrics(&self, now: Nanos, writer: &mut MetricsWriter) {}

    /// Returns a description and a remedy for each condition that needs an operator's attention.
    fn problems(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Returns the name under which the audit log records a page, and the permission that the page
    /// requires.
    fn page_permission(&self, name: &str) -> (&'static str, Permission) {
        ("", Permission::ReadAll)
    }

    /// Asks the event loops for the data of a page. The caller must then wake the loops. Returns a
    /// request id, or `None` if the page needs no data from them.
    fn request_page_data(&self, name: &str) -> Option<u64> {
        None
    }

    /// Whether the event loops have supplied the data for this request.
    fn is_page_ready(&self, request_id: u64) -> bool {
        true
    }

    /// Builds the page from the available data.
    fn render_page(&self, name: &str, now: Nanos) -> Page {
        Page::default()
    }

    /// Workers with their own threads, for jobs that are too slow to run on an edge.
    fn workers(&self) -> Vec<Worker> {
        Vec::new()
    }
}
