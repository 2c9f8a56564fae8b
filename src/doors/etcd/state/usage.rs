//! The memory that a connection holds.

use quorate_door::{Revoked, Usage};
use quorate_wire::server::Memory;

use crate::codec::http1::Http1;
use crate::state::call::{Call, Phase};
use crate::state::recipe::Recipe;
use crate::state::renewals::Renewal;
use crate::state::session::{Connection, Session};
use crate::state::watches::{Deferred, WatchState};
use crate::state::web::{Route, Web};

/// An estimate for the buffers of a hash or a snapshot.
const SCAN_BYTES: usize = 64 << 10;

impl Session {
    pub fn holds(&mut self, pictures: &Revoked) -> bool {
        self.conn.iter_mut().flat_map(|conn| conn.server.calls()).any(|(_, call)| match &call.phase {
            Phase::Long(scan) => scan.picture.as_ref().is_some_and(|picture| pictures.contains(picture)),
            Phase::Work(scan) => pictures.contains(&scan.picture),
            _ => false,
        })
    }

    pub fn usage(&mut self) -> Usage {
        let Some(Connection { server, web, http1, watches, parked, .. }) = self.conn.as_deref_mut() else {
            return Usage::default();
        };
        let calls = server.memory(|stream, call| {
            let memory = of_call(call);
            Memory { input: memory.input + web.get(&stream).map_or(0, of_web), ..memory }
        });
        Usage {
            requests: calls.input
                + http1.as_ref().map_or(0, Http1::memory)
                + parked.capacity() * size_of::<u32>(),
            responses: calls.output
                + watches.held_bytes
                + watches.deferred.capacity() * size_of::<Deferred>(),
            // A watch is in two maps, whose nodes are half full.
            watches: self.watching.bytes() + watches.all.len() * 3 * size_of::<WatchState>(),
            parked: 0,
        }
    }
}

fn of_call(call: &Call) -> Memory {
    // A job has a copy of the password.
    let copies = 1 + usize::from(call.job.is_some());
    let input = copies * call.message.capacity()
        + call.token.as_ref().map_or(0, Vec::capacity)
        + call.unchecked.capacity() * size_of::<u64>()
        + call.renewing as usize * 2 * size_of::<Renewal>();
    match &call.phase {
        Phase::Long(scan) => Memory { input, output: scan.memory() },
        Phase::Work(scan) => Memory { input, output: SCAN_BYTES + scan.walk.memory() },
        // A recipe has up to three keys that begin with its name.
        Phase::Recipe(recipe) => Memory {
            input: input + size_of::<Recipe>() + 4 * recipe.name.len() + recipe.value.len(),
            output: recipe.leader_scan.as_ref().map_or(0, |scan| scan.oldest.len()),
        },
        _ => Memory { input, output: 0 },
    }
}

fn of_web(web: &Web) -> usize {
    let headers: usize = web.headers.iter().map(|header| size_of_val(header) + header.1.len()).sum();
    let route = if let Route::V2(v2) = &web.route { v2.memory() } else { 0 };
    2 * size_of::<Web>() + web.body.capacity() + headers + route
}
