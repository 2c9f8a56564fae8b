//! An agent's services and checks. For the agent's node they take precedence over the catalog.

use std::collections::BTreeMap;

use quorate_base::Nanos;
use quorate_base::sum::hash64;
use quorate_door::probe::{Probe, Reach};
use quorate_realms::catalog::records::{self, CRITICAL};
use quorate_wire::http1::encoded;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::change::{Change, is_script};
use super::depth::without_deep_values;
use crate::agent::services::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use crate::definitions::{Definition, Registrant};
use crate::probes::plan::Plan;
use crate::probes::watch::{Threads, Watch};
use crate::shapes;

/// A `PUT` for a server.
#[derive(Debug, PartialEq)]
pub struct Call {
    pub path: String,
    /// The token of the registration. `None` selects the agent's own.
    pub token: Option<String>,
    pub body: Value,
}

/// Both maps are indexed by ids in lower case.
#[derive(Default, Serialize, Deserialize)]
pub struct Registry {
    services: BTreeMap<String, Entry>,
    checks: BTreeMap<String, Entry>,
    /// The number of probes started.
    #[serde(skip)]
    started: u64,
    #[serde(skip)]
    threads: Threads,
}

#[derive(Default, Serialize, Deserialize)]
struct Entry {
    body: Map<String, Value>,
    token: String,
    /// It comes from a configuration file.
    is_of_file: bool,
    /// A server has been told of this version.
    #[serde(skip)]
    is_sent: bool,
    /// For a service: how the catalog showed it after that.
    #[serde(skip)]
    listed: Option<Value>,
    /// For a check: it was critical when the catalog last showed it, or since.
    #[serde(skip)]
    is_critical: bool,
    #[serde(skip)]
    watch: Option<Watch>,
    /// The status and output of the check's last probe that counted, and whether a server has to be told.
    #[serde(skip)]
    result: Option<(String, String, bool)>,
}

impl Entry {
    fn text(&self, name: &str) -> &str {
        shapes::text(&self.body, name).unwrap_or_default()
    }

    fn is_of(&self, service: &str) -> bool {
        self.text("ServiceID").eq_ignore_ascii_case(service)
    }

    fn call(&self, path: String, body: Value) -> Call {
        Call { path, token: Some(self.token.clone()), body }
    }
}

/// Indexes an agent's listing by ids in lower case.
fn by_id(listing: &Value) -> BTreeMap<String, &Value> {
    listing.as_object().into_iter().flatten().map(|(id, row)| (id.to_ascii_lowercase(), row)).collect()
}

impl Registry {
    /// Reads what `save` has written. Script checks are dropped unless clients may still register them.
    pub fn load(bytes: &[u8], allows_scripts: bool) -> Result<Registry, String> {
        let mut registry: Registry =
            serde_json::from_slice(&without_deep_values(bytes)).map_err(|why| why.to_string())?;
        registry.checks.retain(|_, check| allows_scripts || !is_script(&check.body));
        Ok(registry)
    }

    /// The result contains tokens.
    pub fn save(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are strings")
    }

    /// Whether the service or check that the change removes, or the service of a new check, is registered.
    pub fn has_target(&self, change: &Change) -> bool {
        let has_service = |id: &str| self.services.contains_key(&id.to_ascii_lowercase());
        match change {
            Change::Service { .. } => true,
            Change::Check(check) => {
                check["ServiceID"].as_str().is_none_or(|id| id.is_empty() || has_service(id))
            }
            Change::DropService(id) => has_service(id),
            Change::DropCheck(id) => self.checks.contains_key(&id.to_ascii_lowercase()),
        }
    }

    /// Applies a client's request. `is_sent` says that a server has already done so.
    pub fn apply(&mut self, change: Change, token: &str, is_sent: bool) {
        self.put(change, || Entry { token: token.into(), is_sent, ..Entry::default() });
    }

    /// Replaces the registrations that come from files. Each has its token.
    pub fn replace_files(&mut self, all: Vec<(Change, String)>) {
        let old: BTreeMap<_, _> = self.checks.extract_if(.., |_, check| check.is_of_file).collect();
        self.services.retain(|_, service| !service.is_of_file);
        for (change, token) in all {
            self.put(change, || Entry { token: token.clone(), is_of_file: true, ..Entry::default() });
        }
        for (id, old) in old {
            if let Some(new) = self.checks.get_mut(&id).filter(|new| new.body == old.body) {
                (new.watch, new.result) = (old.watch, old.result);
            }
        }
        let has_service = |id: &str| id.is_empty() || self.services.contains_key(&id.to_ascii_lowercase());
        self.checks.retain(|_, check| has_service(check.text("ServiceID")));
    }

