//! Applies the flags of the command line to a mix.

use anyhow::{Result, bail, ensure};

use super::check::{self, CLIENTS_MAX};
use super::{Group, Mix};
use crate::plan::args::LoadArgs;
use crate::plan::workload::Scale;
use crate::types::Protocol;

impl Mix {
    /// Changes the mix as the flags demand, and then replaces the flags that the mix determines.
    pub(in crate::plan) fn with_flags(
        mut self,
        args: &mut LoadArgs,
        protocol: Protocol,
    ) -> Result<Mix> {
        reject_unsupported_flags(args)?;

        self.resize_groups(args.clients, args.connections)?;
        for set in self.key_sets.values_mut() {
            set.count = set.full_count.filter(|_| args.scale == Scale::Full).unwrap_or(set.count);
            set.value_size = args.value_size.as_ref().unwrap_or(&set.value_size).clone();
        }
        if args.reads != 0.0 {
            self.set_read_percent(args.reads)?;
        }
        if let Err(mistake) = check::check(&self, protocol) {
            bail!("the flags do not fit this workload: {}", mistake.message);
        }

        args.conns = self.connection_count();
        args.depth = self.client_count().div_ceil(args.conns);
        args.keys = self.key_count().max(1);
        args.value_size = self.key_sets.values().next().map(|set| set.value_size.clone());
        args.reads = self.read_percent();
        if args.rate == 0.0 && args.phases.is_empty() && !args.is_ladder {
            args.rate = self.rate();
        }
        Ok(self)
    }

    /// Divides the given totals among the groups, in the proportions of the file.
    fn resize_groups(&mut self, clients: Option<usize>, connections: Option<usize>) -> Result<()> {
        let group_count = self.groups.len();
        ensure!(
            clients.iter().chain(&connections).all(|n| (group_count..=CLIENTS_MAX).contains(n)),
            "--clients and --connections must be between {group_count} and {CLIENTS_MAX}, because \
             each group of this workload needs one"
        );

        if let Some(total) = clients {
            let counts = divide(total, self.groups.iter().map(|group| group.clients).collect());
            self.groups.iter_mut().zip(counts).for_each(|(group, count)| group.clients = count);
        }
        if let Some(total) = connections {
            let counts = divide(total, self.groups.iter().map(Group::connections).collect());
            for (group, count) in self.groups.iter_mut().zip(counts) {
                group.connections = Some(count);
            }
        }

        for group in &mut self.groups {
            group.connections = group.connections.map(|count| count.min(group.clients));
        }
        Ok(())
    }

    fn set_read_percent(&mut self, percent: f64) -> Result<()> {
        ensure!((0.0..=100.0).contains(&percent), "--reads {percent} is a percentage: 0 to 100");
        let is_mixed = |group: &Group| group.weight_of(true) > 0.0 && group.weight_of(false) > 0.0;
        ensure!(
            self.groups.iter().any(is_mixed),
            "--reads needs a group that both reads and writes, and this workload has none"
        );

        for group in self.groups.iter_mut().filter(|group| is_mixed(group)) {
            let read_factor = percent / group.weight_of(true);
            let write_factor = (100.0 - percent) / group.weight_of(false);
            for operation in &mut group.operations {
                operation.weight *= if operation.is_read() { read_factor } else { write_factor };
            }
            group.operations.retain(|operation| operation.weight > 0.0);
        }
        Ok(())
    }

    /// The percentage of reads in an open loop.
    fn read_percent(&self) -> f64 {
        let read_share = |group: &Group| {
            let reads = group.weight_of(true);
            self.share_of(group) * reads / (reads + group.weight_of(false))
        };
        let active_groups = self.groups.iter().filter(|group| !group.operations.is_empty());
        (active_groups.map(read_share).sum::<f64>() * 1e9).round().abs() / 1e7
    }
}

impl Group {
    /// The total weight of the reads, or of the writes.
    fn weight_of(&self, is_read: bool) -> f64 {
        let operations = self.operations.iter().filter(|operation| operation.is_read() == is_read);
        operations.map(|operation| operation.weight).sum()
    }
}

fn reject_unsupported_flags(args: &LoadArgs) -> Result<()> {
    let flags = [
        (args.key_size.is_some(), "--key-size; set `key_size` in the file"),
        (args.read_mode.is_some(), "--read-mode; set `stale` in the file"),
        (args.watchers.is_some(), "--watchers; add a group with a `watch` to the file"),
        (args.batch != 1, "--batch; use the operation `multi`"),
        (args.busy_poll_us > 0, "--busy-poll-us"),
    ];
    match flags.into_iter().find(|(is_set, _)| *is_set) {
        Some((_, flag)) => bail!("a workload file does not accept {flag}"),
        None => Ok(()),
    }
}

/// Divides `total` in proportion to `weights`. Each part is at least 1.
fn divide(mut total: usize, weights: Vec<usize>) -> Vec<usize> {
    let mut total_weight: usize = weights.iter().sum();
    let take_part = |(index, &weight): (usize, &usize)| {
        let later_parts = weights.len() - index - 1;
        let part =
            ((total * weight + total_weight / 2) / total_weight).clamp(1, total - later_parts);
        total -= part;
        total_weight -= weight;
        part
    };
    weights.iter().enumerate().map(take_part).collect()
}
