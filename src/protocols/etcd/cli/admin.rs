//! The admin requests for a live move from etcd. The mover on the leader handles them.

use std::sync::Arc;

use quorate_base::Permission;
use quorate_etcd::mover::{Mailbox, MoveCommand};
use quorate_server::admin::{Action, BadRequest, DashboardPage, Endpoint, Extensions, Reply};
use quorate_server::dashboard_files;
use serde_json::{Value, json};

const STATUS: Endpoint = Endpoint { name: "GET /move", permission: Some(Permission::View) };
const DATA: Endpoint = Endpoint { name: "GET /move/data", permission: Some(Permission::ReadAll) };
const COMMAND: Endpoint = Endpoint { name: "POST /move/ID", permission: Some(Permission::Operate) };

/// The endpoints that this plug-in adds to the admin port.
pub const ENDPOINTS: [Endpoint; 3] = [STATUS, DATA, COMMAND];

const PAGE: DashboardPage = DashboardPage {
    name: "move",
    title: "Move",
    files: dashboard_files!("dashboard": "move.js" "steps.js"),
};

/// The name under which other members fetch the mover's report.
const REPORT_NAME: &str = "move";

const NOT_CONFIGURED_MESSAGE: &str =
    "this node is not configured for a move; set `move-from` and `move-servers` on every node";

/// Adds the move to the admin port. `mailbox` is `None` if the node is not configured for one.
pub fn register(admin: &mut Extensions, mailbox: Option<Arc<Mailbox>>) {
    let mover = LocalMover { mailbox };

    admin.endpoints.push((STATUS, Box::new(|_, _| Ok(Action::LeaderReport(REPORT_NAME)))));
    let handle = mover.clone();
    admin.endpoints.push((DATA, Box::new(move |_, _| Ok(handle.clone().data_action()))));
    let handle = mover.clone();
    let parse_command = move |name: &str, query: &str| handle.clone().command_action(name, query);
    admin.endpoints.push((COMMAND, Box::new(parse_command)));

    let handle = mover.clone();
    admin.reports.push((REPORT_NAME, Box::new(move || handle.report())));
    admin.metrics.push(Box::new(move |writer| {
        let has_alarm = mover.report()["alarm"].is_string();
        let help = "1 if a live move needs an operator.";
        writer.gauge("move_alarm", help, &[], u64::from(has_alarm));
    }));

    admin.dashboard_pages.push(PAGE);
}

#[derive(Clone)]
struct LocalMover {
    mailbox: Option<Arc<Mailbox>>,
}

impl LocalMover {
    fn report(&self) -> Value {
        match &self.mailbox {
            Some(mailbox) => mailbox.report(),
            None => json!({ "phase": null, "errors": NOT_CONFIGURED_MESSAGE }),
        }
    }

    /// Returns the sensitive data of the move: the sampled reads whose results differed from
    /// etcd's, and the password with which the mover locks other clients out of etcd. Both are
    /// replicated, so any node can serve them.
    fn data_action(self) -> Action {
        Action::Local(Box::new(move || match self.mailbox {
            Some(mailbox) => Reply::json(200, mailbox.sensitive_data()),
            None => Reply::error(409, NOT_CONFIGURED_MESSAGE),
        }))
    }

    fn command_action(self, name: &str, query: &str) -> Result<Action, BadRequest> {
        let command =
            MoveCommand::parse(name, query).map_err(|error| BadRequest(error.to_string()))?;
        Ok(Action::OnLeader(Box::new(move || self.submit(command))))
    }

    /// The reply contains the id under which the report shows the command's progress.
    fn submit(&self, command: MoveCommand) -> Reply {
        let Some(mailbox) = &self.mailbox else { return Reply::error(409, NOT_CONFIGURED_MESSAGE) };

        let id = quorate_runtime::random() as u32;
        match mailbox.submit(command, id) {
            Ok(()) => Reply::json(200, json!({ "command": id })),
            Err(error) => Reply::error(409, error.to_string()),
        }
    }
}