    fn put(&mut self, change: Change, blank: impl Fn() -> Entry) {
        let checks = match change {
            Change::Service { id, body, checks, replaces } => {
                let is_kept =
                    |check: &Entry| checks.iter().any(|new| new["CheckID"] == check.text("CheckID"));
                self.checks.retain(|_, check| !replaces || !check.is_of(&id) || is_kept(check));
                self.services.insert(id.to_ascii_lowercase(), Entry { body, ..blank() });
                checks
            }
            Change::Check(check) => vec![check],
            Change::DropService(id) => {
                self.services.remove(&id.to_ascii_lowercase());
                return self.checks.retain(|_, check| id.is_empty() || !check.is_of(&id));
            }
            Change::DropCheck(id) => return drop(self.checks.remove(&id.to_ascii_lowercase())),
        };
        for body in checks {
            let mut new = Entry { body, ..blank() };
            let id = new.text("CheckID").to_ascii_lowercase();
            // Clients repeat their registrations, which must not postpone the probes.
            if let Some(old) = self.checks.remove(&id).filter(|old| old.body == new.body) {
                (new.watch, new.result) = (old.watch, old.result);
            }
            self.checks.insert(id, new);
        }
    }

    /// Whether this agent probes the check, so that clients must not set its status.
    pub fn probes(&self, id: &str) -> bool {
        let definition = self.checks.get(&id.to_ascii_lowercase()).map(|check| Definition::read(&check.body));
        definition.is_some_and(|definition| definition.is_ok_and(|definition| definition.is_probe()))
    }

