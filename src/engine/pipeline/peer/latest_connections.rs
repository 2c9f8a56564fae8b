//! Rejects a connection that is older than another one of the same peer. Such a connection is
//! stale, or comes from a data directory that was restored from an old copy.

use quorate_base::{BootCount, Fingerprint, MemberId};

use super::auth::VerifiedHello;

/// The maximum number of peer incarnations that are remembered.
pub const INCARNATIONS_MAX: usize = 64;

/// Each incarnation's newest connection, with the most recent peer last.
#[derive(Debug, Default)]
pub struct LatestConnections(Vec<Connection>);

#[derive(Debug)]
struct Connection {
    member: MemberId,
    boot: BootCount,
    /// The number of the connection within its boot.
    sequence: u64,
    key: Option<Fingerprint>,
}

impl Connection {
    /// Only a connection with the same key counts. Otherwise an impostor with another key could
    /// lock the member out.
    fn supersedes(&self, other: &Connection) -> bool {
        self.key == other.key && (self.boot, self.sequence) > (other.boot, other.sequence)
    }
}

impl LatestConnections {
    /// Remembers the connection that begins with this hello, or fails if it is stale.
    pub fn record(
        &mut self,
        VerifiedHello { hello, key }: &VerifiedHello,
        is_connected: impl Fn(MemberId) -> bool,
    ) -> Result<(), &'static str> {
        let new = Connection {
            member: hello.from,
            boot: hello.peer_state.boot,
            sequence: hello.connection_seq,
            key: *key,
        };

        if let Some(index) = self.0.iter().position(|old| old.member == new.member) {
            if self.0[index].supersedes(&new) {
                return Err(
                    "it has a newer connection, or its data directory was restored from an old \
                     copy: if it stays unreachable, format a new directory and replace the member",
                );
            }
            self.0.remove(index);
        } else if self.len() >= INCARNATIONS_MAX {
            // Evict the oldest entry, preferring peers that are no longer connected.
            let index = self.0.iter().position(|old| !is_connected(old.member));
            self.0.remove(index.unwrap_or(0));
        }

        self.0.push(new);
        Ok(())
    }

    pub fn boot(&self, member: MemberId) -> Option<BootCount> {
        self.0.iter().find(|latest| latest.member == member).map(|latest| latest.boot)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}
