use super::*;
use crate::hpack;

#[derive(Debug, Default, PartialEq, Eq)]
struct Path(String);

impl Head for Path {
    fn take(&mut self, name: &[u8], value: &[u8]) {
        if name == b":path" {
            self.0 = String::from_utf8(value.to_vec()).unwrap();
        }
    }
}

fn headers(stream: u32, path: &str, flags: u8) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    hpack::put(&mut block, (4, b""), path.as_bytes());
    let mut out = Vec::new();
    put_head(&mut out, block.len(), frame::HEADERS, flags, stream);
    out.extend(block);
    out
}

fn data(stream: u32, bytes: &[u8], flags: u8) -> Vec<u8> {
    let mut out = Vec::new();
    put_head(&mut out, bytes.len(), frame::DATA, flags, stream);
    out.extend_from_slice(bytes);
    out
}

/// Feeds `input` to the server and describes the events, except the final `Need`.
fn hear(server: &mut Server<u8>, mut input: &[u8], out: &mut Vec<u8>) -> Result<Vec<String>, Fault> {
    let mut said = Vec::new();
    loop {
        match server.next::<Path>(&mut input, out)? {
            Event::Need(_) => return Ok(said),
            Event::Request { stream, head, end } => {
                server.open(stream, end, 0);
                said.push(format!("request {stream} {} {end}", head.0));
            }
            Event::Content { stream, bytes, end } => {
                said.push(format!("content {stream} {} {end}", bytes.len()));
            }
            Event::Reset { stream } => {
                server.close(stream);
                said.push(format!("reset {stream}"));
            }
            Event::Window => said.push("window".into()),
            Event::Refused => said.push("refused".into()),
        }
    }
}

/// Frames of the output as (kind, flags, stream, length).
fn frames(out: &[u8]) -> Vec<(u8, u8, u32, usize)> {
    let (mut rest, mut all) = (out, Vec::new());
    while let Some(one) = take_frame(rest).unwrap() {
        all.push((one.kind, one.flags, one.stream, one.body.len()));
        rest = &rest[frame::HEAD + one.body.len()..];
    }
    assert!(rest.is_empty());
    all
}

fn greeted() -> (Server<u8>, Vec<u8>) {
    let (mut server, mut out) = (Server::default(), Vec::new());
    let mut input = PREFACE.to_vec();
    put_settings(&mut input, &[]);
    assert_eq!(hear(&mut server, &input, &mut out).unwrap(), ["window"]);
    let kinds: Vec<u8> = frames(&out).iter().map(|one| one.0).collect();
    assert_eq!(kinds, [frame::SETTINGS, frame::WINDOW_UPDATE, frame::SETTINGS]);
    out.clear();
    (server, out)
}

#[test]
fn a_call_is_received_and_answered_however_it_is_split() {
    let mut input = PREFACE.to_vec();
    put_settings(&mut input, &[(setting::INITIAL_WINDOW_SIZE, 70_000)]);
    input.extend(headers(1, "/a", frame::END_HEADERS));
    input.extend(data(1, b"hello", frame::END_STREAM));
    put_head(&mut input, 8, frame::PING, 0, 0);
    input.extend(b"12345678");
    for piece in [1, 7, 1000] {
        let (mut server, mut out, mut kept, mut said) =
            (Server::default(), Vec::new(), Vec::new(), Vec::new());
        for bytes in input.chunks(piece) {
            kept.extend_from_slice(bytes);
            let mut rest = &kept[..];
            loop {
                match server.next::<Path>(&mut rest, &mut out).unwrap() {
                    Event::Need(need) => {
                        assert!(need > rest.len());
                        break;
                    }
                    Event::Request { stream, head, end } => {
                        server.open(stream, end, 0);
                        said.push(head.0);
                    }
                    Event::Content { bytes, end, .. } => said.push(format!("{} {end}", bytes.len())),
                    _ => {}
                }
            }
            let left = rest.to_vec();
            kept = left;
        }
        assert_eq!(said, ["/a", "5 true"]);
        assert!(frames(&out).contains(&(frame::PING, frame::ACK, 0, 8)), "a PING is answered at once");
        out.clear();
        server.begin(1, b"h", &mut out);
        server.send(1, usize::MAX, &mut out, |out| out.extend_from_slice(b"world"));
        server.finish(1, b"t", &mut out);
        let end = frame::END_HEADERS | frame::END_STREAM;
        let wanted =
            [(frame::HEADERS, frame::END_HEADERS, 1, 1), (frame::DATA, 0, 1, 5), (frame::HEADERS, end, 1, 1)];
        assert_eq!(frames(&out), wanted);
        assert!(server.call(1).is_none(), "it is over");
    }
}

