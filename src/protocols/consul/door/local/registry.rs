//! An agent's services and checks. They take precedence over the catalog's records for the agent's
//! node.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::Nanos;
use quorate_base::checksum::hash64;
use quorate_base::meter::{Exhausted, Meter};
use quorate_codecs::http1::percent_encode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::change::{Change, is_script};
use super::depth::without_deep_values;
use crate::door::agent::services::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use crate::door::definitions::{CheckDefinition, Registrant};
use crate::door::json::JsonObject;
use crate::door::probes::plan::ProbePlan;
use crate::door::probes::tracker::{CheckTracker, ProbeSlots};
use crate::door::schema;
use crate::probe::{AddressPolicy, Probe};
use crate::realm::records::{self, CRITICAL};

/// A `PUT` request that the agent must send to a server.
#[derive(Debug, PartialEq)]
pub struct Call {
    pub path: String,
    /// The ACL token with which the service or check was registered. If it is `None`, the agent's
    /// own token is used.
    pub token: Option<String>,
    pub body: Value,
}

/// The agent's local services and checks, keyed by lowercase id.
#[derive(Default, Serialize, Deserialize)]
pub struct Registry {
    services: BTreeMap<String, Entry>,
    checks: BTreeMap<String, Entry>,
    /// The number of probes started so far. It supplies each probe's sequence number.
    #[serde(skip)]
    probe_count: u64,
    #[serde(skip)]
    probe_slots: ProbeSlots,
}

#[derive(Default, Serialize, Deserialize)]
struct Entry {
    body: JsonObject,
    token: String,
    /// Whether the entry comes from a configuration file.
    #[serde(alias = "is_of_file")]
    is_from_file: bool,
    /// Whether this version of the entry has been sent to a server.
    #[serde(skip)]
    is_sent: bool,
    /// For a service, the JSON that the servers listed for it at the last `reconcile`. If a later
    /// `reconcile` finds different JSON, another client has changed the service.
    #[serde(skip)]
    synced_row: Option<Value>,
    /// For a check, whether its latest status, from the catalog or from a probe, is critical.
    #[serde(skip)]
    is_critical: bool,
    #[serde(skip)]
    tracker: Option<CheckTracker>,
    /// The check's last recorded status and output, and whether they must still be sent to a
    /// server.
    #[serde(skip)]
    result: Option<(String, String, bool)>,
}

impl Entry {
    fn text(&self, name: &str) -> &str {
        schema::text(&self.body, name).unwrap_or_default()
    }

    fn belongs_to(&self, service: &str) -> bool {
        self.text("ServiceID").eq_ignore_ascii_case(service)
    }

    /// Whether the catalog has the fields that this service has set, as far as the servers store
    /// them unchanged.
    fn matches_row(&self, row: &Value) -> bool {
        ["Address", "Port", "Tags", "Meta"].into_iter().all(|field| {
            let own = schema::get(&self.body, field);
            own.is_null() || own == "" || row[field].is_null() || *own == row[field]
        })
    }

    fn new_tracker(&self, id: &str, now: Nanos, meter: &Meter) -> Option<CheckTracker> {
        let (ProbePlan { rules, .. }, is_probe) =
            parse_plan(&self.body, &self.token, meter).ok()?;
        let delay = Nanos(hash64(id.as_bytes()) % rules.interval.0.max(1));
        let first_probe_at = if is_probe { now.plus(delay) } else { Nanos::MAX };
        Some(CheckTracker::new(&records::Check::default(), "", rules, now, first_probe_at))
    }

    fn call(&self, path: String, body: Value) -> Call {
        Call { path, token: Some(self.token.clone()), body }
    }
}

/// Returns the plan of a check, and whether the agent must probe it.
fn parse_plan(
    check: &JsonObject,
    token: &str,
    meter: &Meter,
) -> Result<(ProbePlan, bool), Exhausted> {
    let registrant = Registrant { is_local: true, client: Some(hash64(token.as_bytes())) };
    let definition = CheckDefinition::parse(check).unwrap_or_default().registered_by(registrant);
    Ok((ProbePlan::parse(&definition.probe, "", "", true, meter)?, definition.is_probe()))
}

/// Indexes the rows of a response to `/v1/agent/services` or `/v1/agent/checks` by their lowercase
/// ids.
fn index_by_id(listing: &Value) -> BTreeMap<String, &Value> {
    listing
        .as_object()
        .into_iter()
        .flatten()
        .map(|(id, row)| (id.to_ascii_lowercase(), row))
        .collect()
}

