//! A DNS connection over TCP. Its length-prefixed queries are answered in order.

use quorate_base::Nanos;
use quorate_door::{Answer, Cx, Level, Stop, Taken};
use quorate_realms::catalog::STATE;
use quorate_state::RealmId;

use super::recursors::To;
use super::{Dns, Question, Unread};

/// A connection is closed after this time without a complete query.
const IDLE: Nanos = Nanos(10_000_000_000);

#[derive(Default)]
pub struct Session {
    /// The query that is waiting for the catalog.
    asks: Option<Question>,
    is_busy: bool,
}

impl Session {
    pub fn open(cx: &mut Cx<'_>) -> Session {
        cx.alarm(cx.now.plus(IDLE));
        Session::default()
    }

    pub fn on_bytes(&mut self, door: &mut Dns, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut rest = bytes;
        let stop = loop {
            if self.is_busy || cx.is_hanging_up() {
                break Stop::Session;
            }
            let Some((length, behind)) = rest.split_first_chunk() else { break Stop::Frame(2) };
            let length = usize::from(u16::from_be_bytes(*length));
            let Some((message, behind)) = behind.split_at_checked(length) else {
                break Stop::Frame(2 + length);
            };
            if !cx.admits() {
                break Stop::Permits;
            }
            rest = behind;
            match Question::read(message, false, door.config()) {
                Ok(question) => {
                    self.is_busy = true;
                    if question.needs_catalog() {
                        cx.read(RealmId::Catalog, Level::Local, 0, |out| out.push(STATE));
                        self.asks = Some(question);
                    } else if let Some(answer) = door.reply(cx, question, To::Connection(cx.conn), None) {
                        self.say(cx, &answer);
                    }
                }
                Err(Unread::Said(refusal)) => self.say(cx, &refusal),
                Err(Unread::Silence) => cx.hang_up("no question"),
            }
        };
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    pub fn on_answer(&mut self, door: &mut Dns, cx: &mut Cx<'_>, answer: Answer<'_>) {
        let (Some(question), Answer::Catalog(state)) = (self.asks.take(), answer) else {
            return cx.hang_up("the catalog cannot be read");
        };
        if let Some(answer) = door.reply(cx, question, To::Connection(cx.conn), Some(state)) {
            self.say(cx, &answer);
        }
    }

    pub fn say(&mut self, cx: &mut Cx<'_>, message: &[u8]) {
        let length = u16::try_from(message.len()).expect("it was made to fit");
        cx.out().extend_from_slice(&length.to_be_bytes());
        cx.out().extend_from_slice(message);
        self.is_busy = false;
        cx.alarm(cx.now.plus(IDLE));
    }

    pub fn on_alarm(&mut self, cx: &mut Cx<'_>) {
        if self.is_busy { cx.alarm(cx.now.plus(IDLE)) } else { cx.hang_up("nothing was asked") }
    }
}
