//! The client connections of all members, the most expensive ones first.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::zip;
use quorate_base::Nanos;
use quorate_pipeline::edge::{Cost, Errand, Listed, Roster};
use quorate_pipeline::lane::Bell;
use serde_json::{Value, json};
use tokio::{sync, time};

use super::Backend;
use super::answer::Reply;
use crate::clock;

/// The maximum number of rows that a page shows, and that a lane lists.
const ROWS: usize = 200;
/// The minimum and maximum interval over which request rates are measured.
const SPAN: Duration = Duration::from_secs(1);
const OLD: Nanos = Nanos(10_000_000_000);
/// How long to wait for a lane's list: the number of checks, and the time between two.
const LOOKS: u32 = 500;
const LOOK: Duration = Duration::from_millis(2);
/// The time limit for another member, which may have to count requests first.
const PATIENCE: Duration = Duration::from_secs(4);

#[derive(Default)]
pub struct Callers {
    /// By the number of the lane.
    rosters: Vec<Arc<Roster>>,
    /// When the lists were made last.
    made: Cell<Nanos>,
    /// Lanes make one list at a time.
    turn: sync::Mutex<()>,
}

pub fn cost(by: &str) -> Option<Cost> {
    match by {
        "requests" => Some(Cost::Requests),
        "watches" => Some(Cost::Watches),
        "unread" => Some(Cost::Unread),
        _ => None,
    }
}

fn name(by: Cost) -> &'static str {
    match by {
        Cost::Requests => "requests",
        Cost::Watches => "watches",
        Cost::Unread => "unread",
    }
}

impl Callers {
    pub fn new(rosters: Vec<Arc<Roster>>) -> Callers {
        Callers { rosters, ..Callers::default() }
    }
}

impl Backend {
    /// Sends a lane an operator's order.
    pub fn errand(&self, lane: usize, errand: Errand) {
        if let Some(roster) = self.callers.rosters.get(lane) {
            roster.send(errand);
            self.bells.iter().for_each(|bell| bell.ring());
        }
    }

    async fn listed(&self, by: Cost) -> Vec<Listed> {
        let rosters = &self.callers.rosters;
        let asked: Vec<u64> = rosters.iter().map(|roster| roster.ask(by)).collect();
        let mut lists: Vec<Option<Listed>> = rosters.iter().map(|_| None).collect();
        for _ in 0..LOOKS {
            self.bells.iter().for_each(|bell| bell.ring());
            time::sleep(LOOK).await;
            for ((roster, asked), list) in rosters.iter().zip(&asked).zip(&mut lists) {
                *list = list.take().or_else(|| roster.take(*asked));
            }
            if lists.iter().all(Option::is_some) {
                break;
            }
        }
        self.callers.made.set(clock::now());
        lists.into_iter().map(Option::unwrap_or_default).collect()
    }

    /// The connections of this node.
    pub async fn callers(&self, by: Cost) -> Value {
        let _turn = self.callers.turn.lock().await;
        let node = self.questions.cached_status().await.map_or(0, |status| status.node.0);
        if clock::now().since(self.callers.made.get()) > OLD {
            self.listed(by).await;
            time::sleep(SPAN).await;
        }
        let (mut rows, mut doors) = (Vec::new(), BTreeMap::new());
        for (lane, listed) in self.listed(by).await.into_iter().enumerate() {
            listed.doors.iter().for_each(|(door, count)| *doors.entry(*door).or_insert(0) += count);
            rows.extend(listed.rows.into_iter().map(|row| {
                let (ip, port) = row.from;
                let session = Some(row.client.session).filter(|id| *id != 0).map(|id| format!("{id:x}"));
                json!({
                    "id": format!("{node}-{lane}-{}-{}", row.conn.slot, row.conn.generation),
                    "node": node,
                    "door": row.door,
                    "from": std::net::SocketAddr::new(ip, port).to_string(),
                    "session": session,
                    "requests": row.requests,
                    "watches": row.client.watches,
                    "unread": row.unread,
                })
            }));
        }
        json!({ "rows": rows, "doors": doors })
    }

    /// The connections of all members.
    pub async fn connections(&self, by: Cost) -> Reply {
        let status = match self.questions.cached_status().await {
            Ok(status) => status,
            Err(why) => return Reply::error(503, why),
        };
        let others = status.others();
        let page = format!("connections {}", name(by));
        let (own, said) = zip(self.callers(by), self.others.ask(&others, &page, PATIENCE)).await;
        let silent: Vec<u8> = others
            .iter()
            .zip(&said)
            .filter(|(_, said)| said.is_err())
            .map(|(member, _)| member.id.0)
            .collect();
        let told: Vec<Value> = said.into_iter().flatten().chain([own]).collect();
        let mut doors: BTreeMap<&str, u64> = BTreeMap::new();
        for (door, count) in told.iter().filter_map(|one| one["doors"].as_object()).flatten() {
            *doors.entry(door).or_default() += count.as_u64().unwrap_or(0);
        }
        let mut rows: Vec<&Value> = told.iter().filter_map(|one| one["rows"].as_array()).flatten().collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row[name(by)].as_u64()));
        rows.truncate(ROWS);
        Reply::json(200, json!({ "rows": rows, "doors": doors, "silent": silent }))
    }
}
