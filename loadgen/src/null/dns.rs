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
        // The question ends with the name's empty root label, followed by four bytes of type and
        // class.
        let name_len = message
            .get(HEADER_LEN..length)
            .and_then(|rest| rest.iter().position(|byte| *byte == 0));
        let Some(question_end) = name_len
            .map(|name_len| HEADER_LEN + name_len + 5)
            .filter(|question_end| *question_end <= length)
        else {
            continue;
        };
        message[2..HEADER_LEN].copy_from_slice(&[0x85, 0x80, 0, 1, 0, ANSWER_COUNT, 0, 0, 0, 0]);
        let response = [&message[..question_end], &A_RECORD.repeat(ANSWER_COUNT.into())].concat();
        // Ignore send errors, because the client may have exited.
        let _ = socket.send_to(&response, peer);
    }
}
