//! What leases, locks and elections share. They are implemented once, as async code, and the
//! blocking client waits for that code.

use std::time::{Duration, Instant};

use crate::background::Background;
use crate::config::deadline_after;
use crate::{AsyncClient, Error, HistoryQuery, Kv, Range, Status, flag};

/// The pause before a failed request is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(crate) struct Recipes {
    /// A client whose reads are linearizable.
    pub client: AsyncClient,
    pub background: Background,
    /// The configured timeout of a request.
    pub timeout: Duration,
}

impl Recipes {
    /// Repeats a request after transient errors, for the configured timeout. A repeated write must
    /// be harmless, even if it is applied much later.
    pub async fn retry<T, F>(&self, attempt: impl FnMut() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.retry_until(deadline_after(self.timeout), attempt).await
    }

    pub async fn retry_until<T, F>(
        &self,
        deadline: Instant,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match attempt().await {
                Err(error) if error.is_transient() && Instant::now() + RETRY_DELAY < deadline => {}
                result => return result,
            }
            self.background.sleep_until(Instant::now() + RETRY_DELAY).await;
        }
    }

    /// Checks that a key still exists with the same create revision. If so, returns the revision of
    /// the store.
    pub async fn find(&self, kv: &Kv) -> Result<Option<u64>, Error> {
        let range = Range { key: kv.key.clone(), flags: flag::KEYS_ONLY, ..Range::default() };
        let found = self.retry(|| self.client.range_once(&range)).await?;
        Ok(found.kvs.iter().any(|current| current.created == kv.created).then_some(found.revision))
    }

    /// Waits until a key has been deleted. It may have been created again since.
    pub async fn await_deletion(&self, kv: &Kv) -> Result<(), Error> {
        while let Some(revision) = self.find(kv).await? {
            match self.watch_for_deletion(&kv.key, revision + 1).await {
                Err(Error::Rejected(Status::Compacted)) => {}
                result => return result,
            }
        }
        Ok(())
    }

    async fn watch_for_deletion(&self, key: &[u8], revision: u64) -> Result<(), Error> {
        let query = HistoryQuery { key: key.to_vec(), revision, ..HistoryQuery::default() };
        let mut watch = self.retry(|| self.client.watch(query.clone())).await?;
        while !watch.changes().await?.changes.iter().any(|change| change.deleted) {}
        Ok(())
    }
}

/// The keys of all contenders for a lock or an election.
pub(crate) fn contenders(name: &[u8]) -> Range {
    Range { key: [name, b"/"].concat(), end: [name, b"0"].concat(), ..Range::default() }
}
