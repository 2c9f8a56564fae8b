//! Generates raw HTTP/2 frames for the etcd port. Unlike a gRPC library, this client leaves streams
//! open, resets them, and changes its settings and flow-control windows at arbitrary times.

use quorate_base::Rng;
use quorate_codecs::hpack;
use quorate_codecs::http2::{PREFACE, frame, put_reset, put_settings, put_window_update};
use quorate_etcd::door::methods::METHODS;

use crate::etcd::{self, put_frames};
use crate::{Dictionary, RandomClient, ReceiveError};

const FRAME_NAMES: [&str; 8] = [
    "HEADERS",
    "HEADERS+DATA",
    "DATA",
    "RST_STREAM",
    "SETTINGS",
    "PING",
    "WINDOW_UPDATE",
    "unknown",
];

#[derive(Default)]
pub struct FrameClient {
    streams_opened: u32,
    frames_sent: u32,
}

impl FrameClient {
    /// Opens a stream for a gRPC call of `path`, sometimes with extra headers, and returns its id.
    /// Headers that do not fit into one frame continue in `CONTINUATION` frames.
    fn open_stream(
        &mut self,
        path: &str,
        rng: &mut Rng,
        dict: &Dictionary,
        out: &mut Vec<u8>,
    ) -> u32 {
        let stream = 2 * self.streams_opened + 1;
        self.streams_opened += 1;
        let mut block = vec![0x83, 0x86]; // HPACK static entries: method POST, scheme http.
        hpack::put_header(&mut block, (4, b""), path.as_bytes());
        hpack::put_header(&mut block, (31, b""), b"application/grpc");
        if rng.chance(0.3) {
            let timeout = format!("{}{}", dict.number(rng), rng.pick(&["u", "00n", "m", "S"]));
            hpack::put_header(&mut block, (0, b"grpc-timeout"), timeout.as_bytes());
        }
        if rng.chance(0.3) {
            block.push(0x40); // Add a header to the dynamic table, then refer to it.
            hpack::put_string(&mut block, rng.pick(&["token", "x", "content-type"]).as_bytes());
            hpack::put_string(&mut block, dict.text(rng));
            block.extend(dict.list(rng, 1, |_, _| 0x80 | 62));
        }
        put_frames(out, &block, [frame::HEADERS, frame::CONTINUATION], frame::END_HEADERS, stream);
        stream
    }
}

impl RandomClient for FrameClient {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        *self = FrameClient::default();
        let mut out = PREFACE.to_vec();
        put_settings(&mut out, &[]);
        out
    }

    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String {
        let name = *dict.pick_call(rng, &FRAME_NAMES);
        self.frames_sent += 1;
        // Address the frame to the oldest stream, the newest stream, or the next stream in
        // round-robin order.
        let stream_count = self.streams_opened.max(1);
        let mut stream = 2 * rng.pick(&[0, stream_count - 1, self.frames_sent % stream_count]) + 1;

        match name {
            "RST_STREAM" => put_reset(out, stream, etcd::CANCEL),
            "SETTINGS" => {
                let settings = dict
                    .list(rng, 3, |rng, dict| (rng.between(1, 6) as u16, dict.number(rng) as u32));
                settings.chunks(frame::SIZE_MAX / 6).for_each(|chunk| put_settings(out, chunk));
            }
            "PING" => put_frames(out, &[0; 8], [frame::PING; 2], 0, 0),
            "WINDOW_UPDATE" => {
                put_window_update(out, *rng.pick(&[0, stream]), dict.number(rng) as u32)
            }
            "unknown" => put_frames(
                out,
                dict.text(rng),
                [rng.below(16) as u8; 2],
                rng.below(64) as u8,
                stream,
            ),
            _ => {
                let &(method, service, call) = rng.pick(METHODS);
                let message = etcd::random_message(etcd::layout_of(method), rng, dict);
                if name != "DATA" {
                    stream = self.open_stream(&format!("/{service}/{call}"), rng, dict, out);
                }
                if name != "HEADERS" {
                    let content =
                        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
                    put_frames(
                        out,
                        &content,
                        [frame::DATA; 2],
                        *rng.pick(&[0, frame::END_STREAM]),
                        stream,
                    );
                }
            }
        }
        name.into()
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _: &mut Vec<u8>,
        decoded: &mut Vec<u8>,
    ) -> Result<(), ReceiveError> {
        decoded.extend_from_slice(bytes);
        Ok(())
    }

    fn call_names(&self) -> Vec<String> {
        FRAME_NAMES.map(String::from).into()
    }
}
