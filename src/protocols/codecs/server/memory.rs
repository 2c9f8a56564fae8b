//! Measures the memory of a connection. Only the streams that were used since the last measurement
//! are visited.

use super::{Server, Stream};

/// The memory, in bytes, that is held for requests (`input`) and for responses (`output`).
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUsage {
    pub input: usize,
    pub output: usize,
}

#[derive(Default)]
pub(super) struct MemoryTracker {
    /// The total usage of all streams whose measurement is current.
    total: MemoryUsage,
    /// The ids of the streams that need a new measurement.
    pub dirty_streams: Vec<u32>,
}

impl MemoryTracker {
    /// Discards the measurement of a stream that may be about to change.
    pub fn invalidate<C>(&mut self, stream: &mut Stream<C>) {
        if let Some(usage) = stream.measured_usage.take() {
            self.total.input -= usage.input;
            self.total.output -= usage.output;
            self.dirty_streams.push(stream.id);
        }
    }
}

impl<C> Server<C> {
    /// Returns the memory usage of this connection. `measure_call` measures the caller's state for
    /// one stream. Call this method regularly, because nothing else drains the list of dirty
    /// streams.
    pub fn memory_usage(&mut self, measure_call: impl Fn(u32, &C) -> MemoryUsage) -> MemoryUsage {
        while let Some(id) = self.memory.dirty_streams.pop() {
            let Some(index) = self.stream_index(id) else { continue };
            let stream = &mut self.streams[index];
            let Some(call) = stream.call.as_ref().filter(|_| stream.measured_usage.is_none())
            else {
                continue;
            };
            let mut usage = measure_call(id, call);
            usage.output +=
                stream.output.capacity() + stream.trailers.as_ref().map_or(0, Vec::capacity);
            stream.measured_usage = Some(usage);
            self.memory.total.input += usage.input;
            self.memory.total.output += usage.output;
        }
        let header_bytes = self.decoder.memory_bytes()
            + self.header_block.as_ref().map_or(0, |block| block.bytes.capacity());
        let input = self.memory.total.input
            + header_bytes
            + self.streams.capacity() * size_of::<Stream<C>>();
        MemoryUsage { input, ..self.memory.total }
    }
}
