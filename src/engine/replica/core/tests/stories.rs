//! Runs the data-driven tests in `stories/`. The README there describes the format and the
//! commands.

use std::fs;
use std::path::Path;

use super::*;

#[test]
fn stories_match_expected_output() {
    let should_rewrite = std::env::var_os("REWRITE").is_some();
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("stories")).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    assert!(!paths.is_empty(), "no stories found");
    let mut failures = Vec::new();
    for path in paths {
        println!("{}", path.display()); // Identifies the story if a replica panics.
        let expected = fs::read_to_string(&path).unwrap();
        let actual = run_story(&expected);
        if should_rewrite {
            fs::write(&path, actual).unwrap();
        } else if actual != expected {
            let matching_line_count =
                expected.lines().zip(actual.lines()).take_while(|(a, b)| a == b).count();
            let [expected_line, actual_line] = [&expected, &actual]
                .map(|text| text.lines().nth(matching_line_count).unwrap_or("(end)").trim());
            let location = format!("{}:{}", path.display(), matching_line_count + 1);
            failures.push(format!(
                "{location}\n  expected: {expected_line}\n  actual:   {actual_line}"
            ));
        }
    }
    assert!(
        failures.is_empty(),
        "{}\nRun with REWRITE=1 and review `git diff`.",
        failures.join("\n")
    );
}

/// Runs the commands of a story. Returns the story with the actual output below each command.
fn run_story(story: &str) -> String {
    let mut cluster = Cluster::new(1);
    let mut text = String::new();
    for line in story.lines().filter(|line| !line.starts_with(' ')) {
        text += &format!("{line}\n");
        if !line.is_empty() && !line.starts_with('#') {
            let output = match line.strip_prefix("quietly ") {
                Some(command) => cluster.execute(command).map(|_| Vec::new()),
                None => cluster.execute(line),
            };
            let output = output.unwrap_or_else(|error| vec![format!("refused: {error}")]);
            text.extend(output.iter().map(|line| format!("    {line}\n")));
        }
    }
    text
}

fn parse_number<T: std::str::FromStr>(word: &str) -> T {
    word.parse().unwrap_or_else(|_| panic!("expected a number, found `{word}`"))
}

fn parse_id(word: &str) -> NodeId {
    NodeId(parse_number(word))
}

impl Cluster {
    /// Runs one command, and then the cluster until it is idle. Returns the lines of output.
    fn execute(&mut self, command: &str) -> Result<Vec<String>, ProposeError> {
        let now = self.now;
        let words: Vec<&str> = command.split_whitespace().collect();
        self.trace = Some(Vec::new());
        match words[..] {
            ["cluster", count] => {
                // A leader uses time 0 to mean "never sent", so the clock starts later.
                *self = Cluster { now: Nanos(1), ..Cluster::new(parse_number(count)) };
            }
            ["status"] => return Ok(self.nodes.iter().map(format_status).collect()),
            ["wait", ms] => self.run(parse_number(ms)),
            ["timeout", node] => {
                self.node(parse_id(node)).election.expire_at(now);
                self.node(parse_id(node)).on_tick(now);
            }
            ["propose", node] => _ = self.try_propose(parse_id(node))?,
            ["read", node, read] => self.read(parse_id(node), parse_number(read)),
            ["transfer", node, transferee] => {
                self.transfer_leadership(parse_id(node), parse_id(transferee))?
            }
            ["remove", node, member] => {
                _ = self.begin_plan(parse_id(node), &[Step::Remove { id: parse_id(member) }])?
            }
            ["replace", node, member] => {
                let member = parse_id(member);
                let incarnation = self.node(member).incarnation();
                let learner = Step::AddLearner { id: member, incarnation, address: String::new() };
                self.begin_plan(parse_id(node), &[learner, Step::Promote { id: member }])?;
            }
            ["isolate", node] => self.isolated_nodes.push(parse_id(node)),
            ["kill", node] => {
                self.isolated_nodes.push(parse_id(node));
                self.nodes
                    .iter_mut()
                    .for_each(|other| other.on_link_down(now, parse_id(node), true));
            }
            ["reconnect", node] => {
                let node = parse_id(node);
                self.isolated_nodes.retain(|&other| other != node);
                for other in other_nodes(self.nodes.len() as u8, node) {
                    self.node(other).on_link_up(now, node);
                    self.node(node).on_link_up(now, other);
                }
            }
            ["stall-disk", node] => self.stalled_disk = Some(parse_id(node)),
            ["resume-disk"] => {
                let stalled_node = self.stalled_disk.take().expect("no disk is stalled");
                let node = self.node(stalled_node);
                node.on_durable(now, node.last_index());
            }
            ["slow-superblocks", ms] => {
                self.superblock_delay = Nanos::from_millis(parse_number(ms))
            }
            ["damage", node, index] => {
                let node = self.node(parse_id(node));
                node.log.evict(node.last_index(), 0);
                node.on_damage(now, Index(parse_number(index)));
            }
            ["wipe", node] => {
                let incarnation = Incarnation(self.node(parse_id(node)).incarnation().0 + 0x100);
                self.wipe(parse_id(node), incarnation);
            }
            _ => panic!("unknown command `{command}`: see stories/README.md"),
        }
        self.run_until_idle();
        let trace = self.trace.take().unwrap_or_default();
        let format_line = |(node, effect): &(NodeId, Effect)| match effect {
            Effect::Send { to, msg } => {
                let is_lost =
                    self.isolated_nodes.contains(node) || self.isolated_nodes.contains(to);
                let is_routine =
                    is_lost || matches!(msg, Msg::Append(_) | Msg::AppendResponse { .. });
                let is_hidden = msg.is_commit_notice() || words[0] == "wait" && is_routine;
                let suffix = if is_lost { " (lost)" } else { "" };
                (!is_hidden).then(|| format!("{node} -> {to} {}{suffix}", format_message(msg)))
            }
            _ => Some(format!("{node} {}", format_effect(effect))),
        };
        Ok(trace.iter().filter_map(format_line).collect())
    }
}

