//! The messages of streaming calls that have arrived, but must wait for a later turn.
//!
//! One frame or one JSON body can hold thousands of messages, and each of them is a request. The
//! connection takes no more input while it has a backlog.

use std::collections::VecDeque;

/// The framed messages of one call. The last of them may be incomplete.
pub struct StreamInput {
    pub stream: u32,
    pub bytes: Vec<u8>,
    /// The position of the next message in `bytes`.
    pub offset: usize,
    pub end_stream: bool,
}

#[derive(Default)]
pub struct Backlog {
    inputs: VecDeque<StreamInput>,
    size_bytes: usize,
}

impl Backlog {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.inputs.is_empty()
    }

    pub fn memory_bytes(&self) -> usize {
        self.size_bytes + self.inputs.capacity() * size_of::<StreamInput>()
    }

    pub fn push(&mut self, input: StreamInput) {
        self.size_bytes += input.bytes.capacity();
        self.inputs.push_back(input);
    }

    pub fn pop(&mut self) -> Option<StreamInput> {
        let input = self.inputs.pop_front()?;
        self.size_bytes -= input.bytes.capacity();
        Some(input)
    }
}
