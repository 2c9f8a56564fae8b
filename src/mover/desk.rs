//! The operator's way to a node's mover: orders go in, and reports come out. Any thread may use it.

use std::sync::{Mutex, MutexGuard};

use quorate_base::Nanos;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Check,
    Start {
        again: bool,
    },
    Rehearse,
    /// `leaves_clients`: even if etcd has other watchers. `is_port_closed`: others cannot reach etcd's client port.
    Switch {
        leaves_clients: bool,
        is_port_closed: bool,
        pause_max: Nanos,
    },
    /// This and a switch are undone when they have held writes for `pause_max`.
    Back {
        pause_max: Nanos,
    },
    /// `detaches`: even while etcd leads.
    Finish {
        detaches: bool,
    },
    /// 0 stops the comparison.
    Compare {
        one_in: u32,
    },
}

impl Order {
    /// The default leaves time to undo a return within a second.
    pub const PAUSE_MAX: Nanos = crate::hub::ms(900);
    pub const SWITCH: Order =
        Order::Switch { leaves_clients: false, is_port_closed: false, pause_max: Order::PAUSE_MAX };
    pub const BACK: Order = Order::Back { pause_max: Order::PAUSE_MAX };

    /// Parses the name and the query of an admin request.
    pub fn parse(name: &str, query: &str) -> Result<Order, String> {
        let has = |word| query.split('&').any(|given| given == word);
        let pause_max =
            match query.split('&').find_map(|given| given.strip_prefix("max-pause-ms=")).map(str::parse) {
                None => Order::PAUSE_MAX,
                Some(Ok(millis @ 1..=4000)) => Nanos::from_millis(millis),
                Some(_) => return Err("max-pause-ms: a number from 1 to 4000".into()),
            };
        Ok(match name {
            "check" => Order::Check,
            "start" => Order::Start { again: has("again") },
            "rehearse" => Order::Rehearse,
            "switch" => Order::Switch {
                leaves_clients: has("leave-clients"),
                is_port_closed: has("port-closed"),
                pause_max,
            },
            "back" => Order::Back { pause_max },
            "finish" => Order::Finish { detaches: has("detach") },
            "compare" => {
                let one_in = query.strip_prefix("one-in=").and_then(|number| number.parse().ok());
                Order::Compare { one_in: one_in.ok_or("one-in: a number, or 0 to stop")? }
            }
            _ => return Err("the steps are check, start, rehearse, switch, back, finish and compare".into()),
        })
    }
}

#[derive(Default)]
struct Papers {
    /// The order that the mover has yet to take.
    next: Option<Order>,
    /// The id, the steps and the result of the latest order.
    order: Value,
    is_leader: bool,
    report: Value,
    data: Value,
}

pub struct Desk {
    papers: Mutex<Papers>,
    wake_mover: Box<dyn Fn() + Send + Sync>,
}

impl Desk {
    pub fn new(wake_mover: impl Fn() + Send + Sync + 'static) -> Desk {
        Desk { papers: Mutex::default(), wake_mover: Box::new(wake_mover) }
    }

    fn papers(&self) -> MutexGuard<'_, Papers> {
        self.papers.lock().expect("the lock is not poisoned")
    }

    /// Accepts an order. The report then shows its progress under `order`, with this id.
    pub fn order(&self, order: Order, id: u32) -> Result<(), &'static str> {
        let mut papers = self.papers();
        if !papers.is_leader {
            return Err("this node is not the leader; try again");
        }
        if papers.order["done"] == false {
            return Err("another step of the move is under way; see `quorate move status`");
        }
        (papers.next, papers.order) =
            (Some(order), json!({ "id": id, "steps": [], "notes": [], "done": false }));
        drop(papers);
        (self.wake_mover)();
        Ok(())
    }

    /// The state of the move. It reveals no data.
    pub fn report(&self) -> Value {
        let papers = self.papers();
        let mut report = papers.report.clone();
        report["order"] = papers.order.clone();
        report
    }

    /// The differences that `compare` has found, and the password of the seal.
    pub fn data(&self) -> Value {
        self.papers().data.clone()
    }

    pub(crate) fn publish(&self, is_leader: bool, report: Value, data: Value) {
        let mut papers = self.papers();
        (papers.is_leader, papers.report, papers.data) = (is_leader, report, data);
    }

    pub(crate) fn take(&self) -> Option<Order> {
        self.papers().next.take()
    }

    fn push(&self, list: &str, item: Value) {
        self.papers().order[list].as_array_mut().into_iter().for_each(|list| list.push(item.clone()));
    }

    pub(crate) fn step(&self, what: &str, took: Nanos) {
        self.push("steps", json!({ "what": what, "ms": took.0 as f64 / 1e6 }));
    }

    pub(crate) fn note(&self, text: String) {
        self.push("notes", text.into());
    }

    /// `result` holds the time without writes, if the order has one.
    pub(crate) fn finish(&self, result: Result<Option<Nanos>, String>) {
        let order = &mut self.papers().order;
        order["done"] = true.into();
        match result {
            Ok(pause) => order["pause_ms"] = pause.map(|pause| pause.0.div_ceil(1_000_000)).into(),
            Err(why) => order["error"] = why.into(),
        }
    }

    /// Fails the order that is under way, if any.
    pub(crate) fn abandon(&self, why: &str) {
        if self.take().is_some() || self.papers().order["done"] == false {
            self.finish(Err(format!("{why}; see `quorate move status` for what has taken effect")));
        }
    }
}
