//! The lane to the order stage. Several questions may be open at once: a plan of changes is answered when its last step is
//! committed, and other questions must not wait for that.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::Nanos;
use quorate_pipeline::lane::{Bell, Rx, Tx};
use quorate_pipeline::parcel::{Answer, Ask, Status};
use tokio::time;

use super::cached_answer::CachedAnswer;
use crate::bell::Doorbell;

/// The time limit for an answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// The time limit for a plan, after which the operator is referred to `/status`. A new member first receives all data.
const PLAN_PATIENCE: Duration = Duration::from_secs(600);

/// How long one answer serves all probes.
const STATUS_MAX_AGE: Nanos = Nanos(20_000_000);

/// The first check for an answer comes soon. The time between checks doubles each time, up to this.
const LOOK_MAX: Duration = Duration::from_millis(20);

pub struct Questions {
    asks: RefCell<Tx<(u64, Ask)>>,
    answers: RefCell<Rx<(u64, Answer)>>,
    /// The bell of the loop with the order stage.
    bell: Arc<Doorbell>,
    asked: Cell<u64>,
    /// Questions with a waiting caller, and their answers once they have come.
    open: RefCell<BTreeMap<u64, Option<Answer>>>,
    /// The status, shared by all probes.
    cached_status: CachedAnswer<Result<Status, String>>,
}

/// A question with a waiting caller. It is removed if the caller stops waiting.
struct Open<'a>(&'a Questions, u64);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open.borrow_mut().remove(&self.1);
    }
}

impl Questions {
    pub fn new(asks: Tx<(u64, Ask)>, answers: Rx<(u64, Answer)>, bell: Arc<Doorbell>) -> Questions {
        Questions {
            asks: RefCell::new(asks),
            answers: RefCell::new(answers),
            bell,
            asked: Cell::new(0),
            open: RefCell::default(),
            cached_status: CachedAnswer::new(STATUS_MAX_AGE),
        }
    }

    /// The status, at most `STATUS_MAX_AGE` old.
    pub async fn cached_status(&self) -> Result<Status, String> {
        self.cached_status.take(async || self.status().await).await
    }

    pub async fn status(&self) -> Result<Status, String> {
        match self.ask(Ask::Status).await? {
            Answer::Status(status) => Ok(*status),
            other => Err(format!("expected a status, received {other:?}")),
        }
    }

    pub async fn ask(&self, ask: Ask) -> Result<Answer, String> {
        let (patience, late) = match ask {
            Ask::Members(_) => (PLAN_PATIENCE, "the plan is still under way; /status shows its steps"),
            _ => (PATIENCE, "the node does not answer"),
        };
        let number = self.asked.get() + 1;
        self.asked.set(number);
        if self.asks.borrow().room() == 0 {
            return Err("the node does not answer".into());
        }
        self.open.borrow_mut().insert(number, None);
        let _open = Open(self, number);
        self.asks.borrow_mut().send((number, ask));
        self.bell.ring();
        let (mut waited, mut look) = (Duration::ZERO, Duration::from_micros(100));
        loop {
            self.sort();
            let come = self.open.borrow_mut().get_mut(&number).and_then(Option::take);
            if let Some(answer) = come {
                return Ok(answer);
            }
            if waited >= patience {
                return Err(late.into());
            }
            time::sleep(look).await;
            waited += look;
            look = (look * 2).min(LOOK_MAX);
        }
    }

    /// Passes answers to their callers. Drops an answer whose caller has given up.
    fn sort(&self) {
        let mut answers = self.answers.borrow_mut();
        while let Some((number, answer)) = answers.take() {
            if let Some(place) = self.open.borrow_mut().get_mut(&number) {
                *place = Some(answer);
            }
        }
    }
}
