//! Pages of the doors, and pages about the replicated data.

use std::time::Duration;

use quorate_doors::{Page, WholePicture};
use quorate_pipeline::lane::Bell;

use super::Backend;
use super::answer::{NOTHING, Reply};
use crate::clock;

/// How long to wait until loops have made a page: the number of checks, and the time between two.
const STEPS: u32 = 200;
const STEP: Duration = Duration::from_millis(10);
/// The same for a picture of the state, which takes one turn.
const LOOKS: u32 = 1_000;
const LOOK: Duration = Duration::from_millis(2);

impl Backend {
    pub async fn page(&self, door: u32, name: &str) -> Reply {
        if let Some(asked) = self.doors.ask(door, name) {
            self.bells.iter().for_each(|bell| bell.ring());
            for _ in 0..STEPS {
                if self.doors.has_answered(door, asked) {
                    break;
                }
                tokio::time::sleep(STEP).await;
            }
        }
        let Page { kind, body } = self.doors.show(door, name, clock::now());
        Reply { code: 200, kind, body, policy: NOTHING }
    }

    /// A page about the replicated data.
    pub async fn data(&self, name: &str, query: &str) -> Reply {
        match self.picture(name).await.map(|picture| picture.show(name, query)) {
            Ok(Some(page)) => Reply::json(200, page),
            Ok(None) => Reply::error(404, "there is nothing of that name"),
            Err(reply) => reply,
        }
    }

    /// Gets a picture of the replicated data, from which a page is made.
    pub async fn picture(&self, name: &str) -> Result<WholePicture, Reply> {
        let browser = &self.doors.browser;
        let mut asked = browser.ask(name);
        for _ in 0..LOOKS {
            self.bells.iter().for_each(|bell| bell.ring());
            tokio::time::sleep(LOOK).await;
            if let Some(picture) = browser.take(name, &mut asked) {
                return Ok(picture);
            }
        }
        Err(Reply::error(503, "this node is too busy to show its data; try again"))
    }
}
