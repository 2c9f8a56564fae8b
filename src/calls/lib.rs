//! Random calls of every protocol, drawn from the tables by which the servers read them. The searches for missing rights and
//! for expensive requests send them. A call that is added to a server's table is drawn without further work.

pub mod admin;
pub mod consul;
pub mod dns;
pub mod etcd;
pub mod http2;
pub mod native;
pub mod responses;
pub mod zk;

use quorate_base::Rng;

/// The first value of a counter. Numbers with as many digits are counters, and so are texts that end with such a number.
pub const COUNTER: u64 = 1_000_000;
const COUNTER_DIGITS: usize = 7;
/// Each list of a request belongs to one of this many groups.
pub const LIST_GROUPS: u64 = 6;

/// What calls can name: things that exist, and some that do not.
#[derive(Clone, Debug, Default)]
pub struct Words {
    /// Keys, paths, names, and ids as text.
    pub texts: Vec<Vec<u8>>,
    /// Leases, sessions, members and revisions.
    pub numbers: Vec<u64>,
    /// The position of the call among `RandomClient::names`. With `None`, the call is random.
    pub call: Option<usize>,
    /// Whether the server hashes passwords quickly, so that requests need not avoid it.
    pub is_hashing_fast: bool,
    /// The length of long lists. With 0, all lists are short.
    pub width: usize,
    /// Exactly the lists of this group are long. Without it, half of all lists are.
    pub list_group: Option<u64>,
    /// A seed for the last element of long lists.
    pub ending: Option<u64>,
    /// The number of levels of values that can be nested freely.
    pub depth: usize,
    /// Whether to compress requests or to ask for compressed responses, where the protocol can.
    pub is_compressed: bool,
    /// Whether gRPC messages lack their last byte.
    pub is_unfinished: bool,
}

impl Words {
    /// Picks from a table in the order of `RandomClient::names`.
    fn pick_call<'a, T>(&self, rng: &mut Rng, table: &'a [T]) -> &'a T {
        self.call.map_or_else(|| rng.pick(table), |nth| &table[nth])
    }

    pub fn text(&self, rng: &mut Rng) -> &[u8] {
        if self.texts.is_empty() { b"" } else { rng.pick::<Vec<u8>>(&self.texts) }
    }

    pub fn number(&self, rng: &mut Rng) -> u64 {
        if self.numbers.is_empty() { 0 } else { *rng.pick(&self.numbers) }
    }

    /// Draws up to `most` elements. With a width, half of the lists instead repeat one element that often, with advancing counters.
    /// The last element of such a list may differ.
    pub fn list<T>(&self, rng: &mut Rng, most: u64, mut draw: impl FnMut(&mut Rng, &Words) -> T) -> Vec<T> {
        // The fork keeps all later draws independent of the width.
        let mut rng = rng.fork();
        let (count, is_long) = (rng.between(0, most), rng.chance(0.5));
        let is_long = self.list_group.map_or(is_long, |group| rng.clone().fork().below(LIST_GROUPS) == group);
        if !is_long || self.width == 0 {
            return (0..count).map(|_| draw(&mut rng, self)).collect();
        }
        let other = (count > 1).then(|| rng.fork());
        let (mut other, mut words) =
            (self.ending.map(Rng::new).or(other), Words { width: 0, ..self.clone() });
        let element = |nth| {
            let mut rng = other.take_if(|_| nth + 1 == self.width).unwrap_or_else(|| rng.clone());
            let element = draw(&mut rng, &words);
            words.advance(1);
            element
        };
        (0..self.width).map(element).collect()
    }

    /// Returns these words with every counter increased.
    pub fn advanced(&self, steps: usize) -> Words {
        let mut words = self.clone();
        words.advance(steps);
        words
    }

    fn advance(&mut self, steps: usize) {
        let advance = |number: u64| (COUNTER..10 * COUNTER).contains(&number).then(|| number + steps as u64);
        let counter = |text: &[u8]| str::from_utf8(text.last_chunk::<COUNTER_DIGITS>()?).ok()?.parse().ok();
        for text in &mut self.texts {
            if let Some(next) = counter(text).and_then(advance) {
                text.truncate(text.len() - COUNTER_DIGITS);
                text.extend_from_slice(next.to_string().as_bytes());
            }
        }
        self.numbers.iter_mut().for_each(|number| *number = advance(*number).unwrap_or(*number));
    }
}

/// Who a client says it is. Without a name it says nothing.
#[derive(Clone, Debug, Default)]
pub struct Account {
    pub name: String,
    /// A password or a token.
    pub secret: String,
}

/// The client's side of one protocol on one connection, without I/O.
pub trait RandomClient {
    /// The first bytes of a new connection, with the greeting and the credentials.
    fn connect(&mut self, rng: &mut Rng) -> Vec<u8>;

    /// The server has answered the greeting, and takes calls.
    fn is_ready(&self) -> bool;

    /// Appends a call with random arguments. Returns its name in the server's table.
    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String;

    /// Takes bytes of the server. Appends to `out` what the protocol wants in return, and to `told` what the messages hold once
    /// they are unpacked. An error means that the client cannot go on with this connection.
    fn hear(&mut self, bytes: &[u8], out: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String>;

    /// The names of all calls that it may draw.
    fn names(&self) -> Vec<String>;

    /// Counts the responses on the current connection.
    fn answers(&self) -> Answers {
        Answers::default()
    }
}

/// How many calls the server has carried out, and how many it has answered with an error.
#[derive(Clone, Copy, Debug, Default)]
pub struct Answers {
    pub accepted: u64,
    pub refused: u64,
}

impl Answers {
    pub fn count(&mut self, is_accepted: bool) {
        self.accepted += u64::from(is_accepted);
        self.refused += u64::from(!is_accepted);
    }
}
