//! The node-wide state of all protocols.

use std::any::Any;
use std::sync::Arc;

use quorate_base::keys::ConfigError;
use quorate_base::{Nanos, Origin, Permission};
use quorate_observe::MetricsWriter;

use super::erased::{AnyServer, Descriptor, IS_LISTED};
use super::interface::Protocol;
use super::settings::ProtocolConfigs;
use crate::browse::Browser;
use crate::door::{Doors, Host, ListenAddresses, NodeMetrics, NodeState, Page, Worker};

/// The protocols of a running node. Only those with an open listener provide admin pages and
/// metrics. The methods correspond to those of [`Protocol`].
pub struct Servers {
    entries: Vec<Entry>,
    /// Lets operators browse the replicated state.
    pub browser: Browser,
}

struct Entry {
    descriptor: Descriptor,
    server: Box<dyn AnyServer>,
    is_listening: bool,
}

impl Servers {
    pub fn open(
        configs: &ProtocolConfigs,
        addresses: &ListenAddresses,
        host: &Host,
    ) -> Result<Servers, ConfigError> {
        let mut entries = Vec::new();
        for config in &configs.0 {
            let descriptor = config.descriptor();
            let is_listening =
                addresses.iter().any(|(listener, _)| listener.door == descriptor.door_id);
            entries.push(Entry { descriptor, server: config.open(host)?, is_listening });
        }

        let browser = Browser::new(entries.iter().filter_map(|entry| (entry.descriptor.browser)()));
        Ok(Servers { entries, browser })
    }

    /// # Panics
    ///
    /// If the protocol is not in the list.
    pub fn get<P: Protocol>(&self) -> &P {
        self.all().find_map(|server| (server as &dyn Any).downcast_ref()).expect(IS_LISTED)
    }

    fn all(&self) -> impl Iterator<Item = &dyn AnyServer> {
        self.entries.iter().map(|entry| &*entry.server)
    }

    fn listening(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.is_listening)
    }

    fn find(&self, door_id: u32) -> Option<&dyn AnyServer> {
        let entry = self.entries.iter().find(|entry| entry.descriptor.door_id == door_id)?;
        Some(&*entry.server)
    }

    /// Creates the doors of one edge.
    pub fn new_door(&self, origin: Origin) -> Doors {
        self.all().fold(Doors::default(), |doors, server| doors.with(server.new_door(origin)))
    }

    pub fn observe(&self, state: &NodeState<'_>) {
        self.all().for_each(|server| server.observe(state));
        self.browser.observe(state.machine);
    }

    pub fn set_node_metrics(&self, metrics: &Arc<NodeMetrics>) {
        self.all().for_each(|server| server.set_node_metrics(metrics));
    }

    pub fn workers(&self) -> impl Iterator<Item = Worker> + use<> {
        let workers: Vec<Worker> = self.all().flat_map(AnyServer::workers).collect();
        workers.into_iter()
    }

    pub fn write_metrics(&self, now: Nanos, writer: &mut MetricsWriter) {
        self.listening().for_each(|entry| entry.server.write_metrics(now, writer));
    }

    pub fn problems(&self) -> Vec<(String, String)> {
        self.all().flat_map(AnyServer::problems).collect()
    }

    /// Returns the id and the path prefix of each door that has an open listener and provides admin
    /// pages.
    pub fn pages(&self) -> impl Iterator<Item = (u32, &'static str)> {
        let descriptors = self.listening().map(|entry| &entry.descriptor);
        descriptors.filter_map(|protocol| Some((protocol.door_id, protocol.page_prefix?)))
    }

    pub fn page_permission(&self, door_id: u32, name: &str) -> (&'static str, Permission) {
        self.find(door_id).map_or(("", Permission::ReadAll), |server| server.page_permission(name))
    }

    pub fn request_page_data(&self, door_id: u32, name: &str) -> Option<u64> {
        self.find(door_id)?.request_page_data(name)
    }

    pub fn is_page_ready(&self, door_id: u32, request_id: u64) -> bool {
        self.find(door_id).is_none_or(|server| server.is_page_ready(request_id))
    }

    pub fn render_page(&self, door_id: u32, name: &str, now: Nanos) -> Page {
        self.find(door_id).map(|server| server.render_page(name, now)).unwrap_or_default()
    }
}
