//! Deliberate bugs, to prove that the simulator finds them. They exist only with the Cargo feature `planted`. Without it, `is`
//! always returns `false` and the compiler removes the branch.
//!
//! Each bug is placed where a programmer would make the mistake: `if planted::is(Bug::AckBeforeFlush) { .. }`. A world (one
//! simulated cluster with its clients) runs on one thread, so the active bug is thread-local.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A plausible programming mistake. `--bug` selects it by name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            pub const ALL: &'static [Bug] = &[$(Bug::$bug),*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Bug::$bug => $name,)*
                }
            }
        }
    };
}

bugs! {
    /// Journal: a batch is reported as durable when its write starts.
    AckBeforeFlush = "ack-before-flush",
    /// Journal: a slot that fails its checksum is treated as never written.
    NackCorruptSlot = "nack-corrupt-slot",
    /// Journal: recovery ends the log at the first bad checksum, even in the part of the log that is known to have been durable.
    CutAtFirstBadSum = "cut-at-first-bad-sum",
    /// Journal: the acknowledgement does not wait for the header copy.
    AckWithoutHeader = "ack-without-header",
    /// Journal: a valid batch is accepted in the slot of another index.
    SkipPositionCheck = "skip-position-check",
    /// Journal: a batch that does not chain to its predecessor is accepted.
    SkipChainCheck = "skip-chain-check",
    /// Journal: a truncation does not wait for writes in flight.
    LateWriteOnReusedSlot = "late-write-on-reused-slot",
    /// Journal: a write completion from an earlier epoch counts for the current epoch.
    SkipCompletionFence = "skip-completion-fence",
    /// Journal: a failed write is treated as successful.
    ForgiveFailedFlush = "forgive-failed-flush",
    /// Journal: the hard state is reported as durable before it is flushed.
    MarkBeforeFlush = "mark-before-flush",
    /// Journal: recovery takes the oldest valid superblock copy, not the newest.
    OldestSuperblock = "oldest-superblock",
    /// Journal: recovery treats every damaged slot as torn by a power loss.
    IgnoreWatermark = "ignore-watermark",
    /// Journal: recovery stops reading a segment's frames at the first empty slot.
    EndAtFirstGap = "end-at-first-gap",
    /// Journal: the log is read while writes of the previous process may still be in flight.
    ReadBeforeLanded = "read-before-landed",
    /// Journal: each generation of the superblock overwrites the one before.
    OverwriteSuperblock = "overwrite-superblock",
    /// Journal: each opening of a directory promises a new epoch.
    PromiseAtOpen = "promise-at-open",
    /// Journal: a write is reported as durable while an earlier write is still in flight.
    AckWithGap = "ack-with-gap",
    /// Store: segments are recycled beyond the requested index.
    RecycleTooMuch = "recycle-too-much",
    /// Store: a batch is repaired in memory but not on disk.
    RepairInMemory = "repair-in-memory",
    /// Order: a snapshot that does not load is removed before another is loaded.
    DropBeforeLoaded = "drop-before-loaded",
    /// Consensus: at startup, all snapshots except the log's base are removed without being read.
    DebrisUnread = "debris-unread",
    /// Store: a snapshot counts as verified without being read back.
    SkipReadBack = "skip-read-back",
    /// Consensus: the last epoch is raised before its batches are durable.
    HistoryBeforeData = "history-before-data",
    /// Consensus: a vote is sent before the promise is durable.
    PromiseBeforeFlush = "promise-before-flush",
    /// Consensus: a node votes once per candidate instead of once per epoch.
    VoteTwice = "vote-twice",
    /// Consensus: a node whose disk was wiped votes as if it had lost nothing.
    VoteAfterWipe = "vote-after-wipe",
    /// Consensus: voters compare the promised epoch instead of the last epoch.
    VoteByPromise = "vote-by-promise",
    /// Consensus: a candidate with a shorter log of the same epoch gets the vote.
    VoteForShorter = "vote-for-shorter",
    /// Consensus: entries of earlier epochs are committed by counting replicas.
    CountOldEpochs = "count-old-epochs",
    /// Consensus: match indexes survive a change of epoch.
    KeepMatches = "keep-matches",
    /// Consensus: acknowledgements count regardless of their epoch.
    SkipAckEpoch = "skip-ack-epoch",
    /// Consensus: the commit quorum uses the previous configuration.
    CountWrongConfig = "count-wrong-config",
    /// Consensus: learners count towards the quorum.
    CountLearners = "count-learners",
    /// Consensus: a truncated configuration stays in effect.
    KeepTruncatedConfig = "keep-truncated-config",
    /// Consensus: a second membership change is proposed before the first is committed.
    TwoChangesAtOnce = "two-changes-at-once",
    /// Consensus: a slot that is proven absent is filled with an empty batch of the preceding epoch.
    FillAbsentSlot = "fill-absent-slot",
    /// Consensus: a node that has lost its state never leads, even if no other node can complete the logs.
    LeadWithStateOnly = "lead-with-state-only",
    /// Consensus: the leader does not resend batches that a follower is missing.
    NeverResend = "never-resend",
    /// Consensus: a follower adopts the leader's commit index although its own log may differ.
    CommitUnmatched = "commit-unmatched",
    /// Consensus: a follower does not check an append against the preceding entry.
    SkipPrevCheck = "skip-prev-check",
    /// Consensus: a read index is returned without confirmation by a quorum.
    ReadWithoutQuorum = "read-without-quorum",
    /// Consensus: the epoch is not rechecked when a read index response arrives.
    SkipReadEpoch = "skip-read-epoch",
    /// Consensus: a read index is returned before the epoch's first batch is committed.
    ReadBeforeOpen = "read-before-open",
    /// Consensus: a read is confirmed by responses to read rounds that started before the read.
    CountEarlyProbes = "count-early-probes",
    /// Consensus: the leader keeps its lease after it has started a leadership transfer.
    LeaseOutlivesTransfer = "lease-outlives-transfer",
    /// Consensus: a hint that the leader has died releases a follower from the lease.
    LeaseIgnoresHint = "lease-ignored-by-hints",
    /// Consensus: a restarted node ignores the lease that it may have granted before the restart.
    LeaseForgottenByRestart = "lease-forgotten-by-restart",
    /// Consensus: messages from non-members are accepted.
    HearStrangers = "hear-strangers",
    /// Consensus: messages are ignored if this node's log does not list their sender as a member yet.
    DeafToNewMembers = "deaf-to-new-members",
    /// Apply: batches are applied when appended, not when committed.
    ApplyUncommitted = "apply-uncommitted",
    /// Apply: reads are served before their read index is applied.
    SkipReadWait = "skip-read-wait",
    /// Apply: a snapshot records an index that does not match its state.
    SnapshotWrongIndex = "snapshot-wrong-index",
    /// A snapshot counts for the cluster before this node's log is durable up to the snapshot's index.
    SnapshotBeforeLog = "snapshot-before-log",
    /// Follower: batches are acknowledged as durable as soon as they are received.
    AckReceived = "ack-received",
    /// ZooKeeper door: events and replies overtake a long read that was served from an earlier state.
    OvertakeLongRead = "overtake-long-read",
    /// Apply: the last good snapshot is removed before the new one is verified.
    PurgeLastSnapshot = "purge-last-snapshot",
    /// Apply: the first batch after a loaded snapshot is skipped.
    SkipAfterSnapshot = "skip-after-snapshot",
    /// Apply: a request that its client retries is executed twice.
    ForgetRequests = "forget-requests",
    /// Apply: a command that its edge sends again is applied again.
    ApplyTwice = "apply-twice",
    /// Apply: a node's boots are ordered by their boot counts, which start from a clock value.
    FenceByClock = "fence-by-clock",
    /// Apply: a node-local value enters the replicated state.
    ApplyOwnClock = "apply-own-clock",
    /// State machine: commands run at this build's newest feature level instead of the cluster's level.
    ApplyOwnLevel = "apply-own-level",
    /// Tree: a write is applied even if its session has moved or ended.
    WriteAfterMove = "write-after-move",
    /// Tree: an expired session leaves its ephemerals.
    KeepEphemerals = "keep-ephemerals",
    /// Tree: watchers receive events for the rolled-back operations of a failed multi.
    TellFailedMulti = "tell-failed-multi",
    /// Tree: rolling back a deletion in a failed multi does not restore the reference count of the node's ACL.
    ForgetListUser = "forget-list-user",
    /// Tree: sequential names are numbered by the current children instead of all children ever created.
    NumberByChildren = "number-by-children",
    /// Tree: ephemerals that are deleted with their session still count towards their quota.
    KeepQuotaUsage = "keep-quota-usage",
    /// Tree: the set of paths with quotas is not rebuilt after a snapshot is loaded.
    LoseQuotasByLoad = "lose-quotas-by-load",
    /// Tree: a TTL node is deleted even if it was written after its expiry was proposed.
    ReapWritten = "reap-written",
    /// Timers: a new leader keeps the deadlines that it had as a follower.
    RestartNoTimers = "restart-no-timers",
    /// Apply: a new leader starts session timers before it has applied the batches of earlier epochs.
    LeadBeforeOpen = "lead-before-open",
    /// Tree: a session expires even if its client reconnected after the expiry was proposed.
    ExpireReturned = "expire-returned",
    /// Order: keep-alives of sessions on other nodes do not reach the leader.
    LoseTouches = "lose-touches",
    /// Timers: a timer expires only if the current leader has received a keep-alive for it.
    ExpireOnlyHeard = "expire-only-heard",
    /// Order: a node that has lost contact with the leader keeps serving its clients.
    ServeCutOff = "serve-cut-off",
    /// Apply: outcomes reach an edge before the changes that they caused.
    RepliesBeforeEvents = "replies-before-events",
    /// ZooKeeper door: the last of several watchers of a path gets no event.
    ForgetOneWatch = "forget-one-watch",
    /// ZooKeeper door: events are also sent to clients that may not read the node.
    TellTheBarred = "tell-the-barred",
    /// ZooKeeper door: restored watches do not report missed changes.
    MissedUntold = "missed-untold",
    /// ZooKeeper door: a sync completes locally, without contacting the leader.
    LocalSync = "local-sync",
    /// etcd door: a renewal is acknowledged before it is in the log.
    RenewAtOnce = "renew-at-once",
    /// etcd door: a progress notification reports a revision whose events have not been sent yet.
    ProgressAhead = "progress-ahead",
    /// etcd door: a revision that is read from history in parts is sent in several responses.
    SplitRevision = "split-revision",
    /// etcd door: linearizable ranges are served from the local state.
    LocalRange = "local-range",
    /// etcd door: a write with an unknown outcome is reported as rejected.
    UnknownRefused = "unknown-refused",
    /// etcd door: a lock is granted although other clients hold it or are ahead in the queue.
    LockPastOthers = "lock-past-others",
    /// etcd door: only the first part of a long range is returned.
    CutLongRange = "cut-long-range",
    /// etcd door: a watch's filters are not applied to events from history.
    UnfilteredHistory = "unfiltered-history",
    /// etcd door: events lack the previous value.
    UntoldBefore = "untold-before",
    /// etcd door: a transaction reports success even if its compares failed.
    SaySucceeded = "say-succeeded",
    /// Watches: a watch goes live after its first slice of history and skips the rest.
    LiveTooSoon = "live-too-soon",
    /// etcd door: the last fragment of a watch response announces more fragments.
    NoLastPart = "no-last-part",
    /// Consul door: a read with default consistency is served from the local state.
    ReadKeyHere = "read-key-here",
    /// Consul door: a write with an unknown outcome is reported as not applied.
    LostIsUndone = "lost-is-undone",
    /// Catalog: check-and-set ignores the key's index.
    SwapBlindly = "swap-blindly",
    /// Catalog: releasing a lock resets its lock index.
    LockCountFalls = "lock-count-falls",
    /// Catalog: a lock is granted although another session holds it.
    LockOverOthers = "lock-over-others",
    /// Consul door: a service's health response carries the index of its newest instance.
    IndexByRows = "index-by-rows",
    /// Consul door: a check's refresh is acknowledged without reaching the leader.
    RefreshHere = "refresh-here",
    /// Consul door: a session expires after its TTL instead of twice its TTL.
    SessionAsAsked = "session-as-asked",
    /// Consul door: every server probes every check.
    ProbeAll = "probe-all",
    /// Catalog: changes of a service do not wake its blocking queries.
    UntoldService = "untold-service",
    /// Catalog: TTL checks never expire after a snapshot is loaded.
    LoseBeatsByLoad = "lose-beats-by-load",
    /// Catalog: sessions never expire after a snapshot is loaded.
    LoseSpansByLoad = "lose-spans-by-load",
    /// Catalog: a lock is granted to a session that has ended.
    LockForTheDead = "lock-for-the-dead",
    /// Catalog: a session that ends keeps its locks.
    KeepLocks = "keep-locks",
    /// Catalog: the checks of a dead server are not reassigned.
    KeepOwners = "keep-owners",
    /// Checkpoint: the root is written before the last extents are durable.
    RootBeforeStrips = "root-before-strips",
    /// Checkpoint: a failed extent write is treated as successful.
    ForgiveFailedStrip = "forgive-failed-strip",
    /// Checkpoint: a collected leaf includes a change made after the checkpoint began.
    CollectLaterChange = "collect-later-change",
    /// Checkpoint: the right half of a split does not count as changed.
    ForgetSplit = "forget-split",
    /// Checkpoint: a removed leaf stays in the index.
    KeepRemovedLeaf = "keep-removed-leaf",
    /// Checkpoint: a leaf keeps its summaries from the previous checkpoint.
    KeepOldNotes = "keep-old-notes",
    /// Checkpoint: pages are written before the cluster has reached their feature level.
    PagesTooEarly = "pages-too-early",
    /// Checkpoint: an extent's slot is reused although an older root still needs the extent.
    ReuseStripEarly = "reuse-strip-early",
    /// Checkpoint: the log is recycled up to the newest root instead of the log's base.
    RecycleToNewestRoot = "recycle-to-newest-root",
    /// Checkpoint: the log and roots are released before the superblock with the new base is durable.
    RecycleBeforeSuper = "recycle-before-super",
    /// Checkpoint: a node that has fallen back to an older root uses the extents of the newest root.
    StripsOfNewestRoot = "strips-of-newest-root",
    /// Checkpoint: an abandoned checkpoint frees extents that the previous checkpoint needs.
    FreeWhenAbandoned = "free-when-abandoned",
    /// Checkpoint: the cleaner moves a leaf that has changed since the checkpoint began.
    MoveChangedLeaf = "move-changed-leaf",
    /// Checkpoint: the leaves of a transaction's else branch are not prefetched.
    WantThenOnly = "want-then-only",
    /// Checkpoint: a leaf's entry keeps the number of records that it had in the previous checkpoint.
    KeepOldCount = "keep-old-count",
    /// Checkpoint: a table's digest starts from zero after a load.
    DigestAnew = "digest-anew",
    /// Memory: a changed leaf is evicted.
    EvictChanged = "evict-changed",
    /// Memory: a leaf that a command waits for may be evicted, and the command runs nevertheless.
    EvictWanted = "evict-wanted",
    /// Memory: a read view does not pin the extents of its checkpoint.
    PictureHoldsNothing = "picture-holds-nothing",
    /// Repair: a leaf's checksum is not verified after a read.
    SkipLeafCheck = "skip-leaf-check",
    /// Repair: a peer's leaf is verified against the peer's checksum instead of the checksum in the local index.
    CheckFromLeaf = "check-from-leaf",
    /// Repair: a peer's current records are accepted, although they may have changed.
    TakeLaterRecords = "take-later-records",
    /// Delta transfer: removing a leaf does not mark its neighbour as changed.
    RemoveWithoutTrace = "remove-without-trace",
    /// Delta transfer: a checkpoint from a peer counts as received before it is fully durable.
    ReceivedBeforeDurable = "received-before-durable",
    /// Machine: the stored result of a request depends on whether its client waits on this node.
    ResultByWaiter = "result-by-waiter",
    /// Core: each result loaded from a snapshot is stored in the slot of the next request.
    ShiftResults = "shift-results",
    /// Core: a request is executed although its session has ended.
    ServeGoneSession = "serve-gone-session",
    /// Kv: a transaction's compares are evaluated on the state before the last change.
    StaleGuard = "stale-guard",
    /// Kv: a lease uses the requested TTL instead of the granted TTL.
    LeaseAsAsked = "lease-as-asked",
    /// Kv: an expired lease leaves its keys.
    KeepLeaseKeys = "keep-lease-keys",
    /// Kv: a key that moves to another lease is not attached to the new lease.
    MissAttachment = "miss-attachment",
    /// Kv: compaction frees deletions above the compacted revision, which historical reads still need.
    FreeReadable = "free-readable",
    /// Kv: a range that takes several turns skips the key at which it paused.
    SkipKeyBetweenTurns = "skip-key-between-turns",
    /// Kv: a deletion that takes several turns commits after each turn.
    DeleteByTurns = "delete-by-turns",
    /// Native door: a reopened watch skips its start revision.
    ResumeBehind = "resume-behind",
    /// Native door: watches ignore that a snapshot has replaced the state.
    JumpUntold = "jump-untold",
    /// Native door: the position that a client has seen on another server is ignored.
    ForgetSeen = "forget-seen",
    /// etcd door: an abandoned lock call removes its key with the server's permissions, even if the call was denied.
    CleanUpAsServer = "clean-up-as-server",
    /// Consul door: prepared queries show their token to every reader.
    ShowQueryToken = "show-query-token",
    /// Native door: a keep-alive renews the lease before permissions are checked.
    RenewBeforeRights = "renew-before-rights",
    /// Kv: leases are listed for users without permission on the attached keys.
    ListAllLeases = "list-all-leases",
    /// Peer port: the shared secret is enough to change the members.
    ObeyRemovedMember = "obey-removed-member",
    /// Admin port: every local user may read protected data.
    OpenAdminData = "open-admin-data",
    /// Consul door: patterns have no size limit and are compiled for each request.
    UnboundedPatterns = "unbounded-patterns",
    /// HTTP/2: each new initial window size visits every stream.
    WindowPerStream = "window-per-stream",
    /// Kv: each put of a transaction checks permissions on all keys of its lease.
    LeaseCheckPerPut = "lease-check-per-put",
    /// Import: each member generates its own token secret.
    RandomImportSecret = "random-import-secret",
    /// Start: a node applies nothing until it has contact with a leader.
    ForgetDecided = "forget-decided",
    /// Move: a linearizable read is served from this cluster's copy while the source (etcd) still leads.
    ReadTheCopy = "read-the-copy",
    /// Move: changes are applied although an earlier one is missing.
    FollowOverGap = "follow-over-gap",
    /// Move: this cluster expires leases on its own while it still follows the source.
    ExpireWhileFollowing = "expire-while-following",
    /// Move: lease timers are not restarted when this cluster takes over from the source.
    LeadOnOldTimers = "lead-on-old-timers",
    /// Move: the leases are not listed again after the source is fenced.
    SkipLastLeases = "skip-last-leases",
    /// Move: the fence is lifted without sealing the source against other clients.
    LiftWithoutSeal = "lift-without-seal",
    /// Move: leases are not renewed on the source while this cluster leads.
    LetLeasesLapse = "let-leases-lapse",
    /// Move: a compaction frees history that the source has not received.
    FreeUnfed = "free-unfed",
    /// Move: writes are not paused while the source takes over again.
    WriteWhileReturning = "write-while-returning",
    /// Move: a write that was relayed to the source is acknowledged before this cluster's copy contains it.
    AckBeforeCopy = "ack-before-copy",
}