impl Registry {
    /// Deserializes the output of `save`. Drops script checks unless `allows_scripts` is set.
    pub fn load(bytes: &[u8], allows_scripts: bool) -> serde_json::Result<Registry> {
        let mut registry: Registry = serde_json::from_slice(&without_deep_values(bytes))?;
        registry.checks.retain(|_, check| allows_scripts || !is_script(&check.body));
        Ok(registry)
    }

    /// Serializes the registry. The output contains ACL token secrets.
    pub fn save(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are strings")
    }

    /// Whether the registration that a change depends on exists. A removal depends on its service
    /// or check, and a new check depends on its service.
    pub fn has_target(&self, change: &Change) -> bool {
        let has_service = |id: &str| self.services.contains_key(&id.to_ascii_lowercase());
        match change {
            Change::RegisterService { .. } => true,
            Change::RegisterCheck(check) => {
                check["ServiceID"].as_str().is_none_or(|id| id.is_empty() || has_service(id))
            }
            Change::DeregisterService(id) => has_service(id),
            Change::DeregisterCheck(id) => self.checks.contains_key(&id.to_ascii_lowercase()),
        }
    }

    /// Applies a client's request. `is_sent` is true if a server has already applied it.
    pub fn apply(&mut self, change: Change, token: &str, is_sent: bool) {
        self.put(change, || Entry { token: token.into(), is_sent, ..Entry::default() });
    }

    /// Replaces all registrations that come from configuration files. Each change is paired with
    /// its ACL token.
    pub fn replace_files(&mut self, changes: Vec<(Change, String)>) {
        let old_checks: BTreeMap<_, _> =
            self.checks.extract_if(.., |_, check| check.is_from_file).collect();
        self.services.retain(|_, service| !service.is_from_file);
        for (change, token) in changes {
            self.put(change, || Entry {
                token: token.clone(),
                is_from_file: true,
                ..Entry::default()
            });
        }
        for (id, old_check) in old_checks {
            if let Some(new_check) =
                self.checks.get_mut(&id).filter(|new_check| new_check.body == old_check.body)
            {
                new_check.tracker = old_check.tracker;
                new_check.result = old_check.result;
            }
        }
        let has_service =
            |id: &str| id.is_empty() || self.services.contains_key(&id.to_ascii_lowercase());
        self.checks.retain(|_, check| has_service(check.text("ServiceID")));
    }

    fn put(&mut self, change: Change, new_entry: impl Fn() -> Entry) {
        let checks = match change {
            Change::RegisterService { id, body, checks, replace_checks } => {
                let new_ids: BTreeSet<_> =
                    checks.iter().filter_map(|new| new["CheckID"].as_str()).collect();
                let is_retained = |check: &Entry| new_ids.contains(check.text("CheckID"));
                self.checks.retain(|_, check| {
                    !replace_checks || !check.belongs_to(&id) || is_retained(check)
                });
                self.services.insert(id.to_ascii_lowercase(), Entry { body, ..new_entry() });
                checks
            }
            Change::RegisterCheck(check) => vec![check],
            Change::DeregisterService(id) => {
                self.services.remove(&id.to_ascii_lowercase());
                return self.checks.retain(|_, check| id.is_empty() || !check.belongs_to(&id));
            }
            Change::DeregisterCheck(id) => {
                return drop(self.checks.remove(&id.to_ascii_lowercase()));
            }
        };

        for body in checks {
            let mut new_check = Entry { body, ..new_entry() };
            let id = new_check.text("CheckID").to_ascii_lowercase();
            // Keep the probe schedule and the last result of an unchanged check. Clients repeat
            // their registrations, and a repeat must not postpone the probes.
            if let Some(old_check) =
                self.checks.remove(&id).filter(|old_check| old_check.body == new_check.body)
            {
                new_check.tracker = old_check.tracker;
                new_check.result = old_check.result;
            }
            self.checks.insert(id, new_check);
        }
    }

    /// Whether this agent probes the check, so that clients must not set its status.
    pub fn is_probed(&self, id: &str) -> bool {
        let definition = self
            .checks
            .get(&id.to_ascii_lowercase())
            .map(|check| CheckDefinition::parse(&check.body));
        definition
            .is_some_and(|definition| definition.is_ok_and(|definition| definition.is_probe()))
    }

