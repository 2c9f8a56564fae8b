//! A workload in which each client alternately registers and deregisters a service instance in Consul's catalog.

use super::{MixedWorkload, Outcome, TAG_REQUEST};
use crate::jobs::JobContext;
use crate::load::error::RunError;
use crate::load::pool::consul::ConsulRequest;
use crate::load::pool::{ClientPool, ClientProtocol, Request};

/// Registers and deregisters one service instance per client. Each instance has `CHECKS` health checks.
pub struct CatalogWorkload<const CHECKS: usize> {
    /// Whether each client's instance is registered.
    is_registered: Vec<bool>,
}

impl<T: ClientProtocol, const CHECKS: usize> MixedWorkload<T> for CatalogWorkload<CHECKS> {
    const OP_NAMES: &'static [&'static str] = &["register", "deregister"];

    fn prepare(ctx: &mut JobContext<'_, T>, _first_client: usize) -> Result<Self, RunError> {
        Ok(CatalogWorkload { is_registered: vec![false; ctx.plan.conns] })
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, first_client: usize, index: usize) -> usize {
        let (name, is_registered) = (format!("load-{index}"), self.is_registered[index]);
        let join = ConsulRequest::CatalogRegister { node: &name, service: "load", id: &name, checks: CHECKS };
        pool.send(
            first_client + index,
            Request::Consul(if is_registered { ConsulRequest::CatalogDeregister(&name) } else { join }),
            TAG_REQUEST,
        );
        self.is_registered[index] = !is_registered;
        usize::from(is_registered)
    }

    fn on_done(
        &mut self,
        _: &mut ClientPool<T>,
        _first_client: usize,
        _index: usize,
        code: i32,
        _value: i64,
    ) -> Outcome {
        Outcome::from_code(code)
    }
}