#[cfg(feature = "planted")]
mod chosen {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        /// The active bug of this thread. The environment variable `QUORATE_BUG` sets the initial value for all threads.
        static CHOSEN: Cell<Option<Bug>> =
            Cell::new(std::env::var("QUORATE_BUG").ok().and_then(|name| Bug::from_name(&name)));
    }

    /// Sets or clears the active bug of this thread.
    pub fn choose(bug: Option<Bug>) {
        CHOSEN.set(bug);
    }

    /// Whether `bug` is active on this thread.
    pub fn is(bug: Bug) -> bool {
        CHOSEN.get() == Some(bug)
    }
}

#[cfg(feature = "planted")]
pub use chosen::{choose, is};

/// Always false in a build without planted bugs.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn is(_: Bug) -> bool {
    false
}

/// Does nothing in a build without planted bugs.
#[cfg(not(feature = "planted"))]
pub fn choose(_: Option<Bug>) {}

/// Whether this build contains the planted bugs.
pub const ENABLED: bool = cfg!(feature = "planted");

impl Bug {
    /// Whether `scripts/searches` finds this bug. `quorate-sim` finds all others.
    pub fn is_found_by_searches(self) -> bool {
        (Bug::CleanUpAsServer as usize..=Bug::RandomImportSecret as usize).contains(&(self as usize))
            || self as usize >= Bug::ReadTheCopy as usize
    }