    /// Returns the probes that are due. Each probe calls `on_done` with its sequence number, status
    /// and output.
    pub fn due_probes(
        &mut self,
        now: Nanos,
        on_done: impl FnOnce(u64, &'static str, String) + Clone + Send + 'static,
        meter: &Meter,
    ) -> Vec<Probe> {
        let mut probes = Vec::new();
        for (id, check) in &mut self.checks {
            if check.tracker.is_none() {
                check.tracker = check.new_tracker(id, now, meter);
            }

            let is_due = |tracker: &&mut CheckTracker| {
                tracker.next_probe_at <= now && tracker.in_flight.is_none()
            };
            let Some(tracker) = check.tracker.as_mut().filter(is_due) else { continue };
            self.probe_count += 1;
            let number = self.probe_count;
            let Some(slot) = tracker.acquire_slot(&self.probe_slots, now, number) else { continue };
            let Ok((plan, _)) = parse_plan(&check.body, &check.token, meter) else { continue };

            let on_done = on_done.clone();
            let policy = AddressPolicy { allows_all: true, ..AddressPolicy::default() };
            let on_done = move |status, output| on_done(number, status, output);
            probes.push(tracker.start(slot, &plan, number, policy, on_done));
        }
        probes
    }

    /// Records the result of a probe. Returns true if an update must be sent to a server.
    pub fn on_probe_result(&mut self, now: Nanos, number: u64, status: &str, output: &str) -> bool {
        let is_match = |check: &&mut Entry| {
            check.tracker.as_ref().is_some_and(|tracker| tracker.in_flight == Some(number))
        };
        let Some(Entry { tracker: Some(tracker), result, is_critical, .. }) =
            self.checks.values_mut().find(is_match)
        else {
            return false;
        };
        tracker.in_flight = None;
        tracker.next_probe_at = now.plus(tracker.rules.interval);
        let Some((status, output)) = tracker.record(now, status, output) else { return false };
        *is_critical = status == CRITICAL;
        *result = Some((status, output, true));
        true
    }

    /// Takes the check updates that have not been sent to a server yet.
    pub fn take_updates(&mut self) -> Vec<Call> {
        let take_update = |check: &mut Entry| {
            let (status, output, is_unsent) = check.result.as_mut()?;
            let body =
                std::mem::take(is_unsent).then(|| json!({"Status": status, "Output": output}))?;
            let id = percent_encode(check.text("CheckID").as_bytes());
            Some(check.call(format!("/v1/agent/check/update/{id}"), body))
        };
        self.checks.values_mut().filter_map(take_update).collect()
    }

    /// Marks all entries as unsent. Use this method when calls to the servers may have been lost:
    /// the next `reconcile` and `take_updates` then repeat them.
    pub fn mark_unsynced(&mut self) {
        for entry in self.services.values_mut().chain(self.checks.values_mut()) {
            entry.is_sent = false;
            entry.result.iter_mut().for_each(|(_, _, is_unsent)| *is_unsent = true);
        }
    }

    /// Compares the registry with the servers' responses to `/v1/agent/services` and
    /// `/v1/agent/checks?status-only`, and returns the calls that make the catalog match the
    /// registry. Consul calls this process anti-entropy.
    pub fn reconcile(&mut self, node: &str, services: &Value, checks: &Value) -> Vec<Call> {
        let services = index_by_id(services);
        let checks = index_by_id(checks);

        self.remove_expired_services(&services);
        self.compare_checks(&checks);

        let mut calls = self.register_services(&services);
        for check in self.checks.values_mut() {
            if !std::mem::replace(&mut check.is_sent, true) && check.belongs_to("") {
                let body = check.body.clone().into();
                calls.push(check.call("/v1/agent/check/register".into(), body));
            }
        }

        let deregistration = |field: &str, id: &str| Call {
            path: "/v1/catalog/deregister".into(),
            token: None,
            body: json!({"Node": node, field: id}),
        };
        let is_maintenance =
            |id: &str| id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE);
        let unknown_services = services.keys().filter(|id| !self.services.contains_key(*id));
        calls.extend(unknown_services.map(|id| deregistration("ServiceID", id)));
        let unknown_checks =
            checks.keys().filter(|id| !self.checks.contains_key(*id) && !is_maintenance(id));
        calls.extend(unknown_checks.map(|id| deregistration("CheckID", id)));
        calls
    }

    /// Forgets the services that the servers removed because of `DeregisterCriticalServiceAfter`,
    /// so that they are not registered again.
    fn remove_expired_services(&mut self, services: &BTreeMap<String, &Value>) {
        let has_expired = |check: &&Entry| {
            check.is_critical
                && CheckDefinition::parse(&check.body)
                    .is_ok_and(|definition| definition.deregister_after > 0)
        };
        let expired_ids = self
            .checks
            .values()
            .filter(has_expired)
            .map(|check| check.text("ServiceID").to_ascii_lowercase());
        for id in expired_ids.filter(|id| !services.contains_key(id)).collect::<Vec<_>>() {
            self.put(Change::DeregisterService(id), Entry::default);
        }
    }

