//! What the admission knows about one connection.

use super::arrivals::Arrivals;
use super::estimate::{ScanEstimator, WriteEstimator};
use super::order::VirtualTime;
use super::{Class, Estimate, NEW_REQUEST_COUNT, Purpose, Resource, TURN};

/// A connection that has waited before may lag this far behind the virtual time of each `Resource`.
/// It thus keeps its share although it leaves the queue between two requests, or while its client
/// reads the output of a scan.
const CREDIT_MAX: [f64; 2] = [8.0 * TURN as f64, 24.0 * TURN as f64];

#[derive(Debug, Default)]
pub struct Share {
    /// The state for each `Resource`.
    flows: [Flow; 2],
    pub(super) grant: Option<Grant>,
    pub(super) writes: WriteEstimator,
    pub(super) scans: ScanEstimator,
    /// The requests that this call has admitted, until they are issued. A door may encode a write
    /// into a command of another size.
    pub(super) admitted_write: Option<Estimate>,
    pub(super) admitted_scan: Option<(Estimate, Purpose)>,
    /// Set if this call runs a step of a scan.
    pub(super) running_step: Option<Estimate>,
    pub arrivals: Arrivals,
}

#[derive(Debug, Default)]
struct Flow {
    virtual_time: VirtualTime,
    /// See `order`. It is 0 while the connection's requests need not wait, so they cost nothing.
    factor: f32,
    /// Set while the connection waits.
    position: Option<Position>,
    /// The number of issued requests. It saturates.
    request_count: u8,
}

/// What a connection has paid in advance for a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prepayment {
    pub work: u32,
    factor: f32,
}

/// A connection's place in the queues of its edge.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub class: Class,
    /// The time at which the request ends, less `postponement`. It thus stays valid as a key.
    pub time: VirtualTime,
    /// The postponement of the class when the request joined the queue.
    pub postponement: f64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub class: Class,
    /// The work left for each `Purpose`.
    pub free_work: [u64; 2],
    /// A grant for scans also covers one step.
    pub may_step: bool,
}

impl Grant {
    #[inline]
    pub fn has_room(self, purpose: Purpose) -> bool {
        self.free_work[purpose as usize] > 0
    }
}

impl Share {
    /// Whether the connection waits for any grant.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.flows.iter().any(|flow| flow.position.is_some())
    }

    #[inline]
    pub fn is_waiting_to_write(&self) -> bool {
        self.is_waiting_for(Resource::Writes)
    }

    /// Returns whether the grant was used for a step.
    pub fn end_grant(&mut self) -> bool {
        self.grant.take().is_some_and(|grant| !grant.may_step)
    }

    #[inline]
    pub(super) fn is_new(&self, resource: Resource) -> bool {
        self.flows[resource as usize].request_count < NEW_REQUEST_COUNT
    }

    #[inline]
    pub(super) fn is_waiting_for(&self, resource: Resource) -> bool {
        self.position(resource).is_some()
    }

    #[inline]
    pub(super) fn position(&self, resource: Resource) -> Option<Position> {
        self.flows[resource as usize].position
    }

    pub(super) fn set_position(&mut self, position: Position) {
        self.flows[position.class.resource() as usize].position = Some(position);
    }

    pub(super) fn take_position(&mut self, resource: Resource) -> Option<Position> {
        self.flows[resource as usize].position.take()
    }

    #[inline]
    pub(super) fn grant_for(&mut self, resource: Resource) -> Option<&mut Grant> {
        self.grant.as_mut().filter(|grant| grant.class.resource() == resource)
    }

    pub(super) fn virtual_time(&self, resource: Resource) -> VirtualTime {
        self.flows[resource as usize].virtual_time
    }

    /// The margin of a first write takes room in the window, but does not count for the order.
    /// Otherwise that write would wait while each other connection completes twenty.
    #[inline]
    pub(super) fn ordered_work(&self, resource: Resource, estimate: Estimate) -> u32 {
        let margin = if resource == Resource::Writes { self.writes.margin() } else { 0 };
        estimate.work.saturating_sub(margin)
    }

    pub(super) fn finish_time(&self, resource: Resource, estimate: Estimate) -> VirtualTime {
        let work = self.ordered_work(resource, estimate);
        let flow = &self.flows[resource as usize];
        flow.virtual_time.plus(f64::from(work) * f64::from(flow.factor))
    }

    pub(super) fn postpone(&mut self, resource: Resource, postponement: f64) {
        let flow = &mut self.flows[resource as usize];
        flow.virtual_time = flow.virtual_time.plus(postponement);
    }

    /// Only a connection that has been waiting all along may lag far behind `node_time`.
    pub(super) fn begin_wait(&mut self, resource: Resource, node_time: VirtualTime, factor: f32) {
        let has_grant = self.grant_for(resource).is_some();
        let flow = &mut self.flows[resource as usize];
        if !has_grant {
            let credit = if flow.factor > 0.0 { CREDIT_MAX[resource as usize] } else { 0.0 };
            flow.virtual_time = flow.virtual_time.max(node_time.plus(-credit));
        }
        flow.factor = factor;
    }

    #[inline]
    pub(super) fn on_issued(&mut self, resource: Resource, purpose: Purpose, work: u64) {
        if let Some(grant) = self.grant_for(resource) {
            let free_work = &mut grant.free_work[purpose as usize];
            *free_work = free_work.saturating_sub(work);
        } else if !self.is_waiting_for(resource) {
            self.flows[resource as usize].factor = 0.0;
        }

        let count = &mut self.flows[resource as usize].request_count;
        *count = count.saturating_add(1);
    }

    #[inline]
    pub(super) fn prepay_write(&mut self, estimate: Estimate) -> Prepayment {
        let work = self.ordered_work(Resource::Writes, estimate);
        self.charge(Resource::Writes, work.into());
        Prepayment { work, factor: self.flows[Resource::Writes as usize].factor }
    }

    /// A refund has the factor of the payment. With another factor, an estimate that was far too
    /// high would move the connection far ahead of the others, or far behind them.
    #[inline]
    pub(super) fn settle_write(&mut self, prepayment: Prepayment, work: u64) {
        let flow = &mut self.flows[Resource::Writes as usize];
        let excess = work.cast_signed() - i64::from(prepayment.work);
        let factor = if excess < 0 { prepayment.factor } else { flow.factor };
        flow.virtual_time = flow.virtual_time.plus(excess as f64 * f64::from(factor));
    }

    /// Advances the virtual time. `work` is negative if an estimate was too high.
    #[inline]
    pub(super) fn charge(&mut self, resource: Resource, work: i64) {
        let flow = &mut self.flows[resource as usize];
        flow.virtual_time = flow.virtual_time.plus(work as f64 * f64::from(flow.factor));
    }
}
