//! Lays the page out. It has no scripts, and refers to no other file.

use std::fmt::Write;

use super::group::{Entry, Group, Kind};
use super::row::{Duel, Finding, Row, Sample};
use super::{Page, caveats, count, list};
use crate::results::report::axis::{Scale, escape};
use crate::results::report::folder::Series;
use crate::results::report::site::figure::{self, DotRow, Figure};
use crate::results::report::site::html::{document, inline_to_html};
use crate::results::report::site::runs;
use crate::results::report::tables::{self, format_number};
use crate::results::verdict::{PAIRS_MIN, TOLERANCE_PERCENT};

const STYLE: &str = include_str!("style.css");

/// With more systems, even a wide screen puts the values of a row into a grid.
const COLUMNS_MAX: usize = 5;
/// A longer list of flawed runs is collapsed.
const OPEN_ITEMS_MAX: usize = 8;

pub fn render(page: &Page) -> String {
    let title = escape(&page.folder.series.title);
    let mut html = format!("<main id=\"answer\">\n<h1>{title}</h1>\n");
    html += &bullets("sentences", &page.sentences());

    if !page.featured.is_empty() {
        html += &table(page, page.featured.iter().map(|group| (group, Row::all(group))));
        html += &legend(page);
    }
    html += &section("Not measured", unmeasured(page));
    html += &section("Charts", charts(page));
    html += &section("More figures", more_figures(page));
    html += &section("Settings", settings(page));
    html += &section("Caveats", bullets("notes", &caveats::general(page)) + &flawed_runs(page));

    html += "</main>\n<footer>loadgen made this page from the raw files of the runs. \
        <code>loadgen report DIR</code> makes it again from a results folder.</footer>\n";
    document(&title, STYLE, &html)
}

fn section(heading: &str, body: String) -> String {
    if body.is_empty() { body } else { format!("<h2>{heading}</h2>\n{body}") }
}

fn details(summary: &str, body: String) -> String {
    format!("<details>\n<summary>{summary}</summary>\n{body}</details>\n")
}

fn bullets(class: &str, items: &[String]) -> String {
    let items: String =
        items.iter().map(|item| format!("<li>{}</li>\n", inline_to_html(item))).collect();
    if items.is_empty() { items } else { format!("<ul class=\"{class}\">\n{items}</ul>\n") }
}

fn colour(page: &Page, system: &str) -> &'static str {
    figure::style_by_position(&page.folder.series.systems, system).0
}

fn table<'a>(page: &Page, groups: impl Iterator<Item = (&'a Group<'a>, Vec<Row<'a>>)>) -> String {
    let groups = Vec::from_iter(groups);
    let has_runs = |system: &&str| groups.iter().any(|(group, _)| group.entry(system).is_some());
    let systems = Vec::from_iter(page.systems.iter().copied().filter(has_runs));

    let layout = if systems.len() > COLUMNS_MAX { "figures" } else { "figures few" };
    let headings: String =
        systems.iter().map(|system| format!("<th scope=\"col\">{}</th>", escape(system))).collect();
    let mut html = format!(
        "<table class=\"{layout}\">\n<thead><tr><td></td>{headings}<th scope=\"col\">Which is \
         ahead, and how sure that is</th></tr></thead>\n"
    );

    for (group, rows) in &groups {
        let _ = writeln!(
            html,
            "<tbody>\n<tr class=\"group\"><th colspan=\"{}\"><b>{}</b> <small>{}</small></th></tr>",
            systems.len() + 2,
            inline_to_html(&group.heading()),
            inline_to_html(&describe_load(group))
        );
        html.extend(rows.iter().map(|row| table_row(page, group, row, &systems)));
        html += "</tbody>\n";
    }
    html + "</table>\n"
}

fn describe_load(group: &Group) -> String {
    let mut text = format!("`{}`: {}", group.workload.name, group.workload.description);
    if group.kind == Kind::Fault && group.has_fixed_rate() {
        text += &format!("; {}", group.describe_rate());
    }
    text
}

