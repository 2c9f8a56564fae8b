//! Single HTTP/2 frames for the etcd port. Unlike a gRPC library, this client leaves streams open, resets them and changes its
//! settings and windows at any time.

use quorate_base::Rng;
use quorate_doors::etcd::calls::METHODS;
use quorate_wire::hpack;
use quorate_wire::http2::{PREFACE, frame, put_head, put_reset, put_settings, put_window_update};

use crate::{RandomClient, Words, etcd};

const NAMES: [&str; 8] =
    ["HEADERS", "HEADERS+DATA", "DATA", "RST_STREAM", "SETTINGS", "PING", "WINDOW_UPDATE", "unknown"];

#[derive(Default)]
pub struct Frames {
    /// The number of streams that were opened.
    opened: u32,
    /// The number of frames that were sent.
    sent: u32,
}

impl Frames {
    /// Opens a stream with random extra headers, which continue in further frames if necessary.
    fn open(&mut self, path: &str, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> u32 {
        let stream = 2 * self.opened + 1;
        self.opened += 1;
        let mut block = vec![0x83, 0x86]; // POST over http.
        hpack::put(&mut block, (4, b""), path.as_bytes());
        hpack::put(&mut block, (31, b""), b"application/grpc");
        if rng.chance(0.3) {
            let timeout = format!("{}{}", words.number(rng), rng.pick(&["u", "00n", "m", "S"]));
            hpack::put(&mut block, (0, b"grpc-timeout"), timeout.as_bytes());
        }
        if rng.chance(0.3) {
            block.push(0x40); // A header that enters the dynamic table, then references to it.
            hpack::put_string(&mut block, rng.pick(&["token", "x", "content-type"]).as_bytes());
            hpack::put_string(&mut block, words.text(rng));
            block.extend(words.list(rng, 1, |_, _| 0x80 | 62));
        }
        put_frames(out, &block, [frame::HEADERS, frame::CONTINUATION], frame::END_HEADERS, stream);
        stream
    }
}

impl RandomClient for Frames {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        *self = Frames::default();
        let mut out = PREFACE.to_vec();
        put_settings(&mut out, &[]);
        out
    }

    fn is_ready(&self) -> bool {
        true
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        let name = *words.pick_call(rng, &NAMES);
        self.sent += 1;
        // The oldest stream, the newest one, or each in turn.
        let count = self.opened.max(1);
        let mut stream = 2 * rng.pick(&[0, count - 1, self.sent % count]) + 1;
        match name {
            "RST_STREAM" => put_reset(out, stream, 8),
            "SETTINGS" => {
                let all =
                    words.list(rng, 3, |rng, words| (rng.between(1, 6) as u16, words.number(rng) as u32));
                all.chunks(frame::SIZE_MAX / 6).for_each(|some| put_settings(out, some));
            }
            "PING" => put_frames(out, &[0; 8], [frame::PING; 2], 0, 0),
            "WINDOW_UPDATE" => put_window_update(out, *rng.pick(&[0, stream]), words.number(rng) as u32),
            "unknown" => {
                put_frames(out, words.text(rng), [rng.below(16) as u8; 2], rng.below(64) as u8, stream)
            }
            _ => {
                let &(method, service, call) = rng.pick(METHODS);
                let message = etcd::message(etcd::layout_of(method), rng, words);
                if name != "DATA" {
                    stream = self.open(&format!("/{service}/{call}"), rng, words, out);
                }
                if name != "HEADERS" {
                    let content = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
                    put_frames(out, &content, [frame::DATA; 2], *rng.pick(&[0, frame::END_STREAM]), stream);
                }
            }
        }
        name.into()
    }

    fn hear(&mut self, bytes: &[u8], _: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String> {
        told.extend_from_slice(bytes);
        Ok(())
    }

    fn names(&self) -> Vec<String> {
        NAMES.map(String::from).into()
    }
}

/// Splits content into frames. `kinds` are the types of the first frame and of the others; only the last frame has the flags.
pub(crate) fn put_frames(out: &mut Vec<u8>, content: &[u8], kinds: [u8; 2], flags: u8, stream: u32) {
    let count = content.len().div_ceil(frame::SIZE_MAX);
    for (nth, part) in content.chunks(frame::SIZE_MAX).enumerate() {
        put_head(out, part.len(), kinds[nth.min(1)], if nth + 1 == count { flags } else { 0 }, stream);
        out.extend_from_slice(part);
    }
}