    /// Marks a check as unsent if the catalog lacks it, and its result if the catalog has another.
    fn compare_checks(&mut self, checks: &BTreeMap<String, &Value>) {
        for (id, check) in &mut self.checks {
            let status = checks.get(id).and_then(|row| row["Status"].as_str());
            check.is_sent &= status.is_some();
            check.is_critical = status == Some(CRITICAL);
            check.result.iter_mut().for_each(|(recorded_status, _, is_unsent)| {
                *is_unsent |= status != Some(recorded_status)
            });
        }
    }

    /// Returns a registration for each service that differs from the catalog's.
    fn register_services(&mut self, services: &BTreeMap<String, &Value>) -> Vec<Call> {
        let mut checks_by_service = BTreeMap::<String, Vec<&Entry>>::new();
        for check in self.checks.values() {
            checks_by_service
                .entry(check.text("ServiceID").to_ascii_lowercase())
                .or_default()
                .push(check);
        }

        let mut calls = Vec::new();
        for (id, service) in &mut self.services {
            let mut catalog_row = services.get(id).map(|row| (*row).clone());
            if let Some(row) = catalog_row.as_mut().filter(|row| row["EnableTagOverride"] == true) {
                let tags = row["Tags"].take();
                service.body.insert("Tags".into(), tags);
            }

            let service_checks = checks_by_service.remove(id).unwrap_or_default();
            let is_intact = catalog_row.as_ref().is_some_and(|row| match &service.synced_row {
                Some(synced_row) => synced_row == row,
                None => service.matches_row(row),
            });
            let is_synced =
                service.is_sent && is_intact && service_checks.iter().all(|check| check.is_sent);
            service.is_sent = true;
            service.synced_row = catalog_row.filter(|_| is_synced);

            if !is_synced {
                // Register the service and its checks in one call, because a service without checks
                // would appear healthy.
                let mut body = Value::from(service.body.clone());
                body["Checks"] =
                    service_checks.iter().map(|check| Value::from(check.body.clone())).collect();
                calls.push(service.call("/v1/agent/service/register".into(), body));
            }
        }
        calls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registry_with(service: &str) -> Registry {
        let mut registry = Registry::default();
        let change = Change::parse(
            "/v1/agent/service/register",
            "",
            service.as_bytes(),
            &Meter::unlimited(),
        )
        .unwrap()
        .unwrap();
        registry.apply(change, "t", true);
        registry
    }

    fn paths(calls: Vec<Call>) -> Vec<String> {
        calls.into_iter().map(|call| call.path).collect()
    }

    #[test]
    fn the_catalog_is_repaired_only_where_it_differs() {
        let mut registry = registry_with(r#"{"Name":"Web","Check":{"TTL":"5s"}}"#);
        let web_services = json!({"Web": {"Port": 1}});
        let web_checks = json!({"service:Web": {"Status": "passing"}, "_node_maintenance": {}});
        assert_eq!(registry.reconcile("n", &web_services, &web_checks), []);
        for (services, checks) in [
            (&json!({"Web": {"Port": 2}}), &web_checks),
            (&web_services, &json!({})),
            (&json!({}), &json!({})),
        ] {
            assert_eq!(
                paths(registry.reconcile("n", services, checks)),
                ["/v1/agent/service/register"]
            );
            assert_eq!(registry.reconcile("n", &web_services, &web_checks), []);
        }
        let calls = registry.reconcile("n", &json!({"Web": {"Port": 1}, "other": {}}), &web_checks);
        let bodies: Vec<_> = calls.into_iter().map(|call| call.body).collect();
        assert_eq!(bodies, [json!({"Node": "n", "ServiceID": "other"})]);
    }

    #[test]
    fn reaped_service_is_not_registered_again() {
        let mut registry = registry_with(
            r#"{"Name":"web","Check":{"TTL":"5s","DeregisterCriticalServiceAfter":"1m"}}"#,
        );
        assert_eq!(
            registry.reconcile(
                "n",
                &json!({"web": {}}),
                &json!({"service:web": {"Status": "critical"}})
            ),
            []
        );
        assert_eq!(registry.reconcile("n", &json!({}), &json!({})), []);
        assert!(!registry.has_target(&Change::DeregisterService("web".into())));
    }

    #[test]
    fn a_stored_script_is_dropped_once_scripts_are_disabled() {
        let bytes =
            registry_with(r#"{"Name":"web","Check":{"Args":["true"],"Interval":"1s"}}"#).save();
        let is_probed = |allows_scripts| {
            Registry::load(&bytes, allows_scripts).unwrap().is_probed("service:web")
        };
        assert!(is_probed(true) && !is_probed(false));
    }
}
