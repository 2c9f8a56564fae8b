//! A null DNS server that answers every query with ten A records.

use std::io;
use std::net::UdpSocket;

use crate::drivers::dns::RESPONSE_BYTES_MAX;

const HEADER_LEN: usize = 12;
const ANSWER_COUNT: u8 = 10;
/// An A record with a compression pointer to the question's name, a TTL of 0 and the address
/// 10.0.0.1.
const A_RECORD: [u8; 16] = [0xc0, HEADER_LEN as u8, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 10, 0, 0, 1];

pub fn serve(socket: &UdpSocket) -> io::Result<()> {
    let mut message = [0; RESPONSE_BYTES_MAX as usize];
    loop {
        let (length, peer) = socket.recv_from(&mut message)?;
        let Some(question_end) = question_end(&message[..length]) else { continue };

        message[2..HEADER_LEN].copy_from_slice(&[0x85, 0x80, 0, 1, 0, ANSWER_COUNT, 0, 0, 0, 0]);
        let response = [&message[..question_end], &A_RECORD.repeat(ANSWER_COUNT.into())].concat();
        // Ignore send errors, because the client may have exited.
        let _ = socket.send_to(&response, peer);
    }
}

/// The question ends with the name's empty root label, followed by four bytes of type and class.
fn question_end(query: &[u8]) -> Option<usize> {
    let name_len = query.get(HEADER_LEN..)?.iter().position(|byte| *byte == 0)?;
    let end = HEADER_LEN + name_len + 5;
    (end <= query.len()).then_some(end)
}