fn table_row(page: &Page, group: &Group, row: &Row, systems: &[&str]) -> String {
    let finding = row.finding();
    let mut name = row.metric.name.clone();
    if !name.starts_with("p9") {
        name[..1].make_ascii_uppercase();
    }

    let mut html = format!("<tr><th scope=\"row\">{}</th>", inline_to_html(&name));
    for system in systems {
        let Some(entry) = group.entry(system) else {
            html += "<td class=\"absent\">not run</td>";
            continue;
        };

        let (class, value) = match (row.sample(system), &finding) {
            (None, _) => ("void", "no value".into()),
            (Some(sample), _) if !sample.counts() => ("void", value(row, sample)),
            (Some(sample), Finding::NotCompared(_)) => ("plain", value(row, sample)),
            (Some(sample), _) => {
                let is_best =
                    matches!(finding, Finding::Ahead { best, .. } if best.system() == *system);
                let bar = bar(row, sample, colour(page, system));
                (if is_best { "best" } else { "plain" }, bar + &value(row, sample))
            }
        };
        let flaws = flaws(entry, row.sample(system));
        let system = escape(system);
        let _ = write!(
            html,
            "<td class=\"value {class}\" data-system=\"{system}\">{value}{flaws}</td>"
        );
    }

    let (verdict, certainty) = verdict(&finding);
    html + &format!(
        "<td class=\"verdict\">{} <small>{}</small></td></tr>\n",
        inline_to_html(&verdict),
        escape(&certainty)
    )
}

/// A bar whose length is the median's share of the largest median of the row.
fn bar(row: &Row, sample: &Sample, colour: &str) -> String {
    let largest = row.ranking().iter().map(|other| other.summary.median).fold(1e-9, f64::max);
    let percent = 100.0 * sample.summary.median / largest;
    format!("<i style=\"width:{percent:.0}%;background:{colour}\"></i>")
}

fn value(row: &Row, sample @ Sample { summary, values, .. }: &Sample) -> String {
    let range = match summary.min == summary.max {
        true => String::new(),
        false => format!("{} to {}, ", format_number(summary.min), format_number(summary.max)),
    };
    let rounds = count(values.len(), "round").replace(' ', "\u{a0}");
    format!("<span>{}</span> <small>{range}{rounds}</small>", sample.format_median(&row.metric))
}

fn flaws(entry: &Entry, sample: Option<&Sample>) -> String {
    let flaws = entry.describe_flaws();
    let counted = sample.filter(|sample| sample.counts()).map(|sample| sample.values.len());

    let text = match counted.map(|count| entry.round_count() - count) {
        _ if entry.flaws.is_empty() => return String::new(),
        None => format!("does not count: {flaws}"),
        Some(0) => flaws,
        Some(omitted) if omitted == entry.flaws.len() => format!("without {flaws}"),
        Some(omitted) => format!("{flaws}; without {omitted}"),
    };
    format!(" <mark>{text}</mark>")
}

/// Returns the verdict of a row, and how sure it is.
fn verdict(finding: &Finding) -> (String, String) {
    match finding {
        Finding::NotCompared(reason) => ("Not compared".into(), reason.to_string()),
        Finding::Alone(_) => ("Not compared".into(), "only one system has runs that count".into()),
        Finding::Equal => ("No difference".into(), format!("within {TOLERANCE_PERCENT} %")),
        Finding::Undecided { best, duel } => {
            ("Cannot tell".into(), format!("{} {}", best.system(), certainty(duel)))
        }
        Finding::Ahead { best, beaten, level } => {
            let factor = beaten[0].factor.map(|ratio| format_number(ratio.mean));
            let factor =
                factor.map_or(String::new(), |factor| format!(", by a factor of {factor}"));

            let mut certainty = certainty(&beaten[0]);
            let mut verdict = format!("**{}**{factor}", best.system());
            if !level.is_empty() {
                verdict = format!("**{}**, but not against all", best.system());
                let names = list(level.iter().map(|duel| duel.rival.system()));
                certainty += &format!("; not shown to be ahead of {names}");
            }
            (verdict, certainty)
        }
    }
}

