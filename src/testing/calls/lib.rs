//! Generates random requests for every protocol from the servers' own dispatch tables. The
//! permission search and the cost search send these requests. A call that is added to a server's
//! table is covered automatically.

pub mod admin;
pub mod consul;
pub mod dns;
pub mod edits;
pub mod etcd;
pub mod http2;
pub mod native;
pub mod responses;
pub mod zk;

use quorate_base::Rng;

/// The initial value of a counter. Counters make repeated calls use distinct names and ids:
/// `Dictionary::advanced` increments every seven-digit number in a dictionary, and every text that
/// ends with such a number.
pub const COUNTER_BASE: u64 = 1_000_000;
const COUNTER_DIGITS: usize = 7;
const FUTURE_REVISION_MIN: u64 = 20;
/// Each list in a request is randomly assigned to one of this many groups. `Dictionary::list_group`
/// can then make only the lists of one group long.
pub const LIST_GROUPS: u64 = 6;

/// The values from which random calls take their arguments, and options that shape the requests.
/// Some of the values name objects that exist, and others do not.
#[derive(Clone, Debug, Default)]
pub struct Dictionary {
    /// The values for text arguments, such as keys, paths, names and ids.
    pub texts: Vec<Vec<u8>>,
    /// If set, the value of every payload, such as the data of a key or the output of a check.
    /// Otherwise payloads come from `texts`.
    pub payload: Option<Vec<u8>>,
    /// The values for numeric arguments, such as lease ids, session ids, member ids and revisions.
    pub numbers: Vec<u64>,
    /// The call to generate, as an index into `RandomClient::call_names`. `None` selects a random
    /// call.
    pub call_index: Option<usize>,
    /// Whether the server hashes passwords quickly. If not, most requests send a hashed password to
    /// spare it that work.
    pub is_hashing_fast: bool,
    /// The number of elements in a long list (see `Dictionary::list`). If it is 0, all lists are
    /// short.
    pub width: usize,
    /// If set, only the lists of this group (see `LIST_GROUPS`) are long. Otherwise each list is
    /// long with a probability of one half.
    pub list_group: Option<u64>,
    /// If set, the last element of each long list is generated from this seed, so that it differs
    /// from the other elements.
    pub last_element_seed: Option<u64>,
    /// How deeply to nest values for which the protocol allows arbitrary nesting, such as free-form
    /// JSON.
    pub depth: usize,
    /// Whether to compress requests or accept compressed responses, where the protocol supports it.
    pub is_compressed: bool,
    /// Whether each gRPC message announces one more byte than is sent, so that the server keeps
    /// waiting for its end.
    pub is_unfinished: bool,
    /// Whether a streaming gRPC call sends its messages on the method's latest stream, instead of
    /// opening a new one.
    pub continues_stream: bool,
    /// Whether a gRPC client shrinks the windows of its streams to zero, and never opens them.
    pub closes_windows: bool,
    /// Whether watches start at a revision that a new cluster has not reached.
    pub watches_future: bool,
    /// Whether a native client writes in an exactly-once session, and asks for previous values.
    pub stores_results: bool,
    /// Whether a Consul transaction ends with an operation that fails.
    pub fails_at_end: bool,
    /// Whether a new Consul token gets a fixed secret, which all other requests then send.
    pub uses_own_token: bool,
    /// The changes to the request's patterns, filters, rules and JSON.
    pub edits: edits::Edits,
}

