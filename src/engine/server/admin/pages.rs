//! Serves the doors' admin pages and the data browser.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::Servers;
use quorate_api::browse::StateView;
use quorate_api::door::Page;
use quorate_base::channel::ChannelWaker;
use quorate_runtime::{LoopWaker, clock};

use super::http::{CSP_DENY_ALL, Reply};

/// How many times to check, `PAGE_POLL_INTERVAL` apart, whether the event loops have collected the
/// data for a page.
const PAGE_POLLS_MAX: u32 = 200;
const PAGE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How many times to check, `VIEW_POLL_INTERVAL` apart, whether a requested view of the replicated
/// state is ready.
const VIEW_POLLS_MAX: u32 = 1_000;
const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Asks the event loops for the data of the protocols' pages, and waits for it.
pub struct Pages {
    doors: Arc<Servers>,
    wakers: Vec<Arc<LoopWaker>>,
}

impl Pages {
    pub fn new(doors: Arc<Servers>, wakers: Vec<Arc<LoopWaker>>) -> Pages {
        Pages { doors, wakers }
    }

    pub fn servers(&self) -> &Servers {
        &self.doors
    }

    fn wake_loops(&self) {
        self.wakers.iter().for_each(|waker| waker.wake());
    }

    pub async fn page(&self, door: u32, name: &str) -> Reply {
        if let Some(request_id) = self.doors.request_page_data(door, name) {
            self.wake_loops();
            for _ in 0..PAGE_POLLS_MAX {
                if self.doors.is_page_ready(door, request_id) {
                    break;
                }
                tokio::time::sleep(PAGE_POLL_INTERVAL).await;
            }
        }

        let Page { content_type, body } = self.doors.render_page(door, name, clock::now());
        Reply { code: 200, content_type, body, csp: CSP_DENY_ALL }
    }

    /// Renders a page of the data browser.
    pub async fn data_page(&self, name: &str, query: &str) -> Result<Reply, Reply> {
        let view = self.read_view(name).await?;
        let page = view.render(name, query)?;
        Ok(page.map_or_else(
            || Reply::error(404, "there is no such page or record"),
            |page| Reply::json(200, page),
        ))
    }

    /// Obtains a read view of the replicated data for the page `name`.
    pub async fn read_view(&self, name: &str) -> Result<StateView, Reply> {
        let browser = &self.doors.browser;
        let mut request_id = browser.request_view(name);
        for _ in 0..VIEW_POLLS_MAX {
            self.wake_loops();
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
            if let Some(view) = browser.take_view(name, &mut request_id) {
                return Ok(view);
            }
        }
        Err(Reply::error(503, "this node is too busy to show its data; try again"))
    }
}
