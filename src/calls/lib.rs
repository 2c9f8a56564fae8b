//! Random calls of every protocol, drawn from the tables by which the servers read them. The searches for missing rights and
//! for expensive requests send them. A call that is added to a server's table is drawn without further work.

use quorate_base::Rng;

/// What calls can name: things that exist, and some that do not.
#[derive(Clone, Debug, Default)]
pub struct Words {
    /// Keys, paths, names, and ids as text.
    pub texts: Vec<Vec<u8>>,
    /// Leases, sessions, members and revisions.
    pub numbers: Vec<u64>,
}

impl Words {
    pub fn text(&self, rng: &mut Rng) -> &[u8] {
        if self.texts.is_empty() { b"" } else { rng.pick::<Vec<u8>>(&self.texts) }
    }

    pub fn number(&self, rng: &mut Rng) -> u64 {
        if self.numbers.is_empty() { 0 } else { *rng.pick(&self.numbers) }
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
}
