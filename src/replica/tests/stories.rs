//! Runs the data-driven tests in `stories/`. The README there describes the format and the commands.

use std::fs;
use std::path::Path;

use quorate_base::Step;

use super::*;

#[test]
fn stories() {
    let rewrite = std::env::var_os("REWRITE").is_some();
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("stories")).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    assert!(!paths.is_empty(), "no stories found");
    let mut failures = Vec::new();
    for path in paths {
        println!("{}", path.display()); // Identifies the story if a replica panics.
        let expected = fs::read_to_string(&path).unwrap();
        let actual = play(&expected);
        if rewrite {
            fs::write(&path, actual).unwrap();
        } else if actual != expected {
            let same = expected.lines().zip(actual.lines()).take_while(|(a, b)| a == b).count();
            let [want, got] =
                [&expected, &actual].map(|text| text.lines().nth(same).unwrap_or("(end)").trim());
            failures.push(format!("{}:{}\n  expected: {want}\n  actual:   {got}", path.display(), same + 1));
        }
    }
    assert!(failures.is_empty(), "{}\nRun with REWRITE=1 and review `git diff`.", failures.join("\n"));
}

/// Runs the commands of a story. Returns the story with the actual output below each command.
fn play(story: &str) -> String {
    let (mut cluster, mut text) = (Cluster::new(1), String::new());
    for line in story.lines().filter(|line| !line.starts_with(' ')) {
        text += &format!("{line}\n");
        if !line.is_empty() && !line.starts_with('#') {
            let output = match line.strip_prefix("quietly ") {
                Some(command) => cluster.execute(command).map(|_| Vec::new()),
                None => cluster.execute(line),
            };
            let output = output.unwrap_or_else(|refusal| vec![format!("refused: {refusal}")]);
            text.extend(output.iter().map(|line| format!("    {line}\n")));
        }
    }
    text
}

fn number<T: std::str::FromStr>(word: &str) -> T {
    word.parse().unwrap_or_else(|_| panic!("expected a number, found `{word}`"))
}

fn id(word: &str) -> NodeId {
    NodeId(number(word))
}

impl Cluster {
    /// Runs one command, and then the cluster until it is idle. Returns the lines of output.
    fn execute(&mut self, command: &str) -> Result<Vec<String>, Refusal> {
        let now = self.now;
        let words: Vec<&str> = command.split_whitespace().collect();
        self.trace = Some(Vec::new());
        match words[..] {
            ["cluster", count] => {
                // A leader uses time 0 to mean "never sent", so the clock starts later.
                *self = Cluster { now: Nanos(1), ..Cluster::new(number(count)) };
            }
            ["status"] => return Ok(self.nodes.iter().map(status).collect()),
            ["wait", ms] => self.run(number(ms)),
            ["timeout", node] => {
                self.node(id(node)).timer.expire_at(now);
                self.node(id(node)).on_tick(now);
            }
            ["propose", node] => _ = self.try_propose(id(node))?,
            ["read", node, read] => self.node(id(node)).read(now, number(read)),
            ["transfer", node, heir] => self.node(id(node)).transfer(now, id(heir))?,
            ["remove", node, member] => {
                self.node(id(node)).begin_plan(now, 0, vec![Step::Remove { id: id(member) }])?;
            }
            ["replace", node, member] => {
                let member = id(member);
                let incarnation = self.node(member).incarnation();
                let learner = Step::Learner { id: member, incarnation, address: String::new() };
                self.node(id(node)).begin_plan(now, 0, vec![learner, Step::Voter { id: member }])?;
            }
            ["isolate", node] => self.cut.push(id(node)),
            ["kill", node] => {
                self.cut.push(id(node));
                self.nodes.iter_mut().for_each(|other| other.on_link_down(now, id(node), true));
            }
            ["reconnect", node] => {
                let node = id(node);
                self.cut.retain(|&other| other != node);
                for other in (1..=self.nodes.len() as u8).map(NodeId).filter(|&other| other != node) {
                    self.node(other).on_link_up(now, node);
                    self.node(node).on_link_up(now, other);
                }
            }
            ["stall-disk", node] => self.stuck = Some(id(node)),
            ["resume-disk"] => {
                let stalled = self.stuck.take().expect("no disk is stalled");
                let node = self.node(stalled);
                node.on_durable(now, node.last());
            }
            ["slow-superblocks", ms] => self.slow = Nanos::from_millis(number(ms)),
            ["damage", node, index] => {
                let node = self.node(id(node));
                node.log.evict(node.last(), 0);
                node.on_damage(now, Index(number(index)));
            }
            ["wipe", node] => {
                let incarnation = Incarnation(self.node(id(node)).incarnation().0 + 0x100);
                self.wipe(id(node), incarnation);
            }
            _ => panic!("unknown command `{command}`: see stories/README.md"),
        }
        self.settle();
        let trace = self.trace.take().unwrap_or_default();
        let line = |(node, effect): &(NodeId, Effect)| match effect {
            Effect::Send { to, msg } => {
                let is_lost = self.cut.contains(node) || self.cut.contains(to);
                let is_routine = is_lost || matches!(msg, Msg::Append(_) | Msg::Appended { .. });
                let is_hidden = msg.is_commit_notice() || words[0] == "wait" && is_routine;
                let note = if is_lost { " (lost)" } else { "" };
                (!is_hidden).then(|| format!("{node} -> {to} {}{note}", message(msg)))
            }
            _ => Some(format!("{node} {}", event(effect))),
        };
        Ok(trace.iter().filter_map(line).collect())
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(" "))
}

