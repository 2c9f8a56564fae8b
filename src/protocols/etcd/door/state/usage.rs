//! Memory accounting for a connection.

use quorate_api::door::{RevokedViews, Usage};
use quorate_codecs::server::MemoryUsage;

use crate::door::codec::http1::Http1;
use crate::door::state::call::{Call, Phase};
use crate::door::state::http::{HttpStream, Route};
use crate::door::state::recipe::{Contender, Observer};
use crate::door::state::renewals::Renewal;
use crate::door::state::session::{Connection, Session};
use crate::door::state::watches::{DeferredResponse, WatchState};

/// The estimated size of the buffers of a `Hash`, `HashKV` or `Snapshot` call.
const SCAN_BYTES: usize = 64 << 10;

impl Session {
    /// Returns whether the connection must be closed. A hash has sent nothing yet, so it starts
    /// again instead.
    pub fn holds_revoked_view(&mut self, revoked_views: &RevokedViews) -> bool {
        self.conn.iter_mut().flat_map(|conn| conn.server.calls_mut()).any(|(_, call)| {
            match &mut call.phase {
                Phase::RangeScan(scan) => {
                    scan.view.as_ref().is_some_and(|view| revoked_views.contains(view))
                }
                Phase::HistoryScan(scan) if scan.hash_permit.is_some() => {
                    scan.is_revoked |= revoked_views.contains(&scan.view);
                    false
                }
                Phase::HistoryScan(scan) => revoked_views.contains(&scan.view),
                _ => false,
            }
        })
    }

    pub fn usage(&mut self) -> Usage {
        let Some(conn) = self.conn.as_deref_mut() else { return Usage::default() };
        // A delayed call takes as much memory as four stream ids.
        let delayed_count: usize = conn.delayed_calls.iter().map(|queue| queue.capacity()).sum();
        let listed_streams = conn.parked_streams.capacity() + 4 * delayed_count;
        let Connection { server, http_streams, http1, watches, backlog, .. } = conn;
        let call_usage = server.memory_usage(|stream, call| {
            let memory = call_memory(call);
            MemoryUsage {
                input: memory.input + http_streams.get(&stream).map_or(0, http_memory),
                ..memory
            }
        });
        Usage {
            requests: call_usage.input
                + http1.as_ref().map_or(0, Http1::memory_bytes)
                + backlog.memory_bytes()
                + listed_streams * size_of::<u32>(),
            responses: call_usage.output
                + watches.buffered_bytes
                + watches.deferred_responses.capacity() * size_of::<DeferredResponse>(),
            // Each watch has entries in two B-trees whose nodes may be half empty, so estimate
            // three times the size of its state.
            watches: self.watch_set.size_bytes()
                + watches.by_number.len() * 3 * size_of::<WatchState>(),
            blocking_queries: 0,
        }
    }
}

fn call_memory(call: &Call) -> MemoryUsage {
    let input = call.message.capacity()
        + call.token.as_ref().map_or(0, Vec::capacity)
        + call.unchecked_renewals.capacity() * size_of::<u64>()
        + call.pending_renewals as usize * 2 * size_of::<Renewal>();

    match &call.phase {
        Phase::RangeScan(scan) => MemoryUsage { input, output: scan.memory_bytes() },
        Phase::HistoryScan(scan) => MemoryUsage { input, output: SCAN_BYTES + scan.memory_bytes },
        Phase::Lease(listing) => MemoryUsage { input, output: listing.keys.capacity() },
        // A contender holds its name, and up to three keys that begin with that name.
        Phase::Contending(contender) => {
            let key_bytes = 4 * contender.name.len();
            let value_bytes = contender.value.as_ref().map_or(0, Vec::len);
            MemoryUsage {
                input: input + size_of::<Contender>() + key_bytes + value_bytes,
                output: 0,
            }
        }
        Phase::Observing(observer) => MemoryUsage {
            input: input
                + size_of::<Observer>()
                + observer.name.len()
                + observer.leader_key.as_ref().map_or(0, Vec::len),
            output: observer.search.as_ref().map_or(0, |search| search.oldest.len()),
        },
        _ => MemoryUsage { input, output: 0 },
    }
}

fn http_memory(stream: &HttpStream) -> usize {
    let header_bytes: usize =
        stream.headers.iter().map(|header @ (_, value)| size_of_val(header) + value.len()).sum();
    let route_bytes = match &stream.route {
        Route::V2(v2) => v2.memory_bytes(),
        Route::Call { output, .. } => output.queued_bytes,
        _ => 0,
    };
    2 * size_of::<HttpStream>() + stream.body.capacity() + header_bytes + route_bytes
}
