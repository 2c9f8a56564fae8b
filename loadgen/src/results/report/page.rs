//! Generates `index.html`, the page with the answer of one comparison or suite.
//!
//! `group` decides what each workload measures and which runs count, and `row` compares the systems
//! in one figure. `sentences` and `caveats` put the outcome into words, and `html` lays it out.
//! None of them looks at a system's name, and the order of the systems decides only columns and
//! colours.

mod caveats;
mod group;
mod html;
mod row;
mod sentences;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

use group::{Group, Kind};

use super::folder::ResultsFolder;

pub const PAGE_FILE: &str = "index.html";

/// The first table shows at most this many workloads.
const FEATURED_MAX: usize = 4;

pub struct Page<'a> {
    folder: &'a ResultsFolder,
    /// The systems that have runs.
    systems: Vec<&'a str>,
    /// The workloads of the sentences, the first table and the charts.
    featured: Vec<Group<'a>>,
    others: Vec<Group<'a>>,
}

impl<'a> Page<'a> {
    pub fn new(folder: &'a ResultsFolder) -> Page<'a> {
        let workloads = folder.series.workloads.iter();
        let mut others = Vec::from_iter(workloads.filter_map(|load| Group::new(folder, load)));

        let has_runs = |system: &&str| others.iter().any(|group| group.entry(system).is_some());
        let systems = folder.series.systems.iter().map(String::as_str).filter(has_runs).collect();

        let featured = take_featured(&mut others);
        Page { folder, systems, featured, others }
    }

    /// The sentences with which the page begins, as Markdown.
    pub fn sentences(&self) -> Vec<String> {
        sentences::all(self)
    }

    pub fn html(&self) -> String {
        html::render(self)
    }

    fn groups(&self) -> impl Iterator<Item = &Group<'a>> {
        self.featured.iter().chain(&self.others)
    }

    fn has(&self, kind: Kind) -> bool {
        self.groups().any(|group| group.kind == kind)
    }
}

/// Takes one workload at a fixed rate, one ladder or else a closed loop, and different faults.
/// Other workloads fill the table if they add a system, or if none has a fixed rate.
fn take_featured<'a>(groups: &mut Vec<Group<'a>>) -> Vec<Group<'a>> {
    let mut featured = Vec::from_iter(take(groups, |group| group.kind == Kind::SameRate));
    let has_fixed_rate = !featured.is_empty();

    let ladder = take(groups, |group| group.kind == Kind::Ladder);
    featured.extend(ladder.or_else(|| take(groups, |group| group.kind == Kind::ClosedLoop)));

    while featured.len() < FEATURED_MAX {
        let is_new_fault = |group: &Group| {
            group.kind == Kind::Fault && featured.iter().all(|other| other.fault() != group.fault())
        };
        let is_new = |system| featured.iter().all(|other| other.entry(system).is_none());
        let adds_system =
            |group: &Group<'a>| group.entries.iter().any(|entry| is_new(entry.system()));

        let next = take(groups, is_new_fault).or_else(|| take(groups, adds_system));
        let Some(group) = next.or_else(|| take(groups, |_| !has_fixed_rate)) else { break };
        featured.push(group);
    }

    featured.sort_by_key(|group| group.kind);
    featured
}

/// Takes the first of the wanted workloads that compare the most systems. The measured values do
/// not affect the choice.
fn take<'a>(
    groups: &mut Vec<Group<'a>>,
    is_wanted: impl Fn(&Group<'a>) -> bool,
) -> Option<Group<'a>> {
    let wanted = groups.iter().enumerate().filter(|(_, group)| is_wanted(group));
    let (index, _) = wanted.min_by_key(|(_, group)| Reverse(group.comparable_count()))?;
    Some(groups.remove(index))
}

/// Joins words as in "a, b and c".
fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    match &items[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => items.concat(),
    }
}

/// Formats a count as in "1 round" and "2 rounds".
fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