impl Dictionary {
    /// Picks the entry at `call_index`, or a random entry. `table` must be in the order of
    /// `RandomClient::call_names`.
    fn pick_call<'a, T>(&self, rng: &mut Rng, table: &'a [T]) -> &'a T {
        self.call_index.map_or_else(|| rng.pick(table), |index| &table[index])
    }

    pub fn text(&self, rng: &mut Rng) -> &[u8] {
        if self.texts.is_empty() { b"" } else { rng.pick::<Vec<u8>>(&self.texts) }
    }

    pub fn payload(&self, rng: &mut Rng) -> &[u8] {
        let text = self.text(rng);
        self.payload.as_deref().unwrap_or(text)
    }

    pub fn number(&self, rng: &mut Rng) -> u64 {
        if self.numbers.is_empty() { 0 } else { *rng.pick(&self.numbers) }
    }

    /// A revision that later writes reach, or a distant one, depending on the numbers.
    fn future_revision(&self, rng: &mut Rng) -> u64 {
        self.number(rng).saturating_add(FUTURE_REVISION_MIN)
    }

    /// Generates a list with `generate`. A short list has up to `max_len` random elements. A long
    /// list repeats one element `width` times, with increasing counters, except that its last
    /// element may differ. `list_group` determines which lists are long.
    pub fn list<T>(
        &self,
        rng: &mut Rng,
        max_len: u64,
        mut generate: impl FnMut(&mut Rng, &Dictionary) -> T,
    ) -> Vec<T> {
        // Fork the random number generator, so that later random values do not depend on the length
        // of this list.
        let mut rng = rng.fork();
        let count = rng.between(0, max_len);
        let is_long = rng.chance(0.5);
        let is_long =
            self.list_group.map_or(is_long, |group| rng.clone().fork().below(LIST_GROUPS) == group);
        if !is_long || self.width == 0 {
            return (0..count).map(|_| generate(&mut rng, self)).collect();
        }
        let last_rng = (count > 1).then(|| rng.fork());
        let mut last_rng = self.last_element_seed.map(Rng::new).or(last_rng);
        let mut dict = Dictionary { width: 0, ..self.clone() };
        let generate_element = |index| {
            let mut rng =
                last_rng.take_if(|_| index + 1 == self.width).unwrap_or_else(|| rng.clone());
            let element = generate(&mut rng, &dict);
            dict.advance(1);
            element
        };
        (0..self.width).map(generate_element).collect()
    }

    /// Returns a copy in which every counter is increased by `steps`.
    pub fn advanced(&self, steps: usize) -> Dictionary {
        let mut dict = self.clone();
        dict.advance(steps);
        dict
    }

    /// Increases every counter by `steps`.
    pub fn advance(&mut self, steps: usize) {
        let advance = |number: u64| {
            (COUNTER_BASE..10 * COUNTER_BASE).contains(&number).then(|| number + steps as u64)
        };
        let parse_counter =
            |text: &[u8]| str::from_utf8(text.last_chunk::<COUNTER_DIGITS>()?).ok()?.parse().ok();
        for text in &mut self.texts {
            if let Some(next_value) = parse_counter(text).and_then(advance) {
                text.truncate(text.len() - COUNTER_DIGITS);
                text.extend_from_slice(next_value.to_string().as_bytes());
            }
        }
        self.numbers.iter_mut().for_each(|number| *number = advance(*number).unwrap_or(*number));
    }
}

/// A client's credentials. The default value is an anonymous client.
#[derive(Clone, Debug, Default)]
pub struct Account {
    pub name: String,
    /// A password or a token.
    pub secret: String,
}

/// The client side of one connection, which generates random calls in one protocol. It does no I/O.
pub trait RandomClient {
    /// Returns the first bytes of a new connection: the handshake and the credentials.
    fn connect(&mut self, rng: &mut Rng) -> Vec<u8>;

    /// Whether the handshake is complete, so that the client can send calls.
    fn is_ready(&self) -> bool {
        true
    }

    /// Appends a call with random arguments to `out`. Returns the call's name, as listed by
    /// `call_names`.
    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String;

    /// Handles bytes from the server. Appends any bytes that the protocol requires in reply to
    /// `out`, and the payloads of the responses to `decoded`. After an error, the connection is
    /// unusable.
    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        decoded: &mut Vec<u8>,
    ) -> Result<(), ReceiveError>;

    /// The names of all calls that this client can generate.
    fn call_names(&self) -> Vec<String>;

    /// The numbers of successful and failed responses on the current connection.
    fn response_counts(&self) -> ResponseCounts {
        ResponseCounts::default()
    }
}

/// The numbers of successful responses and error responses.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseCounts {
    pub accepted: u64,
    pub rejected: u64,
}

impl ResponseCounts {
    pub fn record(&mut self, is_accepted: bool) {
        self.accepted += u64::from(is_accepted);
        self.rejected += u64::from(!is_accepted);
    }
}

/// The server has violated its protocol or closed the connection.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error(transparent)]
    Http(#[from] quorate_codecs::DecodeError),
    #[error(transparent)]
    Grpc(#[from] quorate_codecs::client::GrpcError),
    #[error(transparent)]
    Native(#[from] quorate_frames::wire::FrameError),
    #[error("the server sent a frame of the unknown kind {0}")]
    UnknownFrame(u8),
}
