//! A workload in which each client alternately registers and deregisters a service instance in
//! Consul's catalog.

use super::{MixedWorkload, TAG_REQUEST};
use crate::jobs::context::JobContext;
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, ConsulRequest, Request};
use crate::types::Job;

pub struct CatalogWorkload {
    checks_per_instance: usize,
    /// Whether each client's instance is registered.
    is_registered: Vec<bool>,
}

impl<T: ClientProtocol> MixedWorkload<T> for CatalogWorkload {
    const OP_NAMES: &'static [&'static str] = &["register", "deregister"];

    fn prepare(ctx: &mut JobContext<'_, T>) -> Result<CatalogWorkload, RunError> {
        let checks_per_instance = usize::from(ctx.plan.job() == Some(Job::CatalogWithChecks));
        Ok(CatalogWorkload {
            checks_per_instance,
            is_registered: vec![false; ctx.plan.clients().conns()],
        })
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize {
        let name = format!("load-{client}");
        let is_registered = self.is_registered[client];
        let request = if is_registered {
            ConsulRequest::CatalogDeregister(&name)
        } else {
            ConsulRequest::CatalogRegister {
                node: &name,
                service: "load",
                id: &name,
                check_count: self.checks_per_instance,
            }
        };

        pool.send(client, Request::Consul(request), TAG_REQUEST);
        self.is_registered[client] = !is_registered;
        usize::from(is_registered)
    }
}