fn name(batch: &quorate_journal::Batch) -> String {
    format!("{}/{}", batch.head().epoch, batch.index())
}

fn status(node: &Replica) -> String {
    let role = match node.leader() {
        Some(_) if node.is_leader() => "leader".to_owned(),
        Some(leader) => format!("follows {leader}"),
        None => "no leader".to_owned(),
    };
    let log = list((1..=node.last().0).map(Index).map(|index| match node.log().epoch(index) {
        Some(epoch) if !node.log().is_unknown(index) => format!("{epoch}/{index}"),
        _ => "?".to_owned(),
    }));
    let voters = list(node.config().voters().map(|voter| voter.id.to_string()));
    let (me, epoch, durable, commit) = (node.me(), node.promised(), node.durable(), node.commit());
    format!("{me}: {role:9} epoch={epoch} durable={durable} commit={commit} voters={voters} log={log}")
}

fn event(effect: &Effect) -> String {
    match effect {
        Effect::Leading { epoch } => format!("leads epoch {epoch}"),
        Effect::Following { leader: Some(leader) } => format!("follows {leader}"),
        Effect::Following { leader: None } => "has no leader".to_owned(),
        Effect::Committed(index) => format!("commits up to {index}"),
        Effect::ReadReady { id, index } => format!("may answer read {id} at index {index}"),
        Effect::ReadFailed { id } => format!("fails read {id}"),
        Effect::Store(StoreIn::Append { batch, .. }) => format!("writes {}", name(batch)),
        Effect::Store(StoreIn::Repair { batch }) => format!("repairs {}", name(batch)),
        Effect::Store(StoreIn::Cut { after, .. }) => format!("cuts its log after index {after}"),
        Effect::Store(StoreIn::Mark(marks)) => {
            let vote = marks.vote.map_or("none".to_owned(), |vote| vote.id.to_string());
            format!("writes its superblock: epoch={} vote={vote}", marks.promised)
        }
        Effect::Tell(text) | Effect::Alarm(text) => format!("logs: {text}"),
        other => format!("{other:?}"),
    }
}

fn message(msg: &Msg) -> String {
    let last = |entry: &LastEntry| format!("last={}/{}", entry.history, entry.last);
    let verdict = |granted: &bool| if *granted { "granted" } else { "rejected" };
    match msg {
        Msg::PreVote { epoch, last_entry } => format!("PreVote epoch={epoch} {}", last(last_entry)),
        Msg::PreVoted { granted, .. } => format!("PreVoted {}", verdict(granted)),
        Msg::Vote(vote) => format!("Vote epoch={} {}", vote.epoch, last(&vote.last_entry)),
        Msg::Voted { epoch, granted, .. } => format!("Voted epoch={epoch} {}", verdict(granted)),
        Msg::Append(Append { prev, commit, batches, .. }) => {
            format!(
                "Append prev={}/{} commit={commit} {}",
                prev.epoch,
                prev.index,
                list(batches.iter().map(name))
            )
        }
        Msg::Appended { received, durable, .. } => format!("Appended received={received} durable={durable}"),
        Msg::Mismatch { epoch, hint, hint_epoch, .. } => {
            format!("Mismatch epoch={epoch} hint={hint_epoch}/{hint}")
        }
        Msg::ReadIndex { id, .. } => format!("ReadIndex read={id}"),
        Msg::ReadIndexed { id, index, .. } => format!("ReadIndexed read={id} index={index}"),
        Msg::Ask { index } => format!("Ask index={index}"),
        Msg::Have { batch } => format!("Have {}", name(batch)),
        // For other messages, the name of the variant is enough.
        other => format!("{other:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
    }
}
