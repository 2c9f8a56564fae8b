//! A map by type, through which a plug-in passes services of its own to its protocol.

use std::any::Any;
use std::sync::Arc;

/// Holds at most one value of each type.
#[derive(Clone, Default)]
pub struct Services(Vec<Arc<dyn Any + Send + Sync>>);

impl Services {
    /// Adds a service, or replaces the one of the same type.
    pub fn insert<T: Any + Send + Sync>(&mut self, service: T) {
        self.0.retain(|other| !other.is::<T>());
        self.0.push(Arc::new(service));
    }

    pub fn get<T: Any>(&self) -> Option<&T> {
        self.0.iter().find_map(|service| service.downcast_ref())
    }
}