    /// Returns the probes that are due. `done` gets each one's number, status and output.
    pub fn due_probes(
        &mut self,
        now: Nanos,
        done: impl FnOnce(u64, &'static str, String) + Clone + Send + 'static,
    ) -> Vec<Probe> {
        let mut probes = Vec::new();
        for (id, check) in &mut self.checks {
            let watch = check.watch.get_or_insert_with(|| {
                let definition =
                    Definition::read(&check.body).unwrap_or_default().registered_by(Registrant {
                        is_local: true,
                        client: Some(hash64(check.token.as_bytes())),
                    });
                let plan = Plan::read(&definition.probe, "", "", true);
                let first = now.plus(Nanos(hash64(id.as_bytes()) % plan.interval.0.max(1)));
                Watch::new(
                    &records::Check::default(),
                    "",
                    plan,
                    now,
                    if definition.is_probe() { first } else { Nanos::MAX },
                )
            });
            if watch.next <= now && watch.in_flight.is_none() {
                self.started += 1;
                let (number, done) = (self.started, done.clone());
                let reach = Reach { is_local: true, ..Reach::default() };
                probes.extend(watch.start(&self.threads, now, number, reach, move |status, output| {
                    done(number, status, output)
                }));
            }
        }
        probes
    }

    /// Records the result of a probe. Returns true if a server has to be told.
    pub fn on_probed(&mut self, now: Nanos, number: u64, status: &str, output: &str) -> bool {
        let is_it =
            |check: &&mut Entry| check.watch.as_ref().is_some_and(|watch| watch.in_flight == Some(number));
        let Some(Entry { watch: Some(watch), result, is_critical, .. }) =
            self.checks.values_mut().find(is_it)
        else {
            return false;
        };
        (watch.in_flight, watch.next) = (None, now.plus(watch.plan.interval));
        let Some((status, output)) = watch.find(now, status, output) else { return false };
        *is_critical = status == CRITICAL;
        *result = Some((status, output, true));
        true
    }

    /// Takes the results that no server has been told yet.
    pub fn results(&mut self) -> Vec<Call> {
        let call =
            |check: &mut Entry| {
                let (status, output, is_new) = check.result.as_mut()?;
                let body = std::mem::take(is_new).then(|| json!({"Status": status, "Output": output}))?;
                Some(check.call(
                    format!("/v1/agent/check/update/{}", encoded(check.text("CheckID").as_bytes())),
                    body,
                ))
            };
        self.checks.values_mut().filter_map(call).collect()
    }

    /// Notes that calls may have been lost. The next `repairs` and `results` repeat them.
    pub fn doubt(&mut self) {
        for entry in self.services.values_mut().chain(self.checks.values_mut()) {
            entry.is_sent = false;
            entry.result.iter_mut().for_each(|(_, _, is_new)| *is_new = true);
        }
    }

    /// Compares with the responses to `/v1/agent/services` and `/v1/agent/checks`, and returns the calls that repair the catalog.
    pub fn repairs(&mut self, node: &str, services: &Value, checks: &Value) -> Vec<Call> {
        let (services, checks) = (by_id(services), by_id(checks));
        // The servers deregister a service that has stayed critical, if its check says so.
        let has_expired = |check: &&Entry| {
            check.is_critical && Definition::read(&check.body).is_ok_and(|found| found.grace > 0)
        };
        let expired = self
            .checks
            .values()
            .filter(has_expired)
            .map(|check| check.text("ServiceID").to_ascii_lowercase());
        for id in expired.filter(|id| !services.contains_key(id)).collect::<Vec<_>>() {
            self.put(Change::DropService(id), Entry::default);
        }
        for (id, check) in &mut self.checks {
            let status = checks.get(id).and_then(|row| row["Status"].as_str());
            check.is_sent &= status.is_some();
            check.is_critical = status == Some(CRITICAL);
            check.result.iter_mut().for_each(|(own, _, is_new)| *is_new |= status != Some(own));
        }
        let mut calls = Vec::new();
        for (id, service) in &mut self.services {
            let mut listed = services.get(id).map(|row| (*row).clone());
            if let Some(row) = listed.as_mut().filter(|row| row["EnableTagOverride"] == true) {
                let tags = row["Tags"].take();
                service.body.insert("Tags".into(), tags);
            }
            let own: Vec<&Entry> = self.checks.values().filter(|check| check.is_of(id)).collect();
            let is_intact = listed.is_some() && (service.listed.is_none() || service.listed == listed);
            let is_right = service.is_sent && is_intact && own.iter().all(|check| check.is_sent);
            (service.is_sent, service.listed) = (true, listed.filter(|_| is_right));
            if !is_right {
                // One call has the service with its checks, so that it never appears healthy for lack of them.
                let mut body = Value::from(service.body.clone());
                body["Checks"] = own.iter().map(|check| Value::from(check.body.clone())).collect();
                calls.push(service.call("/v1/agent/service/register".into(), body));
            }
        }
        for check in self.checks.values_mut() {
            if !std::mem::replace(&mut check.is_sent, true) && check.is_of("") {
                calls.push(check.call("/v1/agent/check/register".into(), check.body.clone().into()));
            }
        }
        let remove = |field: &str, id: &str| Call {
            path: "/v1/catalog/deregister".into(),
            token: None,
            body: json!({"Node": node, field: id}),
        };
        let is_maintenance = |id: &str| id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE);
        calls.extend(
            services.keys().filter(|id| !self.services.contains_key(*id)).map(|id| remove("ServiceID", id)),
        );
        calls.extend(
            checks
                .keys()
                .filter(|id| !self.checks.contains_key(*id) && !is_maintenance(id))
                .map(|id| remove("CheckID", id)),
        );
        calls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(service: &str) -> Registry {
        let mut registry = Registry::default();
        registry.apply(
            Change::read("/v1/agent/service/register", "", service.as_bytes()).unwrap().unwrap(),
            "t",
            true,
        );
        registry
    }

    fn paths(calls: Vec<Call>) -> Vec<String> {
        calls.into_iter().map(|call| call.path).collect()
    }

    #[test]
    fn the_catalog_is_repaired_only_where_it_differs() {
        let mut registry = with(r#"{"Name":"Web","Check":{"TTL":"5s"}}"#);
        let (web, check) = (
            json!({"Web": {"Port": 1}}),
            json!({"service:Web": {"Status": "passing"}, "_node_maintenance": {}}),
        );
        assert_eq!(registry.repairs("n", &web, &check), []);
        for (services, checks) in
            [(&json!({"Web": {"Port": 2}}), &check), (&web, &json!({})), (&json!({}), &json!({}))]
        {
            assert_eq!(paths(registry.repairs("n", services, checks)), ["/v1/agent/service/register"]);
            assert_eq!(registry.repairs("n", &web, &check), []);
        }
        let calls = registry.repairs("n", &json!({"Web": {"Port": 1}, "other": {}}), &check);
        assert_eq!(
            calls.iter().map(|call| &call.body).collect::<Vec<_>>(),
            [&json!({"Node": "n", "ServiceID": "other"})]
        );
    }

    #[test]
    fn a_service_that_the_servers_have_reaped_is_not_brought_back() {
        let mut registry =
            with(r#"{"Name":"web","Check":{"TTL":"5s","DeregisterCriticalServiceAfter":"1m"}}"#);
        assert_eq!(
            registry.repairs("n", &json!({"web": {}}), &json!({"service:web": {"Status": "critical"}})),
            []
        );
        assert_eq!(registry.repairs("n", &json!({}), &json!({})), []);
        assert!(!registry.has_target(&Change::DropService("web".into())));
    }

    #[test]
    fn a_stored_script_is_dropped_once_scripts_are_disabled() {
        let saved = with(r#"{"Name":"web","Check":{"Args":["true"],"Interval":"1s"}}"#).save();
        assert_eq!(
            [true, false].map(|allows| Registry::load(&saved, allows).unwrap().probes("service:web")),
            [true, false]
        );
    }
}