#[test]
fn content_waits_for_its_clients_windows_and_for_room() {
    let (mut server, mut out) = greeted();
    let open = [headers(1, "/a", 5), headers(3, "/b", 5)].concat();
    hear(&mut server, &open, &mut out).unwrap();
    server.send(1, usize::MAX, &mut out, |out| out.resize(out.len() + 100_000, 7));
    server.finish(1, b"t", &mut out);
    let sent: usize = frames(&out).iter().map(|one| one.3).sum();
    assert_eq!((sent, server.unsent(), server.unsent_of(1)), (65_535, 34_465, 34_465));
    assert!(frames(&out).iter().all(|one| one.3 <= frame::SIZE_MAX));
    // The first stream has used up the connection's window, so the second waits too.
    out.clear();
    server.send(3, usize::MAX, &mut out, |out| out.extend_from_slice(b"short"));
    assert_eq!((out.len(), server.unsent()), (0, 34_470));
    let mut wider = Vec::new();
    put_window_update(&mut wider, 0, 50_000);
    assert_eq!(hear(&mut server, &wider, &mut out).unwrap(), ["window"]);
    assert!(!server.pump(usize::MAX, &mut out));
    assert_eq!(frames(&out), [(frame::DATA, 0, 3, 5)], "the first stream's own window is closed still");
    out.clear();
    wider.clear();
    put_window_update(&mut wider, 1, 50_000);
    hear(&mut server, &wider, &mut out).unwrap();
    assert!(server.pump(20_000, &mut out), "more would go with more room");
    assert!(server.call(1).is_some());
    assert!(!server.pump(usize::MAX, &mut out));
    let last = *frames(&out).last().unwrap();
    assert_eq!((last.0, last.2, server.unsent()), (frame::HEADERS, 1, 0), "trailers come last");
    assert!(server.call(1).is_none() && server.call(3).is_some());
}

#[test]
fn the_receive_window_is_replenished_as_data_is_consumed() {
    let (mut server, mut out) = greeted();
    hear(&mut server, &headers(1, "/a", 4), &mut out).unwrap();
    let piece = data(1, &[0; 16_000], 0);
    for _ in 0..2000 {
        hear(&mut server, &piece, &mut out).unwrap();
    }
    let more = frames(&out).iter().filter(|one| one.0 == frame::WINDOW_UPDATE && one.2 == 0).count();
    assert!(more >= 20, "a client with 32 MB to say is never held up: {more}");
    // Withheld credit is not returned.
    server.withhold(15 << 20);
    let mut stopped = None;
    for nth in 0..2000 {
        if let Err(fault) = hear(&mut server, &piece, &mut out) {
            stopped = Some((nth, fault.code));
            break;
        }
    }
    let (nth, code) = stopped.expect("it sends more than it may");
    assert!(nth < 1100 && code == error::FLOW_CONTROL_ERROR, "{nth}");
}

#[test]
fn headers_come_in_pieces_and_faults_end_the_connection() {
    let (mut server, mut out) = greeted();
    let whole = headers(1, "/long", 5);
    let block = &whole[frame::HEAD..];
    let mut input = Vec::new();
    put_head(&mut input, 3, frame::HEADERS, frame::END_STREAM, 1);
    input.extend(&block[..3]);
    put_head(&mut input, block.len() - 3, frame::CONTINUATION, frame::END_HEADERS, 1);
    input.extend(&block[3..]);
    assert_eq!(hear(&mut server, &input, &mut out).unwrap(), ["request 1 /long true"]);

    let mut ping = Vec::new();
    put_head(&mut ping, 4, frame::PING, 0, 0);
    ping.extend([0; 4]);
    let mut interrupted = Vec::new();
    put_head(&mut interrupted, 1, frame::HEADERS, 0, 5);
    interrupted.push(0x83);
    interrupted.extend(data(1, b"", 0));
    let mut window = Vec::new();
    put_window_update(&mut window, 0, WINDOW_MAX);
    for (bad, code) in [
        (ping, error::FRAME_SIZE_ERROR),
        (interrupted, error::PROTOCOL_ERROR),
        (headers(2, "/even", 5), error::PROTOCOL_ERROR),
        (data(9, b"nobody", 0), error::PROTOCOL_ERROR),
        (window, error::FLOW_CONTROL_ERROR),
        ([&[0, 0, 1, 1, 5, 0, 0, 0, 7][..], &[0xff]].concat(), error::COMPRESSION_ERROR),
    ] {
        let (mut server, mut out) = greeted();
        let fault = hear(&mut server, &bad, &mut out).unwrap_err();
        assert_eq!(fault.code, code, "{bad:?}");
        out.clear();
        server.say_goodbye(&fault, &mut out);
        assert_eq!(frames(&out)[0].0, frame::GOAWAY);
    }
    let mut server = Server::<u8>::default();
    assert!(hear(&mut server, b"GET / HTTP/1.1\r\n", &mut Vec::new()).is_err());
}

