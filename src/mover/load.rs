//! Loads a snapshot of etcd through the log, and proposes changes in bounded commands.

use std::collections::VecDeque;
use std::pin::Pin;

use quorate_bolt::Database;
use quorate_bolt::records::{self, Change};
use quorate_realms::kv::ops::{KEY_MAX, reply_flag};
use quorate_realms::kv::source::Move;
use quorate_realms::kv::{Past, put_change};
use quorate_wire::protobuf::{number_in, within};

use crate::hub::{Done, Hub, Result, ms};
use crate::leases;
use crate::snapshot::{self, Checksum, SNAPSHOT, Spool};

/// The limits of one command, unless a single change is larger. They keep its turn short.
const CHANGES_MAX: usize = 250;
const BYTES_MAX: usize = 256 << 10;
/// The largest change, or list of users, that fits into a batch of the log.
const CHANGE_MAX: usize = (2 << 20) - (32 << 10);
/// The number of commands that are proposed and not yet applied.
const PENDING_MAX: usize = 8;

/// Collects changes into commands, and keeps several of these under way.
#[derive(Default)]
pub struct Batch<'a> {
    changes: Vec<u8>,
    count: usize,
    pending: VecDeque<Pin<Box<dyn Future<Output = Result<Done>> + 'a>>>,
}

impl<'a> Batch<'a> {
    /// Whether the command must be proposed before this change is added. Fails if no command can hold the change.
    pub fn is_full_for(&self, past: &Past<'_>) -> Result<bool> {
        let (key, bytes) = (past.record.key, past.record.key.len() + past.record.value.len());
        if key.len() > KEY_MAX || bytes > CHANGE_MAX {
            return Err(format!(
                "revision {} has a key of {} bytes with a value of {}. The limits are {KEY_MAX} and \
                 {CHANGE_MAX} bytes: delete it, and compact etcd",
                past.revision.0,
                key.len(),
                past.record.value.len()
            ));
        }
        Ok(self.count >= CHANGES_MAX || self.count > 0 && self.changes.len() + bytes > BYTES_MAX)
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn push(&mut self, past: &Past<'_>) {
        put_change(past, &mut self.changes);
        self.count += 1;
    }

    /// Proposes the command that `command` makes of the collected changes.
    pub async fn propose(&mut self, hub: &'a Hub, command: impl FnOnce(Vec<u8>) -> Move) -> Result<()> {
        self.count = 0;
        self.pending.push_back(Box::pin(hub.commit(&command(std::mem::take(&mut self.changes)))));
        self.settle(PENDING_MAX - 1).await
    }

    /// Waits until at most `most` commands are pending.
    pub async fn settle(&mut self, most: usize) -> Result<()> {
        while self.pending.len() > most
            && let Some(oldest) = self.pending.front_mut()
        {
            oldest.await?;
            self.pending.pop_front();
        }
        Ok(())
    }
}

/// Removes all keys and leases of the copy.
pub async fn clear(hub: &Hub) -> Result<()> {
    while hub.commit(&Move::Clear).await?.flags & reply_flag::MORE != 0 {}
    Ok(())
}

pub async fn run(hub: &Hub) -> Result<()> {
    hub.work.borrow_mut().load = ("clearing", 0, 0);
    clear(hub).await?;
    let (mut database, length) = download(hub, hub.best()?).await?;
    hub.is_well("loading");
    commit_users(hub, &mut database).await?;
    leases::commit(hub, &snapshot::leases(&mut database).map_err(unreadable)?).await?;
    let (mut batch, mut revision, mut bytes) = (Batch::default(), 1, 0);
    if let Some(mut changes) = database.bucket(records::KEY).map_err(unreadable)? {
        while let Some(change) = changes.record(Change::decode).map_err(unreadable)? {
            revision = change.revision.main.max(revision);
            let past = snapshot::past(&change);
            if batch.is_full_for(&past)? {
                hub.work.borrow_mut().load = ("replicating", bytes, length);
                batch.propose(hub, |changes| Move::Load { changes }).await?;
            }
            if !change.key.is_empty() {
                bytes += change.value_len() as u64;
                batch.push(&past);
            }
        }
    }
    batch.propose(hub, |changes| Move::Load { changes }).await?;
    batch.settle(0).await?;
    let compacted = snapshot::compacted(&mut database).map_err(unreadable)?;
    hub.commit(&Move::Loaded { revision, compacted }).await?;
    Ok(())
}

/// Copies the users and roles. etcd reveals password hashes only in a snapshot.
pub async fn copy_users(hub: &Hub, member: usize) -> Result<()> {
    commit_users(hub, &mut download(hub, member).await?.0).await
}

async fn commit_users(hub: &Hub, database: &mut Database<Box<dyn Spool>>) -> Result<()> {
    let command = Move::Users { users: snapshot::users(database).map_err(unreadable)?, secret: hub.random() };
    if command.encode(0).len() > CHANGE_MAX {
        return Err(format!(
            "etcd's users and roles take more than {CHANGE_MAX} bytes; use `quorate import etcd`"
        ));
    }
    hub.commit(&command).await.map(drop)
}

/// Returns a snapshot that has all writes acknowledged so far, and its length.
async fn download(hub: &Hub, member: usize) -> Result<(Database<Box<dyn Spool>>, u64)> {
    let no_room = |why| format!("the snapshot cannot be stored in the data directory: {why}");
    hub.revision(member).await?;
    let (mut spool, mut sum) = ((hub.services.spool)().map_err(no_room)?, Checksum::default());
    let call = hub.stream(member, SNAPSHOT, &[]);
    while let Some(response) = hub.next(&call, ms(10_000)).await? {
        let blob = within(&response, 3);
        spool.append(blob).map_err(no_room)?;
        sum.add(blob);
        hub.work.borrow_mut().load =
            ("downloading", spool.length(), spool.length() + number_in(&response, 2));
    }
    if !sum.is_right() {
        return Err(format!("the snapshot from {} does not match its checksum", call.url));
    }
    let length = spool.length();
    Ok((Database::open(spool).map_err(unreadable)?, length))
}

fn unreadable(why: quorate_bolt::Error) -> String {
    format!("etcd's snapshot cannot be read: {why}")
}
