//! Lists the watches for the four-letter words `wchc` and `wchp`, and for the admin pages.
//!
//! Each edge copies its own watches, one slice per turn. A worker then sorts and formats them.

use quorate_api::door::{Charge, Cx, Job, Lane, ReadResult};
use quorate_api::{Exhausted, Meter, Rate};
use quorate_base::{ConnId, Nanos};

use super::listings::{SessionPaths, WatchCopy};
use super::words::{self, Word};
use super::{Session, Zk};

const POLL_INTERVAL: Nanos = Nanos(5_000_000);

/// An edge's unfinished list.
#[derive(Default)]
pub struct WatchList {
    sessions: SessionPaths,
    size_bytes: usize,
    charge: Option<Charge>,
    /// The connection of the last entry, and its last visited path.
    last_watch: Option<(ConnId, Vec<u8>)>,
}

/// The text of a response, or `None` if another client has taken the lists.
type JobResult = Option<Result<String, Exhausted>>;

impl Zk {
    /// Asks all edges for their lists of watches.
    pub(super) fn request_watch_lists(&mut self, meter: &Meter) {
        self.stats.listings.request_watches();
        (self.wake_edges)();
        self.list_watches(meter);
    }

    /// Whether `list_watches` has work to do.
    pub(super) fn must_list_watches(&self) -> bool {
        self.stats.listings.awaits_watches(self.origin.edge_id())
    }

    /// Works on this edge's list of watches for one slice, if the list has been requested.
    pub(super) fn list_watches(&mut self, meter: &Meter) {
        if !self.must_list_watches() {
            return;
        }

        // Free the previous list if no job has fetched it.
        self.discard_watch_list();
        let listings = &self.stats.listings;
        let slot = &listings.watches[usize::from(self.origin.edge_id())];

        let WatchList { mut sessions, mut size_bytes, charge, last_watch } =
            std::mem::take(&mut self.watch_list);
        let mut charge = charge.unwrap_or_else(|| listings.watch_budget.charge());
        let mut last_conn = last_watch.as_ref().map(|(conn, _)| *conn);
        let after = last_watch.as_ref().map(|(conn, path)| (*conn, &path[..]));

        for (conn, path) in self.watches.paths_after(after) {
            meter.charge(Rate::RECORD.cost(2) + Rate::PARSE.cost(path.len()));
            if last_conn.replace(conn) != Some(conn) {
                sessions.push((self.session_of(conn), Vec::new()));
            }
            if self.watches.has_data_watch(path, conn) {
                size_bytes += size_of::<String>() + path.len();
                if !charge.grow_to(size_bytes) {
                    let copy = WatchCopy { is_incomplete: true, ..WatchCopy::default() };
                    return slot.fill(listings.last_request(), || copy);
                }

                let (_, paths) = sessions.last_mut().expect("the connection has an entry");
                paths.push(path_text(path));
            }

            if meter.should_yield() {
                let last_watch = Some((conn, path.to_vec()));
                self.watch_list =
                    WatchList { sessions, size_bytes, charge: Some(charge), last_watch };
                return;
            }
        }

        let copy = WatchCopy { sessions, charges: vec![charge], is_incomplete: false };
        slot.fill(listings.last_request(), || copy);
    }

    /// Frees this edge's finished list. A session that still needs it requests a new one.
    pub(super) fn discard_watch_list(&self) {
        if let Some(slot) = self.stats.listings.watches.get(usize::from(self.origin.edge_id())) {
            drop(slot.take());
        }
    }
}

/// A watched path may be any bytes. Unicode's replacement character would triple its size.
fn path_text(path: &[u8]) -> String {
    let mut text = String::with_capacity(path.len());
    for chunk in path.utf8_chunks() {
        text.push_str(chunk.valid());
        if !chunk.invalid().is_empty() {
            text.push('?');
        }
    }
    text
}

impl Session {
    /// Has a worker format the response if all edges have listed their watches. Otherwise tries
    /// again after `POLL_INTERVAL`.
    pub(super) fn poll_watch_lists(&self, door: &Zk, cx: &mut Cx<'_>, word: Word) {
        let listings = &door.stats.listings;
        if !listings.are_watches_ready(listings.last_request()) {
            return cx.set_alarm(cx.now.plus(POLL_INTERVAL));
        }

        // The job has no input. It takes the lists when it runs, and they have their own budget.
        let stats = door.stats.clone();
        let job = Job::new(Lane::Read, 0, move |meter| -> JobResult {
            let watches = stats.listings.take_watches()?;
            if watches.is_incomplete {
                return Some(Err(Exhausted::Memory));
            }
            Some(words::list_watches(word, watches.sessions, meter))
        });
        cx.set_alarm(Nanos::MAX);
        cx.submit_job(0, job);
    }

    pub(super) fn on_watch_lists(&self, door: &mut Zk, cx: &mut Cx<'_>, result: ReadResult<'_>) {
        let ReadResult::Job(output) = result else {
            return cx.close("no worker is free to list the watches");
        };

        match output.take::<JobResult>().flatten() {
            Some(Ok(text)) => {
                cx.out().extend_from_slice(text.as_bytes());
                cx.close("a four-letter word");
            }
            Some(Err(_)) => cx.close("the list of watches is too large"),
            None => {
                door.request_watch_lists(cx.meter());
                cx.set_alarm(cx.now.plus(POLL_INTERVAL));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_do_not_make_a_path_longer() {
        assert_eq!(path_text(b"/a\xff\xffb"), "/a??b");
    }
}
