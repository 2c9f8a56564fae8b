//! What plug-ins add to the admin port: endpoints, reports, metrics and pages of the dashboard.

use quorate_base::Permission;
use quorate_observe::MetricsWriter;
use serde_json::Value;

use super::dashboard::DashboardPage;
use super::http::{BadRequest, Reply};

/// A callback that writes one group of metrics for `/metrics`.
pub type MetricsSource = Box<dyn Fn(&mut MetricsWriter) + Send>;

#[derive(Clone, Copy, Debug)]
pub struct Endpoint {
    /// The method and the path pattern. A trailing "ID" matches any one path segment.
    pub name: &'static str,
    /// The required permission, or `None` for a public endpoint.
    pub permission: Option<Permission>,
}

/// Builds an action from the path segment that matched "ID" and from the query string. It runs
/// after the permission has been checked.
pub type ParseFn = Box<dyn Fn(&str, &str) -> Result<Action, BadRequest> + Send>;

pub type ReportFn = Box<dyn Fn() -> Value + Send>;

/// The work for one request to a plug-in's endpoint. It runs on the admin thread, so it must not
/// block.
pub enum Action {
    /// Runs on the node that has received the request.
    Local(Box<dyn FnOnce() -> Reply>),
    /// Runs on the leader. Any other node forwards the request.
    OnLeader(Box<dyn FnOnce() -> Reply>),
    /// Responds with the leader's report of this name.
    LeaderReport(&'static str),
}

impl std::fmt::Debug for Action {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Action::Local(_) => "Local",
            Action::OnLeader(_) => "OnLeader",
            Action::LeaderReport(_) => "LeaderReport",
        })
    }
}

#[derive(Default)]
pub struct Extensions {
    pub endpoints: Vec<(Endpoint, ParseFn)>,
    /// Reports that other members fetch by name. If members do not authenticate each other, anybody
    /// who reaches the peer port can read them.
    pub reports: Vec<(&'static str, ReportFn)>,
    pub metrics: Vec<MetricsSource>,
    pub dashboard_pages: Vec<DashboardPage>,
}

impl Extensions {
    pub(super) fn report(&self, name: &str) -> Option<Value> {
        let (_, report) = self.reports.iter().find(|(report_name, _)| *report_name == name)?;
        Some(report())
    }
}
