//! Decides how a query is answered. This needs only the catalog, so a worker can do it when an
//! event loop cannot.

use domain::base::iana::Rtype;
use quorate_base::Rng;
use quorate_base::meter::{Meter, Rate};
use quorate_tables::access::ReadError;

use super::answer::{Alias, build_counted_response, cname_target, wants_addresses};
use super::cache::Slot;
use super::question::Question;
use super::types::{Config, Instance, Lookup, LookupResult};
use super::{names, remote, resolver};
use crate::door::datacenters::CallPlan;
use crate::realm::State;

/// What the door must do about a query.
pub enum Answer {
    Respond(Vec<u8>),
    /// Call another datacenter.
    Remote(CallPlan),
    /// Ask the recursors for this CNAME target, or else for the query's own name.
    Recurse(Option<Alias>),
}

/// The inputs of a lookup besides the question and the catalog.
pub struct Inputs<'a> {
    pub config: &'a Config,
    /// The zone's serial number.
    pub serial: u32,
    pub slot: &'a mut Slot,
    pub rng: &'a mut Rng,
    pub meter: &'a Meter,
}

/// `state` is present if the question needs the catalog. Fails only if the meter is exhausted.
pub fn answer(
    question: &Question,
    state: Option<&State>,
    inputs: Inputs<'_>,
) -> Result<Answer, ReadError> {
    let Inputs { config, serial, slot, rng, meter } = inputs;
    let state = state.map(|state| state.read(meter));
    let result = match state {
        Some(state) => resolver::resolve(&question.lookup, state, config, slot, rng)?,
        None => LookupResult::NotFound,
    };

    let calls = match (&question.lookup, &result, state) {
        (Lookup::Remote(datacenter, lookup), ..) => {
            remote::lookup_calls(datacenter, lookup, config)
        }
        (Lookup::PreparedQuery(name), LookupResult::Instances { instances, .. }, Some(state))
            if instances.is_empty() =>
        {
            remote::failover_calls(name, state, config)?
        }
        _ => None,
    };
    if let Some(calls) = calls {
        return Ok(Answer::Remote(calls));
    }
    if let Some(answer) = recursion(question, &result, config) {
        return Ok(answer);
    }

    if let LookupResult::Instances { instances, .. } = &result {
        // An instance that repeats another, or has an invalid name, does not fill the response.
        meter.try_charge(instances_cost(question.rtype, instances))?;
    }

    let (response, discarded_bytes) = build_counted_response(question, &result, config, serial);
    meter.charge_each(Rate::ENCODE, response.len() + discarded_bytes);
    Ok(Answer::Respond(response))
}

/// The work of visiting the instances. SRV records need comparisons and copies of their names.
fn instances_cost(rtype: Rtype, instances: &[&Instance]) -> usize {
    if rtype != Rtype::SRV {
        return Rate::ITEM.cost(instances.len());
    }

    let name_lens = instances
        .iter()
        .map(|instance| instance.host.node.len() + instance.effective_address().len());
    Rate::RECORD.cost(instances.len()) + Rate::TRANSFER.cost(name_lens.sum())
}

fn recursion(question: &Question, result: &LookupResult<'_>, config: &Config) -> Option<Answer> {
    if config.recursors.is_empty() {
        return None;
    }

    let is_external = matches!(
        (&question.lookup, result),
        (Lookup::External | Lookup::Reverse(_), LookupResult::NotFound)
    );
    let alias = cname_target(question, result, config).filter(|alias| {
        // Never forward a name in this server's own domain: the recursor could send the query back
        // here.
        wants_addresses(question.rtype)
            && names::parse(&alias.name, question.rtype, config) == Lookup::External
    });
    (is_external || alias.is_some()).then_some(Answer::Recurse(alias))
}