#[test]
fn resetting_a_stream_drops_its_pending_output() {
    let (mut server, mut out) = greeted();
    hear(&mut server, &headers(1, "/a", 5), &mut out).unwrap();
    server.send(1, 10, &mut out, |out| out.extend_from_slice(&[1; 100]));
    assert_eq!(server.unsent(), 90);
    let mut reset = Vec::new();
    put_reset(&mut reset, 1, 8);
    assert_eq!(hear(&mut server, &reset, &mut out).unwrap(), ["reset 1"]);
    assert_eq!((server.unsent(), server.pump(1000, &mut out)), (0, false));
    assert_eq!(hear(&mut server, &data(1, b"late", 0), &mut out).unwrap(), Vec::<String>::new());
}

/// Regression: each reset shifted all later streams, so a buffer full of resets blocked the lane for 0.1 s.
#[test]
fn thousands_of_streams_are_reset_as_fast_as_one() {
    let mut server = Server::<[u64; 40]>::default();
    let began = std::time::Instant::now();
    for round in 0..20u32 {
        let ids: Vec<u32> =
            (0..STREAMS_MAX as u32).map(|nth| 1 + 2 * (round * STREAMS_MAX as u32 + nth)).collect();
        ids.iter().for_each(|id| server.open(*id, false, [7; 40]));
        assert_eq!(server.calls().count(), STREAMS_MAX);
        assert!(ids.iter().all(|id| server.close(*id).is_some() && server.close(*id).is_none()));
    }
    assert!(began.elapsed().as_secs() < 5, "it took {:?}", began.elapsed());
}

#[test]
fn long_content_is_split_in_place() {
    for length in [0, 1, 99, 100, 101, 300, 301] {
        let content: Vec<u8> = (0..length).map(|at| at as u8).collect();
        let mut out = vec![7; 3 + frame::HEAD];
        out.extend_from_slice(&content);
        split(&mut out, 3, 100, 5);
        let (mut rest, mut joined) = (&out[3..], Vec::new());
        while !rest.is_empty() {
            let size = usize::from(u16::from_be_bytes([rest[1], rest[2]]));
            assert!(size <= 100 && rest[3] == frame::DATA && rest[8] == 5, "{length}");
            joined.extend_from_slice(&rest[frame::HEAD..frame::HEAD + size]);
            rest = &rest[frame::HEAD + size..];
        }
        assert_eq!(joined, content);
    }
}

/// Regression: each setting visited every stream, so 500 KB of settings blocked all other clients for seconds.
#[test]
fn a_new_initial_window_costs_the_same_with_many_streams_as_with_one() {
    let (mut server, mut out) = greeted();
    let ids = (0..9_900).map(|nth| 1 + 2 * nth);
    let open: Vec<u8> = ids.flat_map(|id| headers(id, "/a", 5)).collect();
    hear(&mut server, &open, &mut out).unwrap();
    let entries: Vec<(u16, u32)> = (0..2_700).map(|nth| (setting::INITIAL_WINDOW_SIZE, nth)).collect();
    let mut frame = Vec::new();
    put_settings(&mut frame, &entries);
    for _ in 0..40 {
        hear(&mut server, &frame, &mut out).unwrap();
    }
    assert_eq!(server.searches, 0, "no entry looks at the streams");
    out.clear();
    server.send(1, usize::MAX, &mut out, |out| out.resize(out.len() + 5_000, 7));
    assert_eq!(frames(&out), [(frame::DATA, 0, 1, 2_699)], "the last entry counts");
}

#[test]
fn a_new_initial_window_cannot_overflow_a_stream_window() {
    let settings = |values: &[u32]| {
        let mut out = Vec::new();
        let entries: Vec<_> = values.iter().map(|value| (setting::INITIAL_WINDOW_SIZE, *value)).collect();
        put_settings(&mut out, &entries);
        out
    };
    let wider = |stream, more| {
        let mut out = Vec::new();
        put_window_update(&mut out, stream, more);
        out
    };
    let reset = |stream| {
        let mut out = Vec::new();
        put_reset(&mut out, stream, 8);
        out
    };
    let open = [headers(1, "/a", 5), wider(1, 1_000)].concat();
    for (values, fits) in [
        (&[WINDOW_MAX - 1_000][..], true),
        (&[WINDOW_MAX - 999], false),
        // Settings apply in order.
        (&[WINDOW_MAX, 0], false),
        (&[WINDOW_MAX + 1], false),
    ] {
        let (mut server, mut out) = greeted();
        hear(&mut server, &open, &mut out).unwrap();
        let code = hear(&mut server, &settings(values), &mut out).map_err(|fault| fault.code);
        assert_eq!(code.err(), (!fits).then_some(error::FLOW_CONTROL_ERROR), "{values:?}");
    }
    // A stream that is closed does not count. A client that causes such lookups again and again is disconnected.
    let (mut server, mut out) = greeted();
    let ended = (0..).find_map(|nth| {
        let id = 1 + 2 * nth;
        let round = [headers(id, "/a", 5), wider(id, 1_000), reset(id), settings(&[WINDOW_MAX, 0])].concat();
        hear(&mut server, &round, &mut out).err().map(|fault| (nth, fault.code))
    });
    assert_eq!(ended, Some((SEARCHES_MAX, error::ENHANCE_YOUR_CALM)));
}
