//! Scores each system in each row of a question, and compares the pairs.

use std::fmt;

use super::figure::Figure;
use super::{Pair, Question, Row};
use crate::results::flaw::{Attempt, Flaw};
use crate::results::report::folder::{Cell, ResultsFolder, Rounds, Summary};
use crate::results::report::tables::format_number;

/// If two equal systems have five runs each, all runs of one beat all runs of the other in less than
/// 1 % of the cases.
pub const CLEAR_ROUNDS_MIN: usize = 5;

pub struct Answer<'a> {
    pub folder: &'a ResultsFolder,
    pub question: &'a Question,
    pairs: &'a [Pair],
    pub results: Vec<RowResult<'a>>,
}

impl<'a> Answer<'a> {
    pub fn new(folder: &'a ResultsFolder, question: &'a Question, pairs: &'a [Pair]) -> Answer<'a> {
        let results = question.rows.iter().map(|row| RowResult::new(folder, row, pairs)).collect();
        Answer { folder, question, pairs, results }
    }

    /// With fewer rounds, the legend warns of noise once for all rows.
    pub fn can_rule_out_noise(&self) -> bool {
        self.folder.series.rounds.valid >= CLEAR_ROUNDS_MIN
    }

    /// The systems that have runs in any row.
    pub fn systems(&self) -> Vec<&'a str> {
        let has_runs =
            |system: &&str| self.results.iter().any(|result| result.entry(system).is_some());
        systems_of(self.pairs).into_iter().filter(has_runs).collect()
    }
}

/// Each system once, in the order of the pairs.
fn systems_of(pairs: &[Pair]) -> Vec<&str> {
    let mut systems = Vec::new();
    for system in pairs.iter().flatten().map(String::as_str) {
        if !systems.contains(&system) {
            systems.push(system);
        }
    }
    systems
}

/// The results of one row.
pub struct RowResult<'a> {
    pub row: &'a Row,
    pub entries: Vec<Entry<'a>>,
    pub comparisons: Vec<Comparison<'a>>,
}

pub struct Entry<'a> {
    pub system: &'a str,
    pub score: Score,
}

impl<'a> RowResult<'a> {
    fn new(folder: &'a ResultsFolder, row: &'a Row, pairs: &'a [Pair]) -> RowResult<'a> {
        let to_entry = |system| {
            let cell = folder.cell(&row.workload, system)?;
            Some(Entry { system, score: Score::new(cell, row.figure, folder.series.rounds)? })
        };
        let entries = systems_of(pairs).into_iter().filter_map(to_entry).collect();

        let result = RowResult { row, entries, comparisons: Vec::new() };
        let to_comparison = |pair @ [own, rival]: &'a Pair| {
            Comparison::new(
                pair,
                row.figure,
                &result.entry(own)?.score,
                &result.entry(rival)?.score,
            )
        };
        RowResult { comparisons: pairs.iter().filter_map(to_comparison).collect(), ..result }
    }

    pub fn entry(&self, system: &str) -> Option<&Entry<'a>> {
        self.entries.iter().find(|entry| entry.system == system)
    }

    /// Whether a system was compared, and has clearly won each time.
    pub fn is_clear_winner(&self, system: &str) -> bool {
        let is_own =
            |comparison: &&Comparison<'_>| comparison.pair.iter().any(|name| name == system);
        let mut comparisons = self.comparisons.iter().filter(is_own).peekable();
        comparisons.peek().is_some()
            && comparisons.all(|comparison| {
                comparison.is_clear && comparison.is_won == (comparison.pair[0] == system)
            })
    }
}

/// The values of the valid runs.
pub struct Sample {
    pub values: Vec<f64>,
    summary: Summary,
    has_errors: bool,
}

pub enum Score {
    Measured(Sample),
    /// The system has failed in some runs. Its other runs do not count, because that would favour
    /// it.
    Failed {
        flaw: Flaw,
        count: usize,
        run_count: usize,
    },
    /// The value of the only attempt, which was spoiled or disturbed. It is not compared.
    Unreliable(f64),
    /// Too many attempts were spoiled, or the runs lack the figure.
    NotMeasurable,
    /// The suite has ended before the last attempt.
    Unfinished,
}