fn certainty(Duel { rival, pair_count, factor, .. }: &Duel) -> String {
    let pairs = count(*pair_count, "pair");
    let evidence = match factor {
        Some(ratio) => {
            let [low, high] = [ratio.low, ratio.high].map(format_number);
            format!("99\u{a0}% interval {low} to {high}, {pairs}")
        }
        None if *pair_count < PAIRS_MIN => format!("{pairs}, and a verdict needs {PAIRS_MIN}"),
        None => format!("{pairs}; a zero has no ratio"),
    };
    format!("against {}: {evidence}", rival.system())
}

fn legend(page: &Page) -> String {
    let mut text = format!(
        "Each value is the median of its rounds, with their range below it. A system is ahead if \
         the ratios of the rounds show it with 99\u{a0}% confidence, and it leads by more than \
         {TOLERANCE_PERCENT}\u{a0}%. More rounds narrow the intervals. CPU time and disk traffic \
         (the bytes written) are the sums of all servers."
    );
    if !page.others.is_empty() {
        text += &format!(
            " The table shows {} of {} workloads. Their kind and the number of systems that they \
             compare have decided that. The others are under “More figures”.",
            page.featured.len(),
            page.groups().count()
        );
    }
    format!("<p class=\"legend\">{text}</p>\n")
}

fn unmeasured(page: &Page) -> String {
    let lacks_kind =
        [Kind::SameRate, Kind::Ladder, Kind::Fault].iter().any(|kind| !page.has(*kind));
    let hint = "<p><code>loadgen compare --full</code> measures one rate, the highest rate and two \
        faults with one command.</p>\n";
    bullets("notes", &caveats::unmeasured(page)) + if lacks_kind { hint } else { "" }
}

fn charts(page: &Page) -> String {
    let mut figures = Vec::new();
    for group in &page.featured {
        let own_figures = match group.kind {
            Kind::SameRate | Kind::Ladder => runs::page_figures(page.folder, group.workload),
            _ => Vec::new(),
        };
        match own_figures.is_empty() {
            true => figures.extend(rounds_chart(page, group)),
            false => figures.extend(own_figures.iter().map(Figure::svg)),
        }
    }

    let figures: String = figures.iter().map(|svg| format!("<figure>\n{svg}</figure>\n")).collect();
    if figures.is_empty() { figures } else { format!("<div class=\"charts\">\n{figures}</div>\n") }
}

/// Plots the rounds that count of a workload's first figure.
fn rounds_chart(page: &Page, group: &Group) -> Option<String> {
    let is_compared = |row: &Row| !matches!(row.finding(), Finding::NotCompared(_));
    let row = Row::all(group).into_iter().find(is_compared)?;

    let dot_row = |sample: &Sample| DotRow {
        label: format!("{}: {}", sample.system(), sample.format_median(&row.metric)),
        colour: colour(page, sample.system()),
        values: sample.values.iter().map(|(_, value)| *value).collect(),
    };
    let dot_rows = Vec::from_iter(row.samples.iter().filter(|sample| sample.counts()).map(dot_row));
    let drawing = figure::dot_plot((row.metric.unit, Scale::Linear), &dot_rows)?;

    let title = format!("{}: {}", group.heading(), row.metric.name).replace('`', "");
    let side = if row.metric.is_higher_better { "right" } else { "left" };
    let note = format!("Each dot is a round that counts. Further {side} is better.");
    Some(figure::inline_svg(&title, &drawing, &[note]))
}

