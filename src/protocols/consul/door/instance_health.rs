//! The health of service instances, for lookups that select instances by it.

use std::collections::BTreeSet;

use quorate_tables::access::{Cursor, ReadError};

use crate::realm::Reader;
use crate::realm::records::{CRITICAL, PASSING};

/// The statuses among the checks of an instance and of its node.
#[derive(Clone, Copy, Debug, Default)]
pub struct InstanceHealth {
    pub has_warning: bool,
    has_critical: bool,
    /// Whether any check is not passing. A client can also register statuses other than `warning`
    /// and `critical`.
    has_failure: bool,
}

impl InstanceHealth {
    pub fn is_healthy(self, only_passing: bool) -> bool {
        if only_passing { !self.has_failure } else { !self.has_critical }
    }
}

/// The health of the node that a `HealthReader` visited last. A list keeps it between its turns.
#[derive(Debug, Default)]
pub struct NodeHealth {
    name: String,
    health: InstanceHealth,
}

/// Reads the health of instances. A node can have many checks, so the reader visits them once for
/// all consecutive instances on that node.
#[derive(Default)]
pub struct HealthReader<'a> {
    /// The ids of the checks that do not count.
    ignored_ids: BTreeSet<&'a str>,
    last_node: NodeHealth,
}

impl<'a> HealthReader<'a> {
    pub fn ignoring(ids: impl Iterator<Item = &'a str>) -> HealthReader<'a> {
        HealthReader { ignored_ids: ids.collect(), ..HealthReader::default() }
    }

    /// Continues where the reader of the previous turn has stopped.
    pub fn resume(self, last_node: NodeHealth) -> HealthReader<'a> {
        HealthReader { last_node, ..self }
    }

    /// Returns the argument for `resume`.
    pub fn suspend(self) -> NodeHealth {
        self.last_node
    }

    /// Returns the health of the instance with the id `service`. All calls must pass the same
    /// state.
    pub fn read(
        &mut self,
        state: Reader<'_>,
        node: &str,
        service: &str,
    ) -> Result<InstanceHealth, ReadError> {
        if self.last_node.name != node {
            self.last_node.health = self.add_checks(InstanceHealth::default(), state, node, "")?;
            node.clone_into(&mut self.last_node.name);
        }
        self.add_checks(self.last_node.health, state, node, service)
    }

    fn add_checks(
        &self,
        mut health: InstanceHealth,
        state: Reader<'_>,
        node: &str,
        service: &str,
    ) -> Result<InstanceHealth, ReadError> {
        let checks = state.service_check_heads(node, service)?;
        let mut checks = checks.filter_items(|check| !self.ignored_ids.contains(check.id));
        while let Some(check) = checks.try_next()? {
            health.has_warning |= check.status == "warning";
            health.has_critical |= check.status == CRITICAL;
            health.has_failure |= check.status != PASSING;
        }
        Ok(health)
    }
}
