//! Splits DATA frames that exceed the maximum frame size.

use crate::http2::{frame, frame_header};

/// Splits the DATA frame at `out[start..]` in place into frames of at most `frame_max` bytes.
pub(super) fn split_data_frame(out: &mut Vec<u8>, start: usize, frame_max: usize, stream: u32) {
    let payload_start = start + frame::HEADER_BYTES;
    let length = out.len() - payload_start;
    let extra_frames = length.saturating_sub(1) / frame_max;
    out.resize(out.len() + extra_frames * frame::HEADER_BYTES, 0);
    // Work backwards, so that no payload is overwritten before it has moved.
    for index in (0..=extra_frames).rev() {
        let (from, size) = (payload_start + index * frame_max, frame_max.min(length - index * frame_max));
        let to = from + index * frame::HEADER_BYTES;
        out.copy_within(from..from + size, to);
        out[to - frame::HEADER_BYTES..to].copy_from_slice(&frame_header(size, frame::DATA, 0, stream));
    }
}