impl Score {
    /// Returns `None` if the system has not run.
    pub fn new(cell: &Cell, figure: Figure, rounds: Rounds) -> Option<Score> {
        let attempts = cell.rounds().map(|run| (Attempt::of(&run.result), &run.result));
        let mut flaws = vec![Flaw::Failed; cell.failed_rounds.len()];
        let mut valid_results = Vec::new();
        for (attempt, result) in attempts {
            match attempt {
                Attempt::Valid => valid_results.push(result),
                Attempt::Disturbed if figure.is_cost() => valid_results.push(result),
                Attempt::Failed(flaw) => flaws.push(flaw),
                Attempt::Spoiled | Attempt::Disturbed => {}
            }
        }

        if let Some(&flaw) = flaws.iter().min() {
            let count = flaws.len();
            return Some(Score::Failed { flaw, count, run_count: count + valid_results.len() });
        }

        // The repeats for other figures give no system more runs than its rival.
        if rounds.valid > 0 {
            valid_results.truncate(rounds.valid);
        }

        let values = Vec::from_iter(valid_results.iter().filter_map(|result| figure.value(result)));
        let has_errors = valid_results.iter().any(|result| result["errors"].as_u64() > Some(0));
        let has_ended = cell.runs.len() >= rounds.attempts || valid_results.len() >= rounds.valid;
        match Summary::from_values(&values) {
            Some(summary) if values.len() >= rounds.valid => {
                Some(Score::Measured(Sample { values, summary, has_errors }))
            }
            _ if cell.runs.is_empty() => None,
            _ if rounds.attempts == 1 => {
                let value = cell.rounds().next().and_then(|run| figure.value(&run.result));
                Some(value.map_or(Score::NotMeasurable, Score::Unreliable))
            }
            _ if has_ended => Some(Score::NotMeasurable),
            _ => Some(Score::Unfinished),
        }
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Score::Measured(Sample { summary, has_errors, .. }) => {
                let mark = if *has_errors { "†" } else { "" };
                write!(f, "{}{mark}", format_number(summary.median))
            }
            Score::Failed { flaw, count, run_count } => {
                write!(f, "*{} in {count} of {run_count}*", flaw.name())
            }
            Score::Unreliable(value) => write!(f, "({})", format_number(*value)),
            Score::NotMeasurable => f.write_str("*not measurable*"),
            Score::Unfinished => f.write_str("*unfinished*"),
        }
    }
}

/// The comparison of a pair in one row.
pub struct Comparison<'a> {
    pub pair: &'a Pair,
    /// Whether the first system is better. A tie counts against it.
    pub is_won: bool,
    /// Whether the winner is better in every run, and the runs are enough to rule out noise.
    pub is_clear: bool,
    /// The greater median over the lesser one.
    pub factor: Option<f64>,
}

impl<'a> Comparison<'a> {
    /// Returns `None` if the scores allow no comparison.
    fn new(pair: &'a Pair, figure: Figure, own: &Score, rival: &Score) -> Option<Comparison<'a>> {
        let by_failure = |is_won, winner: &Sample| {
            let is_clear = winner.values.len() >= CLEAR_ROUNDS_MIN;
            Comparison { pair, is_won, is_clear, factor: None }
        };

        match (own, rival) {
            (Score::Measured(own), Score::Measured(rival)) => {
                Some(Comparison::by_figure(pair, figure, own, rival))
            }
            (Score::Measured(own), Score::Failed { .. }) => Some(by_failure(true, own)),
            (Score::Failed { .. }, Score::Measured(rival)) => Some(by_failure(false, rival)),
            _ => None,
        }
    }

    fn by_figure(pair: &'a Pair, figure: Figure, own: &Sample, rival: &Sample) -> Comparison<'a> {
        let is_won = figure.is_better(own.summary.median, rival.summary.median);
        let (winner, loser) = if is_won { (own, rival) } else { (rival, own) };

        let beats_all =
            |value: &f64| loser.values.iter().all(|other| figure.is_better(*value, *other));
        let is_clear =
            winner.values.len() >= CLEAR_ROUNDS_MIN && winner.values.iter().all(beats_all);

        let ratio = own.summary.median / rival.summary.median;
        let factor = Some(ratio.max(1.0 / ratio)).filter(|factor| factor.is_finite());
        Comparison { pair, is_won, is_clear, factor }
    }
}
