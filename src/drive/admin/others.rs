//! Asks the other members for their status. Uses their peer ports, since admin doors mostly listen on loopback.

use std::io::{self, ErrorKind};
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::Member;
use quorate_pipeline::peer::{DirKey, Question, Secrets};
use serde_json::Value;
use tokio::task;

use crate::clock;
use crate::keys::KeyRing;
use crate::question::{Whom, ask};

/// The timeout for each step of the status request that open dashboards repeat. Slower members are shown as silent.
pub const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub struct Others {
    /// `None`: links between members do not use TLS.
    pub keys: Option<Arc<KeyRing>>,
    pub secrets: Option<Secrets>,
    /// The key of this node's data directory.
    pub key: Option<Arc<DirKey>>,
}

impl Others {
    /// Asks all members at once, so that one that hangs does not delay the others. Returns the answers in the order of `members`.
    pub async fn ask(
        &self,
        members: &[Member],
        page: &str,
        patience: Duration,
    ) -> Vec<Result<Value, String>> {
        let one = |member: &Member| {
            let (member, others, question) = (member.clone(), self.clone(), Question::Page(page.to_owned()));
            task::spawn_blocking(move || {
                others.ask_one(&member, &question, patience).map_err(|why| words(&why))
            })
        };
        let asked: Vec<_> = members.iter().map(one).collect();
        let mut all = Vec::new();
        for answer in asked {
            all.push(answer.await.unwrap_or_else(|_| Err("the request thread has ended".into())));
        }
        all
    }

    /// Asks one member, with its own time limit.
    pub async fn order(&self, member: &Member, page: String, patience: Duration) -> Result<Value, String> {
        let (member, others) = (member.clone(), self.clone());
        let asked = move || others.ask_one(&member, &Question::Page(page), patience);
        let said = task::spawn_blocking(asked).await;
        said.map_err(|_| "the request thread has ended".to_owned())?.map_err(|why| words(&why))
    }

    fn ask_one(&self, member: &Member, question: &Question, patience: Duration) -> io::Result<Value> {
        let mut found = member.address.to_socket_addrs()?;
        let at = found.next().ok_or_else(|| io::Error::other("its host name does not resolve"))?;
        let keys = self.keys.as_ref().map(|keys| keys.now());
        let tls = keys.as_ref().and_then(|keys| keys.dials.as_ref());
        // The certificate and the answer say which node it is; the host name is not checked.
        let (secrets, key) = (self.secrets.as_ref(), self.key.as_deref());
        let whom = Whom { at, host: "0.0.0.0", tls, secrets, node: member.id, key };
        let asked = clock::wall_ms();
        let mut said: Value = serde_json::from_slice(&ask(&whom, question, patience)?)?;
        if let Some(theirs) = said["clock_ms"].as_u64() {
            said["ahead_ms"] = ahead(theirs, asked, clock::wall_ms()).into();
        }
        if let Some(why) = said["error"].as_str() {
            return Err(io::Error::other(why));
        }
        match said["status"]["node"].as_u64() {
            Some(id) if id != u64::from(member.id.0) => {
                Err(io::Error::other(format!("node {id} answers at its address, {}", member.address)))
            }
            _ => Ok(said),
        }
    }
}

/// The least difference between another node's clock and this one's, in milliseconds. That clock was read between `asked` and
/// `heard`.
fn ahead(theirs: u64, asked: u64, heard: u64) -> i64 {
    theirs as i64 - theirs.clamp(asked, heard.max(asked)) as i64
}

fn words(why: &io::Error) -> String {
    match why.kind() {
        ErrorKind::ConnectionRefused => "its process does not run".into(),
        ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof => {
            "it closed the connection: its process may have ended".into()
        }
        ErrorKind::WouldBlock | ErrorKind::TimedOut => "it does not answer in time".into(),
        _ => why.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_excludes_the_network_delay() {
        assert_eq!(
            [990, 1000, 1015, 1020, 5000].map(|theirs| ahead(theirs, 1000, 1020)),
            [-10, 0, 0, 0, 3980]
        );
        assert_eq!(ahead(700, 1000, 900), -300, "this clock was set back meanwhile");
    }
}
