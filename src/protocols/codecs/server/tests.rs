use super::*;
use crate::hpack;
use crate::http2::frame_header;

#[derive(Debug, Default, PartialEq, Eq)]
struct PathHeader(String);

impl HeaderSink for PathHeader {
    fn on_header(&mut self, name: &[u8], value: &[u8]) {
        if name == b":path" {
            self.0 = String::from_utf8(value.to_vec()).unwrap();
        }
    }
}

/// The flags of a HEADERS frame that ends both its header block and its stream.
const END_FLAGS: u8 = frame::END_HEADERS | frame::END_STREAM;

fn raw_frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    [&frame_header(body.len(), kind, flags, stream), body].concat()
}

fn headers_frame(stream: u32, path: &str, flags: u8) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    hpack::put_header(&mut block, (4, b""), path.as_bytes());
    raw_frame(frame::HEADERS, flags, stream, &block)
}

fn data_frame(stream: u32, bytes: &[u8], flags: u8) -> Vec<u8> {
    raw_frame(frame::DATA, flags, stream, bytes)
}

fn window_update(stream: u32, increment: u32) -> Vec<u8> {
    raw_frame(frame::WINDOW_UPDATE, 0, stream, &increment.to_be_bytes())
}

fn reset_frame(stream: u32) -> Vec<u8> {
    raw_frame(frame::RST_STREAM, 0, stream, &error::CANCEL.to_be_bytes())
}

/// Builds a SETTINGS frame that sets the initial window size to each of `sizes` in turn.
fn window_settings(sizes: &[u32]) -> Vec<u8> {
    let entries: Vec<_> = sizes.iter().map(|size| (setting::INITIAL_WINDOW_SIZE, *size)).collect();
    let mut out = Vec::new();
    put_settings(&mut out, &entries);
    out
}

/// Feeds `input` to the server, and returns a description of each event except the final
/// `Incomplete`.
fn receive(
    server: &mut Server<u8>,
    mut input: &[u8],
    out: &mut Vec<u8>,
) -> Result<Vec<String>, ConnectionError> {
    receive_frames(server, &mut input, out)
}

/// Like `receive`, but leaves an incomplete frame in `input`.
fn receive_frames(
    server: &mut Server<u8>,
    input: &mut &[u8],
    out: &mut Vec<u8>,
) -> Result<Vec<String>, ConnectionError> {
    let mut events = Vec::new();
    loop {
        match server.next_event::<PathHeader>(input, out, &Meter::unlimited())? {
            Event::Incomplete(needed_bytes) => {
                assert!(needed_bytes > input.len());
                return Ok(events);
            }
            Event::Request { stream, headers, end_stream } => {
                server.open(stream, end_stream, 0);
                events.push(format!("request {stream} {} {end_stream}", headers.0));
            }
            Event::Data { stream, bytes, end_stream } => {
                events.push(format!("data {stream} {} {end_stream}", bytes.len()));
            }
            Event::Reset { stream } => {
                server.close(stream);
                events.push(format!("reset {stream}"));
            }
            Event::WindowUpdate => events.push("window".into()),
            Event::StreamRefused => events.push("refused".into()),
        }
    }
}

/// Parses the output into one (kind, flags, stream, length) tuple per frame.
fn parse_frames(out: &[u8]) -> Vec<(u8, u8, u32, usize)> {
    let mut rest = out;
    let mut frames = Vec::new();
    while let Some(frame) = parse_frame(rest).unwrap() {
        frames.push((frame.kind, frame.flags, frame.stream, frame.body.len()));
        rest = &rest[frame::HEADER_BYTES + frame.body.len()..];
    }
    assert!(rest.is_empty());
    frames
}

fn connected_server() -> (Server<u8>, Vec<u8>) {
    let mut server = Server::default();
    let mut out = Vec::new();
    let input = [PREFACE, &window_settings(&[])].concat();
    assert_eq!(receive(&mut server, &input, &mut out).unwrap(), ["window"]);
    let kinds: Vec<u8> = parse_frames(&out).iter().map(|frame| frame.0).collect();
    assert_eq!(kinds, [frame::SETTINGS, frame::WINDOW_UPDATE, frame::SETTINGS]);
    out.clear();
    (server, out)
}