    /// Whether only simulations with ZooKeeper sessions find this bug.
    pub fn needs_zk_sessions(self) -> bool {
        matches!(
            self,
            Bug::WriteAfterMove
                | Bug::KeepEphemerals
                | Bug::RestartNoTimers
                | Bug::LeadBeforeOpen
                | Bug::ExpireReturned
                | Bug::LoseTouches
                | Bug::ExpireOnlyHeard
                | Bug::ServeCutOff
                | Bug::RepliesBeforeEvents
                | Bug::ForgetOneWatch
                | Bug::MissedUntold
                | Bug::LocalSync
        )
    }

    /// Whether only simulations with etcd clients find this bug.
    pub fn needs_etcd_clients(self) -> bool {
        matches!(
            self,
            Bug::RenewAtOnce
                | Bug::ProgressAhead
                | Bug::SplitRevision
                | Bug::LocalRange
                | Bug::UnknownRefused
                | Bug::LockPastOthers
                | Bug::CutLongRange
                | Bug::UnfilteredHistory
                | Bug::UntoldBefore
                | Bug::SaySucceeded
                | Bug::LiveTooSoon
                | Bug::NoLastPart
        )
    }

    /// Whether only simulations with Consul clients find this bug.
    pub fn needs_consul_clients(self) -> bool {
        matches!(
            self,
            Bug::ReadKeyHere
                | Bug::LostIsUndone
                | Bug::SwapBlindly
                | Bug::LockCountFalls
                | Bug::LockOverOthers
                | Bug::IndexByRows
                | Bug::RefreshHere
                | Bug::SessionAsAsked
                | Bug::ProbeAll
                | Bug::UntoldService
                | Bug::LoseBeatsByLoad
                | Bug::LoseSpansByLoad
                | Bug::LockForTheDead
                | Bug::KeepLocks
                | Bug::KeepOwners
        )
    }

