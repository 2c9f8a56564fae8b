//! The admin port's permissions, which can change while the node runs.

use std::sync::{Arc, Mutex};

use quorate_base::Permissions;

/// A handle to the admin port's permissions. All clones share one value, so a reload through any
/// clone takes effect at the port.
#[derive(Clone, Debug)]
pub struct SharedPermissions(Arc<Mutex<Arc<Permissions>>>);

impl SharedPermissions {
    pub fn new(permissions: Permissions) -> SharedPermissions {
        SharedPermissions(Arc::new(Mutex::new(Arc::new(permissions))))
    }

    pub fn current(&self) -> Arc<Permissions> {
        self.0.lock().expect("the mutex is not poisoned").clone()
    }

    pub fn replace(&self, permissions: Arc<Permissions>) {
        *self.0.lock().expect("the mutex is not poisoned") = permissions;
    }
}