#[test]
fn a_call_is_received_and_answered_however_it_is_split() {
    let request =
        [headers_frame(1, "/a", frame::END_HEADERS), data_frame(1, b"hello", frame::END_STREAM)]
            .concat();
    let input = [
        PREFACE,
        &window_settings(&[70_000]),
        &request,
        &raw_frame(frame::PING, 0, 0, b"12345678"),
    ]
    .concat();
    for chunk_len in [1, 7, 1000] {
        let mut server = Server::default();
        let mut out = Vec::new();
        let mut buffer = Vec::new();
        let mut events = Vec::new();
        for bytes in input.chunks(chunk_len) {
            buffer.extend_from_slice(bytes);
            let mut rest = &buffer[..];
            events.extend(receive_frames(&mut server, &mut rest, &mut out).unwrap());
            buffer = rest.to_vec();
        }
        assert_eq!(events, ["window", "request 1 /a false", "data 1 5 true"]);
        assert!(
            parse_frames(&out).contains(&(frame::PING, frame::ACK, 0, 8)),
            "a PING is answered at once"
        );
        out.clear();
        server.send_headers(1, b"h", &mut out);
        server.send(1, usize::MAX, &mut out, |out| out.extend_from_slice(b"world"));
        server.finish(1, b"t", &mut out);
        let expected = [
            (frame::HEADERS, frame::END_HEADERS, 1, 1),
            (frame::DATA, 0, 1, 5),
            (frame::HEADERS, END_FLAGS, 1, 1),
        ];
        assert_eq!(parse_frames(&out), expected);
        assert!(server.call_mut(1).is_none(), "the stream is closed");
    }
}

#[test]
fn a_buffer_follows_earlier_output_whether_that_is_blocked_or_not() {
    for first_capacity in [usize::MAX, 2] {
        let (mut server, mut out) = connected_server();
        receive(&mut server, &headers_frame(1, "/a", END_FLAGS), &mut out).unwrap();
        server.send(1, first_capacity, &mut out, |out| out.extend_from_slice(b"first"));
        server.send_buffer(1, 3, &mut out, b"second".to_vec());
        assert!(server.unsent_bytes() > 0);
        server.flush(usize::MAX, &mut out, &Meter::unlimited());

        let data = Vec::from_iter(out.iter().copied().filter(u8::is_ascii_lowercase));
        assert_eq!((&data[..], server.unsent_bytes()), (&b"firstsecond"[..], 0));
    }
}

#[test]
fn output_respects_send_windows_and_buffer_capacity() {
    let (mut server, mut out) = connected_server();
    let requests = [headers_frame(1, "/a", END_FLAGS), headers_frame(3, "/b", END_FLAGS)].concat();
    receive(&mut server, &requests, &mut out).unwrap();
    server.send(1, usize::MAX, &mut out, |out| out.resize(out.len() + 100_000, 7));
    server.finish(1, b"t", &mut out);
    let sent_bytes: usize = parse_frames(&out).iter().map(|frame| frame.3).sum();
    assert_eq!(
        (sent_bytes, server.unsent_bytes(), server.stream_unsent_bytes(1)),
        (65_535, 34_465, 34_465)
    );
    assert!(parse_frames(&out).iter().all(|frame| frame.3 <= frame::SIZE_MAX));
    // The first stream has used up the connection's window, so the second stream must wait too.
    out.clear();
    server.send(3, usize::MAX, &mut out, |out| out.extend_from_slice(b"short"));
    assert_eq!((out.len(), server.unsent_bytes()), (0, 34_470));
    assert_eq!(receive(&mut server, &window_update(0, 50_000), &mut out).unwrap(), ["window"]);
    assert!(!server.flush(usize::MAX, &mut out, &Meter::unlimited()));
    assert_eq!(
        parse_frames(&out),
        [(frame::DATA, 0, 3, 5)],
        "the first stream's own window is still closed"
    );
    out.clear();
    receive(&mut server, &window_update(1, 50_000), &mut out).unwrap();
    assert!(server.flush(20_000, &mut out, &Meter::unlimited()), "the capacity limits the output");
    assert!(server.call_mut(1).is_some());
    assert!(!server.flush(usize::MAX, &mut out, &Meter::unlimited()));
    let last_frame = *parse_frames(&out).last().unwrap();
    assert_eq!(
        (last_frame.0, last_frame.2, server.unsent_bytes()),
        (frame::HEADERS, 1, 0),
        "trailers come last"
    );
    assert!(server.call_mut(1).is_none() && server.call_mut(3).is_some());
}

#[test]
fn a_flush_visits_only_the_streams_that_can_send() {
    let (mut server, mut out) = connected_server();
    receive(&mut server, &window_settings(&[0]), &mut out).unwrap();
    for id in (1..2_000).step_by(2) {
        receive(&mut server, &headers_frame(id, "/a", END_FLAGS), &mut out).unwrap();
        server.send(id, usize::MAX, &mut out, |out| out.extend_from_slice(b"ab"));
    }

    let meter = Meter::unlimited();
    out.clear();
    receive(&mut server, &window_update(777, 1), &mut out).unwrap();
    assert!(!server.flush(usize::MAX, &mut out, &meter));
    assert_eq!(parse_frames(&out), [(frame::DATA, 0, 777, 1)]);
    assert_eq!(meter.work(), Rate::RECORD.cost(1));

    server.close(1);
    receive(&mut server, &window_settings(&[2]), &mut out).unwrap();
    assert!(!server.flush(usize::MAX, &mut out, &meter));
    assert_eq!(server.unsent_bytes(), 0, "a new initial size opens all windows");
}

