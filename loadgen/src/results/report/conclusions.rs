//! Answers the questions of a suite, each with a sentence, a table and a chart. The rows that the
//! suite's subject loses follow, and then the limits. Only valid runs support an answer.

mod answer;
mod figure;
#[cfg(test)]
mod tests;

use std::fmt::Write;

pub use answer::Score;
use answer::{Answer, Comparison, Entry, RowResult};
pub use figure::Figure;
use serde::{Deserialize, Serialize};

use super::axis::Scale;
use super::folder::{ResultsFolder, Rounds};
use super::site::ChartFile;
use super::site::figure::{self as drawing, DotRow};
use super::tables::format_number;

/// A system of the subject, and its rival.
type Pair = [String; 2];

/// The table `conclusions` of a suite. `loadgen/suites/README.md` describes the fields.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Conclusions {
    subject: String,
    pairs: Vec<Pair>,
    questions: Vec<Question>,
    #[serde(default)]
    limits: Vec<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Question {
    title: String,
    #[serde(default)]
    about: String,
    /// Replaces the pairs of the suite.
    pairs: Option<Vec<Pair>>,
    rows: Vec<Row>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Row {
    what: String,
    workload: String,
    figure: Figure,
}

impl Row {
    fn label(&self) -> String {
        format!("{}: {}", self.what, self.figure.heading())
    }
}

impl Conclusions {
    pub fn systems(&self) -> impl Iterator<Item = &String> {
        let own_pairs = self.questions.iter().flat_map(|question| question.pairs.iter().flatten());
        self.pairs.iter().chain(own_pairs).flatten()
    }

    pub fn workloads(&self) -> impl Iterator<Item = &String> {
        self.questions.iter().flat_map(|question| &question.rows).map(|row| &row.workload)
    }

    /// Answers each question from the first of the folders that has runs for it.
    fn answers<'a>(&'a self, folders: &[&'a ResultsFolder]) -> Vec<Answer<'a>> {
        let answer = |question: &'a Question| {
            let pairs = question.pairs.as_ref().unwrap_or(&self.pairs);
            let answer_from = |folder: &&'a ResultsFolder| Answer::new(folder, question, pairs);
            let answer =
                folders.iter().map(answer_from).find(|answer| !answer.systems().is_empty());
            answer.unwrap_or_else(|| answer_from(&folders[0]))
        };
        self.questions.iter().map(answer).collect()
    }
}

/// The sections for the folder's README.md, or nothing if its suite has no conclusions.
pub fn markdown(folder: &ResultsFolder) -> String {
    sections(&[folder], |_| String::new())
}

/// The sections for a page in the parent of several folders, which hold parts of one suite.
pub fn markdown_for_parent(folders: &[&ResultsFolder]) -> String {
    sections(folders, |folder| format!("{}/", folder.name()))
}

/// `link_prefix` leads from the page to the files of a folder.
fn sections(folders: &[&ResultsFolder], link_prefix: fn(&ResultsFolder) -> String) -> String {
    let series = &folders[0].series;
    let Some(conclusions) = &series.conclusions else { return String::new() };
    let subject = &conclusions.subject;
    let answers = conclusions.answers(folders);

    let mut text = legend(series.rounds);
    for (number, answer) in (1..).zip(&answers) {
        let Question { title, about, .. } = answer.question;
        let _ = writeln!(text, "## {title}\n\n**{}** {about}\n", sentence(subject, answer));
        text += &table(answer);
        if let Some(ChartFile { name, title, .. }) = chart(number, answer) {
            let _ = writeln!(text, "![{title}]({}{name})\n", link_prefix(answer.folder));
        }
    }

    let _ = writeln!(text, "## The rows that {subject} loses\n\n{}", losses(&answers));
    if !conclusions.limits.is_empty() {
        let _ = writeln!(text, "## Limits\n\n- {}\n", conclusions.limits.join("\n- "));
    }
    text
}

pub fn charts(folder: &ResultsFolder) -> Vec<ChartFile> {
    let answers = folder.series.conclusions.iter().flat_map(|all| all.answers(&[folder]));
    (1..).zip(answers).filter_map(|(number, answer)| chart(number, &answer)).collect()
}

fn legend(Rounds { valid, attempts }: Rounds) -> String {
    let rounds = match valid {
        1 => "from one run".into(),
        _ => format!("the median of {valid} valid runs"),
    };
    let certainty = match valid {
        ..answer::CLEAR_ROUNDS_MIN => "That is too few to tell a small difference from noise.",
        _ => "A **bold** figure is better than its rivals' in every run.",
    };
    let flaws = match attempts {
        1 => "A figure in parentheses is not compared, because the client or the machine spoiled \
              its run"
            .into(),
        _ => format!(
            "*Not measurable* means that the client or the machine spoiled too many of {attempts} \
             attempts"
        ),
    };
    format!(
        "Each figure below is {rounds}. {certainty} {flaws}. † means that some operations \
         failed.\n\n"
    )
}

/// Counts the comparisons that the subject wins, and names the range of its leads.
fn sentence(subject: &str, answer: &Answer<'_>) -> String {
    let comparisons = Vec::from_iter(answer.results.iter().flat_map(|result| &result.comparisons));
    if comparisons.is_empty() {
        return "No row has figures to compare.".into();
    }

    let wins = Vec::from_iter(comparisons.iter().filter(|comparison| comparison.is_won));
    let mut text =
        format!("{subject} is ahead in {} of {} comparisons", wins.len(), comparisons.len());

    let factors = || wins.iter().filter_map(|comparison| comparison.factor);
    let range = factors().reduce(f64::min).zip(factors().reduce(f64::max));
    match range.map(|(least, most)| (format_factor(least), format_factor(most))) {
        Some((least, most)) if least == most => text += &format!(", by a factor of {most}"),
        Some((least, most)) => text += &format!(", by factors from {least} to {most}"),
        None => {}
    }

    match wins.iter().filter(|comparison| !comparison.is_clear).count() {
        0 => text + ".",
        _ if !answer.can_rule_out_noise() => text + ".",
        count if count == wins.len() => text + ". Noise could explain that.",
        count => format!("{text}. Noise could explain {count} of these leads."),
    }
}

fn format_factor(factor: f64) -> String {
    if factor < 10.0 { format!("{factor:.1}") } else { format_number(factor.round()) }
}

fn table(answer: &Answer<'_>) -> String {
    let systems = answer.systems();
    let (results, unmeasured): (Vec<_>, Vec<_>) =
        answer.results.iter().partition(|result| !result.entries.is_empty());

    let mut text = String::new();
    if !results.is_empty() {
        let _ =
            writeln!(text, "| | {} |\n|---|{}", systems.join(" | "), "--:|".repeat(systems.len()));
        for result in results {
            let cells = systems.iter().map(|system| table_cell(result, system));
            let _ = writeln!(
                text,
                "| {} | {} |",
                result.row.label(),
                Vec::from_iter(cells).join(" | ")
            );
        }
        text.push('\n');
    }

    if !unmeasured.is_empty() {
        let names = Vec::from_iter(unmeasured.iter().map(|result| result.row.what.as_str()));
        let _ = writeln!(text, "Not measured: {}.\n", names.join("; "));
    }
    text
}

fn table_cell(result: &RowResult<'_>, system: &str) -> String {
    match result.entry(system) {
        Some(Entry { score, .. }) if result.is_clear_winner(system) => format!("**{score}**"),
        Some(Entry { score, .. }) => score.to_string(),
        None => String::new(),
    }
}

fn losses(answers: &[Answer<'_>]) -> String {
    let mut text = String::new();
    for answer in answers {
        for result in &answer.results {
            for comparison in result.comparisons.iter().filter(|comparison| !comparison.is_won) {
                let may_be_noise = answer.can_rule_out_noise() && !comparison.is_clear;
                let remark = if may_be_noise { " Noise could explain that." } else { "" };
                let _ = writeln!(text, "- {}{remark}", describe(result, comparison));
            }
        }
    }
    if text.is_empty() { "None of those above.\n".into() } else { text }
}

fn describe(result: &RowResult<'_>, comparison: &Comparison<'_>) -> String {
    let [own, rival] = comparison.pair.each_ref().map(|system| {
        format!("{system}: {}", result.entry(system).expect("both were compared").score)
    });
    format!("{}. {own}; {rival}.", result.row.label())
}

/// Draws the valid runs of the first row that has any.
fn chart(number: usize, answer: &Answer<'_>) -> Option<ChartFile> {
    let folder = answer.folder;
    let to_dots = |Entry { system, score }: &Entry<'_>| DotRow {
        label: format!("{system}: {}", score.to_string().replace('*', "")),
        colour: drawing::style(&folder.series.systems, system).0,
        values: if let Score::Measured(sample) = score {
            sample.values.clone()
        } else {
            Vec::new()
        },
    };

    answer.results.iter().find_map(|result| {
        let heading = result.row.figure.heading();
        let axis = (heading.as_str(), Scale::Log);
        let dots = drawing::dot_plot(axis, &Vec::from_iter(result.entries.iter().map(to_dots)))?;

        let title = format!("{} {}", answer.question.title, result.row.what);
        let source =
            drawing::provenance(&folder.name(), folder.versions["commit"].as_str(), &folder.env);
        let notes = ["Each dot is a valid run. The scale is logarithmic.".into(), source];
        let svg = drawing::standalone_svg(&title, &dots, &notes);
        Some(ChartFile { name: format!("question-{number}.svg"), title, svg })
    })
}
