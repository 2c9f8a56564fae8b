//! Splits DATA frames that exceed the maximum frame size.

use crate::http2::{frame, frame_header};

/// Splits the DATA frame at `out[start..]` in place into frames of at most `frame_max` bytes.
pub(super) fn split_data_frame(out: &mut Vec<u8>, start: usize, frame_max: usize, stream: u32) {
    let payload_start = start + frame::HEADER_BYTES;
    let length = out.len() - payload_start;
    let extra_frame_count = length.saturating_sub(1) / frame_max;
    out.resize(out.len() + extra_frame_count * frame::HEADER_BYTES, 0);
    // Work backwards, so that no payload is overwritten before it has moved.
    for index in (0..=extra_frame_count).rev() {
        let source_offset = payload_start + index * frame_max;
        let size = frame_max.min(length - index * frame_max);
        let target_offset = source_offset + index * frame::HEADER_BYTES;
        out.copy_within(source_offset..source_offset + size, target_offset);
        out[target_offset - frame::HEADER_BYTES..target_offset].copy_from_slice(&frame_header(
            size,
            frame::DATA,
            0,
            stream,
        ));
    }
}