#[test]
fn the_receive_window_is_replenished_as_data_is_consumed() {
    let (mut server, mut out) = connected_server();
    receive(&mut server, &headers_frame(1, "/a", frame::END_HEADERS), &mut out).unwrap();
    let data = data_frame(1, &[0; 16_000], 0);
    for _ in 0..2000 {
        receive(&mut server, &data, &mut out).unwrap();
    }
    let update_count = parse_frames(&out)
        .iter()
        .filter(|frame| frame.0 == frame::WINDOW_UPDATE && frame.2 == 0)
        .count();
    assert!(update_count >= 20, "a client can send 32 MB without blocking: {update_count}");
    // The server does not return withheld credit, so a client that keeps sending exceeds its
    // window.
    server.withhold_credit(15 << 20);
    let failure = (0..2000)
        .find_map(|index| Some((index, receive(&mut server, &data, &mut out).err()?.code)));
    let (index, code) = failure.expect("the client exceeds its window");
    assert!(index < 1100 && code == error::FLOW_CONTROL_ERROR, "{index}");
}

#[test]
fn continuations_are_joined_and_protocol_errors_close_the_connection() {
    let (mut server, mut out) = connected_server();
    let full_frame = headers_frame(1, "/long", END_FLAGS);
    let block = &full_frame[frame::HEADER_BYTES..];
    let first_frame = raw_frame(frame::HEADERS, frame::END_STREAM, 1, &block[..3]);
    let second_frame = raw_frame(frame::CONTINUATION, frame::END_HEADERS, 1, &block[3..]);
    assert_eq!(
        receive(&mut server, &[first_frame, second_frame].concat(), &mut out).unwrap(),
        ["request 1 /long true"]
    );

    for (bad_input, code) in [
        (raw_frame(frame::PING, 0, 0, &[0; 4]), error::FRAME_SIZE_ERROR),
        (
            [raw_frame(frame::HEADERS, 0, 5, &[0x83]), data_frame(1, b"", 0)].concat(),
            error::PROTOCOL_ERROR,
        ),
        (headers_frame(2, "/even", END_FLAGS), error::PROTOCOL_ERROR),
        (data_frame(9, b"unopened", 0), error::PROTOCOL_ERROR),
        (window_update(0, WINDOW_MAX), error::FLOW_CONTROL_ERROR),
        (raw_frame(frame::HEADERS, END_FLAGS, 7, &[0xff]), error::COMPRESSION_ERROR),
    ] {
        let (mut server, mut out) = connected_server();
        let error = receive(&mut server, &bad_input, &mut out).unwrap_err();
        assert_eq!(error.code, code, "{bad_input:?}");
        out.clear();
        server.send_goaway(&error, &mut out);
        assert_eq!(parse_frames(&out)[0].0, frame::GOAWAY);
    }
    let mut server = Server::<u8>::default();
    assert!(receive(&mut server, b"GET / HTTP/1.1\r\n", &mut Vec::new()).is_err());
}

#[test]
fn padding_is_removed_from_data_and_must_fit_into_the_frame() {
    // The first byte of a padded frame is the length of the padding.
    for (body, expected) in [
        (&b"\x02abc\0\0"[..], Ok(&b"abc"[..])),
        (b"\x00abc", Ok(b"abc")),
        (b"\x02\0\0", Ok(b"")),
        (b"\x03\0\0", Err(error::PROTOCOL_ERROR)),
        (b"", Err(error::PROTOCOL_ERROR)),
    ] {
        let (mut server, mut out) = connected_server();
        receive(&mut server, &headers_frame(1, "/a", frame::END_HEADERS), &mut out).unwrap();
        let input = data_frame(1, body, frame::PADDED);
        let data = server
            .next_event::<PathHeader>(&mut &input[..], &mut out, &Meter::unlimited())
            .map(|event| match event {
                Event::Data { bytes, .. } => bytes,
                other => panic!("{other:?}"),
            });
        assert_eq!(data.map_err(|error| error.code), expected, "{body:?}");
        assert_eq!(server.pending_credit, body.len() as i64, "flow control counts the padding");
    }
}

