//! The watch on all of etcd's keys, with a backlog on disk.
//!
//! For each thousand revisions that a watch has missed, etcd reads all later revisions again, and
//! blocks its writes meanwhile. A watch that began after a long load would never catch up. It
//! therefore begins before the load, and its responses wait in a file.

use quorate_codecs::etcd::WatchResponse;

use crate::mover::error::{Error, Result};
use crate::mover::links::Call;
use crate::mover::shared::Shared;
use crate::mover::snapshot::Spool;

pub struct Feed {
    pub member: usize,
    pub call: Call,
    /// Responses, each after its length, and the offset of the next one.
    backlog: Option<(Box<dyn Spool>, u64)>,
}

impl Feed {
    pub fn open(shared: &Shared, member: usize, first_revision: u64) -> Feed {
        Feed { member, call: shared.watch(member, (&[0], &[0]), first_revision), backlog: None }
    }

    /// Stores responses until the caller drops the future. Returns only if the file fails.
    pub async fn store<T>(&mut self, shared: &Shared) -> Result<T> {
        self.backlog = Some(((shared.services.create_spool)().map_err(Error::Spool)?, 0));
        loop {
            shared.wait_until(|| self.call.has_message()).await;
            self.extend_backlog()?;
        }
    }

    fn extend_backlog(&mut self) -> Result<()> {
        let (Some((file, _)), mut bytes) = (&mut self.backlog, Vec::new()) else { return Ok(()) };
        while let Some(Ok(Some(message))) = self.call.next_message() {
            bytes.extend(message.len().to_le_bytes());
            bytes.extend(message);
        }
        file.append(&bytes).map_err(Error::Spool)
    }

    pub fn has_response(&self) -> bool {
        self.call.has_message()
            || self.backlog.as_ref().is_some_and(|(file, offset)| *offset < file.length())
    }

    pub async fn next(&mut self, shared: &Shared) -> Result<WatchResponse> {
        self.backlog.take_if(|(file, offset)| *offset == file.length());
        self.extend_backlog()?;
        let Some((file, offset)) = &mut self.backlog else {
            return shared
                .next_message(&self.call)
                .await?
                .ok_or_else(|| Error::WatchEnded(self.call.url.clone()));
        };
        let mut read = |bytes: &mut [u8]| {
            file.read(*offset, bytes).map(|()| *offset += bytes.len() as u64).map_err(Error::Spool)
        };
        let mut length = [0; size_of::<usize>()];
        read(&mut length)?;
        let mut message = vec![0; usize::from_le_bytes(length)];
        read(&mut message)?;
        Ok(shared.decode(self.member, &message)?)
    }
}
