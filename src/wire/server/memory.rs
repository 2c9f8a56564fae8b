//! Measures the memory of a connection. Only the streams that were used since the last measurement are visited.

use super::{Server, Stream};

/// Bytes held for requests and for responses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    pub input: usize,
    pub output: usize,
}

#[derive(Default)]
pub(super) struct Meter {
    /// The sum over all streams that are measured.
    sum: Memory,
    /// The ids of the other streams.
    pub changed: Vec<u32>,
}

impl Meter {
    /// Discards the measurement of a stream that may change.
    pub fn touch<C>(&mut self, stream: &mut Stream<C>) {
        if let Some(memory) = stream.measured.take() {
            self.sum.input -= memory.input;
            self.sum.output -= memory.output;
            self.changed.push(stream.id);
        }
    }
}

impl<C> Server<C> {
    /// The memory of this connection. `of` measures the caller's state for one stream. Call this regularly, because the list of
    /// changed streams grows until then.
    pub fn memory(&mut self, of: impl Fn(u32, &C) -> Memory) -> Memory {
        while let Some(id) = self.meter.changed.pop() {
            let Some(at) = self.at(id) else { continue };
            let stream = &mut self.streams[at];
            let Some(call) = stream.call.as_ref().filter(|_| stream.measured.is_none()) else { continue };
            let mut memory = of(id, call);
            memory.output += stream.content.capacity() + stream.last.as_ref().map_or(0, Vec::capacity);
            stream.measured = Some(memory);
            self.meter.sum.input += memory.input;
            self.meter.sum.output += memory.output;
        }
        let headers = self.decoder.memory() + self.block.as_ref().map_or(0, |block| block.bytes.capacity());
        let input = self.meter.sum.input + headers + self.streams.capacity() * size_of::<Stream<C>>();
        Memory { input, ..self.meter.sum }
    }
}
