//! The checks that the fuzzers run. Each accepts any bytes, and panics only on a defect.

use crate::file::{self, Reader};
use crate::{
    Bindings, Dependencies, Direction, Event, Login, Masker, Protocol, Record, Recording, Request,
    Tap,
};

const PROTOCOLS: [Protocol; 3] = [Protocol::Zk, Protocol::Etcd, Protocol::Consul];

fn split_protocol(input: &[u8]) -> Option<(Protocol, &[u8])> {
    let (&first, rest) = input.split_first()?;
    Some((PROTOCOLS[usize::from(first) % PROTOCOLS.len()], rest))
}

/// The first byte selects the protocol. Each further piece begins with a byte that has its
/// direction in the highest bit, and its length in the others. The trace must be readable.
pub fn proxy(input: &[u8]) {
    let Some((protocol, mut input)) = split_protocol(input) else { return };
    let mut recording = Recording::new(Masker::new(&[0; 32], 0));
    recording.push(&Event::Start);

    let mut tap = Tap::open(protocol, 0, &mut recording);
    let mut replies = Vec::new();
    while let Some(&head) = input.split_off_first() {
        let piece =
            input.split_off(..input.len().min(usize::from(head & 0x7f))).unwrap_or_default();
        if head < 0x80 {
            tap.feed(Direction::ToServer, piece, &mut recording);
        } else {
            tap.feed(Direction::ToClient, piece, &mut recording);
            replies.extend_from_slice(piece);
        }
    }
    tap.close(&mut recording);
    recording.push(&Event::End);
    recording.end_block();

    let mut bytes = file::header(protocol);
    while let Some(block) = recording.take_block() {
        bytes.extend(block.encode());
    }
    replay(protocol, &read_all(&bytes).expect("a recorded trace is valid"), &replies);
}

/// Reads the input as a file, and also as the records of a block, since no fuzzer finds a checksum.
pub fn reader(input: &[u8]) {
    let _ = read_all(input);

    let Some((protocol, records)) = split_protocol(input) else { return };
    let bytes = [file::header(protocol), file::frame(records)].concat();
    if let Ok(Some(records)) = Reader::new(&bytes[..]).and_then(|mut reader| reader.next_block()) {
        replay(protocol, &records, &[]);
    }
}

pub(crate) fn read_all(bytes: &[u8]) -> Result<Vec<Record>, file::ReadError> {
    let mut reader = Reader::new(bytes)?;
    let mut records = Vec::new();
    while let Some(block) = reader.next_block()? {
        records.extend(block);
    }
    Ok(records)
}

/// Does all that a replay does with the records.
fn replay(protocol: Protocol, records: &[Record], mut replies: &[u8]) {
    let mut client = protocol.new_client(&Login::default());
    let mut bindings = Bindings::new("/root", 0, 1);
    let mut dependencies = Dependencies::default();
    let mut last_request = &Request::Other;
    let out = &mut Vec::new();
    client.connect(out);

    for Record { event, .. } in records {
        match event {
            Event::Request { id, request, .. } if request.value_bytes() < 1 << 20 => {
                dependencies.of(request);
                client.prepare(request, out);
                client.send(*id, request, &bindings, out);
                last_request = request;
            }
            Event::Response { id, response: Some(response) } => {
                dependencies.add(*id, last_request, response);
                bindings.learn(Some(response), Some(response));
            }
            _ => out.clear(),
        }
    }
    let _ = client.receive(&mut replies, out, &mut Vec::new());
}