#[test]
fn resetting_a_stream_drops_its_pending_output() {
    let (mut server, mut out) = connected_server();
    receive(&mut server, &headers_frame(1, "/a", END_FLAGS), &mut out).unwrap();
    server.send(1, 10, &mut out, |out| out.extend_from_slice(&[1; 100]));
    assert_eq!(server.unsent_bytes(), 90);
    assert_eq!(receive(&mut server, &reset_frame(1), &mut out).unwrap(), ["reset 1"]);
    assert_eq!(
        (server.unsent_bytes(), server.flush(1000, &mut out, &Meter::unlimited())),
        (0, false)
    );
    assert_eq!(
        receive(&mut server, &data_frame(1, b"late", 0), &mut out).unwrap(),
        Vec::<String>::new()
    );
}

/// Regression test: each reset used to shift all later streams, so a buffer full of resets blocked
/// the edge for 0.1 s.
#[test]
#[ignore = "extended: measures time"]
fn thousands_of_streams_are_reset_as_fast_as_one() {
    let mut server = Server::<[u64; 40]>::default();
    let start = std::time::Instant::now();
    for round in 0..20u32 {
        let ids: Vec<u32> = (0..STREAMS_MAX as u32)
            .map(|index| 1 + 2 * (round * STREAMS_MAX as u32 + index))
            .collect();
        ids.iter().for_each(|id| server.open(*id, false, [7; 40]));
        assert_eq!(server.calls_mut().count(), STREAMS_MAX);
        assert!(ids.iter().all(|id| server.close(*id).is_some() && server.close(*id).is_none()));
    }
    assert!(start.elapsed().as_secs() < 5, "it took {:?}", start.elapsed());
}

#[test]
fn long_data_is_split_in_place() {
    for length in [0, 1, 99, 100, 101, 300, 301] {
        let content: Vec<u8> = (0..length).map(|index| index as u8).collect();
        let mut out = vec![7; 3 + frame::HEADER_BYTES];
        out.extend_from_slice(&content);
        split_data_frame(&mut out, 3, 100, 5);
        let mut rest = &out[3..];
        let mut joined_data = Vec::new();
        while !rest.is_empty() {
            let size = usize::from(u16::from_be_bytes([rest[1], rest[2]]));
            assert!(size <= 100 && rest[3] == frame::DATA && rest[8] == 5, "{length}");
            joined_data.extend_from_slice(&rest[frame::HEADER_BYTES..frame::HEADER_BYTES + size]);
            rest = &rest[frame::HEADER_BYTES + size..];
        }
        assert_eq!(joined_data, content);
    }
}

/// Regression test: each setting used to visit every stream, so 500 KB of settings blocked all
/// other clients for seconds.
#[test]
fn a_new_initial_window_costs_the_same_with_many_streams_as_with_one() {
    let (mut server, mut out) = connected_server();
    let ids = (0..9_900).map(|index| 1 + 2 * index);
    let requests: Vec<u8> = ids.flat_map(|id| headers_frame(id, "/a", END_FLAGS)).collect();
    receive(&mut server, &requests, &mut out).unwrap();
    let frame = window_settings(&Vec::from_iter(0..2_700));
    for _ in 0..40 {
        receive(&mut server, &frame, &mut out).unwrap();
    }
    assert_eq!(server.stream_scan_count, 0, "no setting causes a scan of the streams");
    out.clear();
    server.send(1, usize::MAX, &mut out, |out| out.resize(out.len() + 5_000, 7));
    assert_eq!(parse_frames(&out), [(frame::DATA, 0, 1, 2_699)], "the last entry counts");
}

#[test]
fn a_new_initial_window_cannot_overflow_a_stream_window() {
    let requests = [headers_frame(1, "/a", END_FLAGS), window_update(1, 1_000)].concat();
    for (values, is_valid) in [
        (&[WINDOW_MAX - 1_000][..], true),
        (&[WINDOW_MAX - 999], false),
        // Settings apply in order, so the first value overflows before the second can replace it.
        (&[WINDOW_MAX, 0], false),
        (&[WINDOW_MAX + 1], false),
    ] {
        let (mut server, mut out) = connected_server();
        receive(&mut server, &requests, &mut out).unwrap();
        let code =
            receive(&mut server, &window_settings(values), &mut out).map_err(|error| error.code);
        assert_eq!(code.err(), (!is_valid).then_some(error::FLOW_CONTROL_ERROR), "{values:?}");
    }
    // A closed stream leaves `window_delta_max` too high, so the server must scan the streams to
    // rule out an overflow. A client that causes too many scans is disconnected.
    let (mut server, mut out) = connected_server();
    let failure = (0..).find_map(|index| {
        let id = 1 + 2 * index;
        let frames = [
            headers_frame(id, "/a", END_FLAGS),
            window_update(id, 1_000),
            reset_frame(id),
            window_settings(&[WINDOW_MAX, 0]),
        ];
        receive(&mut server, &frames.concat(), &mut out).err().map(|error| (index, error.code))
    });
    assert_eq!(failure, Some((STREAM_SCANS_MAX, error::ENHANCE_YOUR_CALM)));
}