fn format_list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(" "))
}

fn format_batch(batch: &Batch) -> String {
    format!("{}/{}", batch.header().epoch, batch.index())
}

fn format_status(node: &Replica) -> String {
    let role = match node.leader() {
        Some(_) if node.is_leader() => "leader".to_owned(),
        Some(leader) => format!("follows {leader}"),
        None => "no leader".to_owned(),
    };
    let log =
        format_list((1..=node.last_index().0).map(Index).map(
            |index| match node.log().epoch(index) {
                Some(epoch) if !node.log().is_unknown(index) => format!("{epoch}/{index}"),
                _ => "?".to_owned(),
            },
        ));
    let voters = format_list(node.config().voters().map(|voter| voter.id.to_string()));
    let node_id = node.node_id();
    let epoch = node.promised();
    let durable = node.durable();
    let commit = node.commit();
    format!(
        "{node_id}: {role:9} epoch={epoch} durable={durable} commit={commit} voters={voters} \
         log={log}"
    )
}

fn format_effect(effect: &Effect) -> String {
    match effect {
        Effect::BecameLeader { epoch } => format!("leads epoch {epoch}"),
        Effect::BecameFollower { leader: Some(leader) } => format!("follows {leader}"),
        Effect::BecameFollower { leader: None } => "has no leader".to_owned(),
        Effect::Committed(index) => format!("commits up to {index}"),
        Effect::ReadReady { id, index } => format!("may answer read {id} at index {index}"),
        Effect::ReadFailed { id } => format!("fails read {id}"),
        Effect::Wal(WalIn::Append { batch, .. }) => format!("writes {}", format_batch(batch)),
        Effect::Wal(WalIn::Repair { batch }) => format!("repairs {}", format_batch(batch)),
        Effect::Wal(WalIn::Truncate { after, .. }) => {
            format!("cuts its log after index {after}")
        }
        Effect::Wal(WalIn::SaveHardState(hard_state)) => {
            let vote = hard_state.vote.map_or("none".to_owned(), |vote| vote.id.to_string());
            format!("writes its superblock: epoch={} vote={vote}", hard_state.promised)
        }
        Effect::Log(text) | Effect::Alarm(text) => format!("logs: {text}"),
        other => format!("{other:?}"),
    }
}

fn format_message(msg: &Msg) -> String {
    let format_last = |entry: &LastEntry| format!("last={}/{}", entry.epoch, entry.index);
    let format_granted = |granted: &bool| if *granted { "granted" } else { "rejected" };
    match msg {
        Msg::PreVote { epoch, last_entry } => {
            format!("PreVote epoch={epoch} {}", format_last(last_entry))
        }
        Msg::PreVoteResponse { granted, .. } => {
            format!("PreVoteResponse {}", format_granted(granted))
        }
        Msg::Vote(vote) => format!("Vote epoch={} {}", vote.epoch, format_last(&vote.last_entry)),
        Msg::VoteResponse { epoch, granted, .. } => {
            format!("VoteResponse epoch={epoch} {}", format_granted(granted))
        }
        Msg::Append(Append { prev, commit, batches, .. }) => {
            let batches = format_list(batches.iter().map(format_batch));
            format!("Append prev={}/{} commit={commit} {batches}", prev.epoch, prev.index)
        }
        Msg::AppendResponse { received, durable, .. } => {
            format!("AppendResponse received={received} durable={durable}")
        }
        Msg::AppendRejected { epoch, hint, hint_epoch, .. } => {
            format!("AppendRejected epoch={epoch} hint={hint_epoch}/{hint}")
        }
        Msg::ReadIndex { id, .. } => format!("ReadIndex read={id}"),
        Msg::ReadIndexResponse { id, index, .. } => {
            format!("ReadIndexResponse read={id} index={index}")
        }
        Msg::BatchRequest { index } => format!("BatchRequest index={index}"),
        Msg::BatchResponse { batch } => format!("BatchResponse {}", format_batch(batch)),
        // For other messages, the name of the variant is enough.
        other => format!("{other:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
    }
}