fn more_figures(page: &Page) -> String {
    let mut html = String::new();
    let groups = page.groups().filter(|group| group.kind == Kind::SameRate);
    let mut by_operation = Vec::from_iter(groups.map(|group| (group, Row::by_operation(group))));
    by_operation.retain(|(_, rows)| !rows.is_empty());
    if !by_operation.is_empty() {
        html +=
            &details("Latency of each kind of operation", table(page, by_operation.into_iter()));
    }

    html += &targets(page);
    for group in &page.others {
        let workload = group.workload;
        let summary = inline_to_html(&format!("**{}**: {}", workload.name, workload.description));
        html += &details(&summary, table(page, [(group, Row::all(group))].into_iter()));
    }
    html
}

fn targets(page: &Page) -> String {
    let rows = tables::claim_rows(page.folder);
    if rows.is_empty() {
        return String::new();
    }

    let items = rows.iter().map(|row| {
        let verdict = figure::with_flags(row.verdict(), &row.flags);
        let (what, system) = (&row.claim.description, &row.claim.system);
        format!("{system}, {what}: wanted {}, measured {}; {verdict}", row.wanted, row.measured)
    });
    let flags: String = rows.iter().map(|row| row.flags.as_str()).collect();
    let note = format!("<p>Targets use all runs. {}</p>\n", figure::flag_legend(&flags));
    details("The suite's targets", bullets("notes", &Vec::from_iter(items)) + &note)
}

fn settings(page: &Page) -> String {
    let folder = page.folder;
    let Series { description, command, date, .. } = &folder.series;
    let mut items = vec![
        description.clone(),
        format!("Command: `{}`", command.replace('`', "'")),
        format!("Machine: {}.", tables::describe_hardware(&folder.env)),
        tables::format_versions(&folder.versions),
    ];
    items.extend((!date.is_empty()).then(|| format!("Date: {date}.")));
    items.extend(page.featured.iter().filter_map(describe_plan));

    items.retain(|item| !item.is_empty());
    bullets("notes", &items)
}

fn describe_plan(Group { workload, sample, kind, .. }: &Group) -> Option<String> {
    let number = |pointer| sample.pointer(pointer)?.as_f64().map(format_number);
    let plan = &sample["plan"];
    let window = format!(
        "{} of {} s after a warm-up of {} s",
        if *kind == Kind::Ladder { "steps" } else { "runs" },
        number("/plan/secs")?,
        number("/plan/warmup")?
    );

    let replay =
        ["/replay", "/steps/0/result/replay"].iter().find_map(|pointer| sample.pointer(pointer));
    let load = match replay.and_then(|replay| replay["trace"].as_str().map(|name| (replay, name))) {
        Some((replay, name)) => {
            let rate = format_number(replay["recorded_ops_per_s"].as_f64()?);
            format!("the trace `{name}`, recorded at {rate} operations per second")
        }
        None => format!(
            "{} with up to {} in flight on each",
            count(plan["conns"].as_u64()? as usize, "connection"),
            count(plan["depth"].as_u64()? as usize, "request")
        ),
    };

    let describe_ops = || {
        let [reads, keys, size] = ["/plan/reads", "/plan/keys", "/plan/value_size"].map(number);
        Some(format!("{} keys with values of {} B, and {} % reads; ", keys?, size?, reads?))
    };
    let is_plain = plan["workload"].is_null() && replay.is_none();
    let ops = describe_ops().filter(|_| is_plain).unwrap_or_default();
    Some(format!("`{}`: {ops}{load}; {window}.", workload.name))
}

fn flawed_runs(page: &Page) -> String {
    let items = caveats::flawed_runs(page);
    if items.is_empty() {
        return String::new();
    }

    let rule = "<p>A run that is invalid, disturbed or interrupted does not count. If a system \
        fell behind the rate, or had a failed, partial or inconsistent run, none of its rounds of \
        that workload counts. The curves of the charts show all runs.</p>\n";
    let body = rule.to_string() + &bullets("notes", &items);
    match items.len() {
        ..=OPEN_ITEMS_MAX => body,
        number => details(&format!("Runs that do not count, in {number} places"), body),
    }
}