    pub fn needs_realms(self) -> bool {
        matches!(
            self,
            Bug::ResultByWaiter
                | Bug::CollectLaterChange
                | Bug::ForgetSplit
                | Bug::KeepRemovedLeaf
                | Bug::KeepOldNotes
                | Bug::MoveChangedLeaf
                | Bug::WantThenOnly
                | Bug::EvictWanted
                | Bug::RemoveWithoutTrace
                | Bug::FreeWhenAbandoned
                | Bug::ShiftResults
                | Bug::ServeGoneSession
                | Bug::StaleGuard
                | Bug::LeaseAsAsked
                | Bug::KeepLeaseKeys
                | Bug::MissAttachment
                | Bug::FreeReadable
                | Bug::SkipKeyBetweenTurns
                | Bug::DeleteByTurns
                | Bug::ResumeBehind
                | Bug::JumpUntold
                | Bug::ForgetSeen
                | Bug::TellFailedMulti
                | Bug::ForgetListUser
                | Bug::NumberByChildren
                | Bug::KeepQuotaUsage
                | Bug::LoseQuotasByLoad
                | Bug::ReapWritten
                | Bug::TellTheBarred
                | Bug::OvertakeLongRead
        )
    }

    pub fn from_name(name: &str) -> Option<Bug> {
        Bug::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}
