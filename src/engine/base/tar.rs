//! Headers of tar archives (POSIX ustar) that hold regular files.

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid tar header")]
pub struct InvalidHeader;

/// An archive consists of blocks of this size.
pub const BLOCK_BYTES: usize = 512;

/// The end-of-archive marker.
pub const END_MARKER: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];

/// The number of padding bytes after a file of this size.
pub fn padding(size: u64) -> usize {
    (BLOCK_BYTES - size as usize % BLOCK_BYTES) % BLOCK_BYTES
}

/// Appends the header block of a file.
pub fn put_header(out: &mut Vec<u8>, name: &str, size: u64) {
    let mut header = [0; BLOCK_BYTES];
    let mut put_at =
        |offset: usize, text: &[u8]| header[offset..offset + text.len()].copy_from_slice(text);
    put_at(0, name.as_bytes());
    put_at(100, b"0000600\0"); // The mode.
    put_at(108, b"0000000\0"); // The owner.
    put_at(116, b"0000000\0"); // The group.
    if size < 1 << 33 {
        put_at(124, format!("{size:011o}\0").as_bytes());
    } else {
        // The size does not fit into 11 octal digits, so use GNU tar's binary form.
        put_at(124, &[0x80]);
        put_at(128, &size.to_be_bytes());
    }
    // The modification time, a blank checksum and the file type.
    put_at(136, b"00000000000\0        0");
    put_at(257, b"ustar\x0000");
    let checksum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{checksum:06o}\0 ").as_bytes());
    out.extend_from_slice(&header);
}

/// Reads a file's name and size from its header block. Returns `None` at the end of the archive.
pub fn read_header(header: &[u8; BLOCK_BYTES]) -> Result<Option<(String, u64)>, InvalidHeader> {
    if header.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let field_text = |field: &[u8]| {
        let end = field.iter().position(|byte| *byte == 0).unwrap_or(field.len());
        String::from_utf8_lossy(&field[..end]).trim().to_string()
    };

    let size = match header[124] {
        0x80 => u64::from_be_bytes(header[128..136].try_into().expect("8 bytes")),
        _ => u64::from_str_radix(&field_text(&header[124..136]), 8).map_err(|_| InvalidHeader)?,
    };
    // The checksum is computed as if its own field held eight spaces.
    let byte_sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    let field_sum: u32 = header[148..156].iter().map(|byte| u32::from(*byte)).sum();
    let is_valid = u32::from_str_radix(&field_text(&header[148..156]), 8)
        .is_ok_and(|stored_sum| stored_sum == byte_sum - field_sum + 8 * 32);
    if is_valid { Ok(Some((field_text(&header[..100]), size))) } else { Err(InvalidHeader) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip() {
        for size in [0, 511, 512, 1 << 40] {
            let mut out = Vec::new();
            put_header(&mut out, "state.bin", size);
            let mut header: [u8; BLOCK_BYTES] = out.try_into().unwrap();
            assert_eq!(read_header(&header).unwrap(), Some(("state.bin".into(), size)));
            header[1] ^= 1;
            assert!(read_header(&header).is_err());
        }
        assert_eq!(read_header(&[0; BLOCK_BYTES]).unwrap(), None);
        assert_eq!([0, 1, 512].map(padding), [0, 511, 0]);
    }
}
