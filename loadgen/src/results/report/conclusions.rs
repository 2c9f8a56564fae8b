//! Answers the questions of a suite, each with a sentence, a table and a chart. The rows that the
//! suite's subject loses follow, and then the limits. Only valid runs support an answer.

mod answer;
mod figure;
#[cfg(test)]
mod tests;

use std::fmt::Write;

use answer::{Answer, Contest, Entry, Line, Score};
use figure::Figure;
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

    fn answers<'a>(&'a self, folder: &'a ResultsFolder) -> Vec<Answer<'a>> {
        let answer = |question: &'a Question| {
            Answer::new(folder, question, question.pairs.as_ref().unwrap_or(&self.pairs))
        };
        self.questions.iter().map(answer).collect()
    }
}

/// The sections for the folder's README.md, or nothing if its suite has no conclusions.
pub fn markdown(folder: &ResultsFolder) -> String {
    let Some(conclusions) = &folder.series.conclusions else { return String::new() };
    let subject = &conclusions.subject;
    let answers = conclusions.answers(folder);

    let mut text = legend(folder.series.rounds);
    for (number, answer) in (1..).zip(&answers) {
        let Question { title, about, .. } = answer.question;
        let _ = writeln!(text, "## {title}\n\n**{}** {about}\n", sentence(subject, answer));
        text += &table(answer);
        if let Some(ChartFile { name, title, .. }) = chart(folder, number, answer) {
            let _ = writeln!(text, "![{title}]({name})\n");
        }
    }

    let _ = writeln!(text, "## The rows that {subject} loses\n\n{}", losses(&answers));
    if !conclusions.limits.is_empty() {
        let _ = writeln!(text, "## Limits\n\n- {}\n", conclusions.limits.join("\n- "));
    }
    text
}

pub fn charts(folder: &ResultsFolder) -> Vec<ChartFile> {
    let answers = folder.series.conclusions.iter().flat_map(|all| all.answers(folder));
    (1..).zip(answers).filter_map(|(number, answer)| chart(folder, number, &answer)).collect()
}

fn legend(Rounds { valid, attempts }: Rounds) -> String {
    let rounds = match valid {
        1 => "one valid run".into(),
        _ => format!("the median of {valid} valid runs"),
    };
    let certainty = match valid {
        ..answer::CLEAR_ROUNDS_MIN => "That is too few to tell a difference from noise.",
        _ => "A **bold** figure is better than its rivals' in every run.",
    };
    format!(
        "Each figure below is {rounds}. {certainty} *Not measurable* means that the client or the \
         machine spoiled too many of {attempts} attempts. † means that some operations failed.\n\n"
    )
}

/// Counts the comparisons that the subject wins, and names the range of its leads.
fn sentence(subject: &str, answer: &Answer<'_>) -> String {
    let contests = Vec::from_iter(answer.lines.iter().flat_map(|line| &line.contests));
    if contests.is_empty() {
        return "No row has figures to compare.".into();
    }

    let wins = Vec::from_iter(contests.iter().filter(|contest| contest.is_won));
    let mut text =
        format!("{subject} is ahead in {} of {} comparisons", wins.len(), contests.len());

    let factors = || wins.iter().filter_map(|contest| contest.factor);
    let range = factors().reduce(f64::min).zip(factors().reduce(f64::max));
    match range.map(|(least, most)| (format_factor(least), format_factor(most))) {
        Some((least, most)) if least == most => text += &format!(", by a factor of {most}"),
        Some((least, most)) => text += &format!(", by factors from {least} to {most}"),
        None => {}
    }

    match wins.iter().filter(|contest| !contest.is_clear).count() {
        0 => text + ".",
        count if count == wins.len() => text + ". Noise could explain that.",
        count => format!("{text}. Noise could explain {count} of these leads."),
    }
}

fn format_factor(factor: f64) -> String {
    if factor < 10.0 { format!("{factor:.1}") } else { format_number(factor.round()) }
}

fn table(answer: &Answer<'_>) -> String {
    let systems = answer.systems();
    let (lines, unmeasured): (Vec<_>, Vec<_>) =
        answer.lines.iter().partition(|line| !line.entries.is_empty());

    let mut text = String::new();
    if !lines.is_empty() {
        let _ =
            writeln!(text, "| | {} |\n|---|{}", systems.join(" | "), "--:|".repeat(systems.len()));
        for line in lines {
            let cells = systems.iter().map(|system| table_cell(line, system));
            let _ =
                writeln!(text, "| {} | {} |", line.row.label(), Vec::from_iter(cells).join(" | "));
        }
        text.push('\n');
    }

    if !unmeasured.is_empty() {
        let names = Vec::from_iter(unmeasured.iter().map(|line| line.row.what.as_str()));
        let _ = writeln!(text, "Not measured: {}.\n", names.join("; "));
    }
    text
}

fn table_cell(line: &Line<'_>, system: &str) -> String {
    match line.entry(system) {
        Some(Entry { score, .. }) if line.is_clear_winner(system) => format!("**{score}**"),
        Some(Entry { score, .. }) => score.to_string(),
        None => String::new(),
    }
}

fn losses(answers: &[Answer<'_>]) -> String {
    let mut text = String::new();
    for line in answers.iter().flat_map(|answer| &answer.lines) {
        for contest in line.contests.iter().filter(|contest| !contest.is_won) {
            let Contest { pair: [own, rival], is_clear, .. } = contest;
            let [own_score, rival_score] =
                [own, rival].map(|system| &line.entry(system).expect("both have competed").score);

            let remark = if *is_clear { "" } else { " Noise could explain that." };
            let label = line.row.label();
            let _ =
                writeln!(text, "- {label}. {own}: {own_score}; {rival}: {rival_score}.{remark}");
        }
    }
    if text.is_empty() { "None of those above.\n".into() } else { text }
}

/// Draws the valid runs of the first row that has any.
fn chart(folder: &ResultsFolder, number: usize, answer: &Answer<'_>) -> Option<ChartFile> {
    let to_dots = |Entry { system, score }: &Entry<'_>| DotRow {
        label: format!("{system}: {}", score.to_string().replace('*', "")),
        colour: drawing::style(&folder.series.systems, system).0,
        values: if let Score::Measured(sample) = score {
            sample.values.clone()
        } else {
            Vec::new()
        },
    };

    answer.lines.iter().find_map(|line| {
        let axis = (line.row.figure.heading(), Scale::Log);
        let dots = drawing::dot_plot(axis, &Vec::from_iter(line.entries.iter().map(to_dots)))?;

        let title = format!("{} {}", answer.question.title, line.row.what);
        let source =
            drawing::provenance(&folder.name(), folder.versions["commit"].as_str(), &folder.env);
        let notes = ["Each dot is a valid run. The scale is logarithmic.".into(), source];
        let svg = drawing::standalone_svg(&title, &dots, &notes);
        Some(ChartFile { name: format!("question-{number}.svg"), title, svg })
    })
}
