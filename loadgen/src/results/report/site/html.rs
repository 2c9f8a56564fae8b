//! The pages of the site: an overview, and one page for each topic.

use std::fmt::Write;

use super::figure::{self, Figure, Topic};
use super::section::{Section, featured_figure};
use crate::results::report::axis::escape;

const STYLE: &str = include_str!("style.css");

const INTRO: &str = "Each chart names the commit and the machine of its data, and links to its raw \
    files. Compare systems only within one chart, because different charts may come from different \
    builds and machines.";

struct TopicTexts {
    /// The entry in the menu.
    label: &'static str,
    heading: &'static str,
    description: &'static str,
}

fn topic_texts(topic: Topic) -> TopicTexts {
    match topic {
        Topic::Load => TopicTexts {
            label: "Load",
            heading: "Latency over throughput",
            description: "Each dot is an open loop at one rate. Lower and further to the right is \
                better. Both axes are logarithmic.",
        },
        Topic::Latency => TopicTexts {
            label: "Latency",
            heading: "Latency spectra",
            description: "A curve shows the time within which a given percentage of the requests \
                ended. The slowest requests are on the right. Lower is better. Both axes are \
                logarithmic. Only an open loop gives all systems the same load. The tables show \
                the medians of the rounds.",
        },
        Topic::Connections => TopicTexts {
            label: "Connections",
            heading: "Throughput over connections",
            description: "Each connection sends a new request when it receives a response. Higher \
                is better. Both axes are logarithmic.",
        },
        Topic::State => TopicTexts {
            label: "State",
            heading: "Throughput over the size of the state",
            description: "The charts show what a larger state costs in writes a second, and in the \
                longest time without an acknowledged write. The size is on a logarithmic axis.",
        },
        Topic::Failover => TopicTexts {
            label: "Failover",
            heading: "The gap after a leader's death",
            description: "The leader is killed or stopped while clients write. The gap is the \
                longest time in which no client gets an acknowledgement. Further left is better. \
                The axis is logarithmic.",
        },
    }
}

/// The location of a raw file within the site.
pub fn raw_path(section: &Section, file: &str) -> String {
    format!("raw/{}/{file}", section.name)
}

/// Returns the file name and HTML of each page. A topic without charts has no page.
pub fn pages(sections: &[Section]) -> Vec<(String, String)> {
    let featured_figures: Vec<_> =
        Topic::ALL.into_iter().filter_map(|topic| featured_figure(sections, topic)).collect();
    let topics = featured_figures.iter().map(|(_, figure)| figure.topic);
    let mut menu = vec![("index", "Overview")];
    menu.extend(topics.clone().map(|topic| (topic.slug(), topic_texts(topic).label)));

    let overview = render_overview(sections, &featured_figures);
    let mut pages = vec![render_page("index", "Measurements", INTRO, &menu, &overview)];
    for topic in topics {
        let TopicTexts { heading, description, .. } = topic_texts(topic);
        let folders = render_folders(sections, topic);
        pages.push(render_page(topic.slug(), heading, description, &menu, &folders));
    }
    pages
}

fn render_page(
    slug: &str,
    heading: &str,
    description: &str,
    menu: &[(&str, &str)],
    main: &str,
) -> (String, String) {
    let link = |(target, label): &(&str, &str)| {
        format!(
            "<a href=\"{target}.html\"{}>{label}</a>",
            if *target == slug { " aria-current=\"page\"" } else { "" }
        )
    };
    let menu = menu.iter().map(link).collect::<String>();

    let body = format!(
        "<nav>{menu}</nav>\n<main id=\"{slug}\">\n<h1>{heading}</h1>\n<p>{description}</p>\n\
         {main}</main>\n<footer><code>loadgen report --site</code> made this page from the raw \
         files.</footer>\n"
    );
    (format!("{slug}.html"), document(heading, "", &body))
}

/// Makes a whole HTML file, with the styles of the site and of its charts.
pub fn document(title: &str, more_style: &str, body: &str) -> String {
    let chart_style = figure::STYLE;
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title}</title>\n\
         <style>\n{STYLE}{chart_style}\n{more_style}</style>\n</head>\n<body>\n{body}</body>\n\
         </html>\n"
    )
}

fn render_overview(sections: &[Section], featured_figures: &[(&Section, &Figure)]) -> String {
    let mut html = "<div class=\"charts\">\n".to_string();
    for (section, figure) in featured_figures {
        let count: usize =
            sections.iter().map(|section| section.figures(figure.topic).count()).sum();
        let slug = figure.topic.slug();
        let label = topic_texts(figure.topic).label;
        let _ = writeln!(
            html,
            "<section>\n<h2>{label} <a href=\"{slug}.html\">{}</a></h2>\n{}</section>",
            chart_count_label(count),
            render_chart(section, figure)
        );
    }
    html + "</div>\n"
}

/// Converts Markdown's bold text and code spans to HTML.
pub fn inline_to_html(text: &str) -> String {
    let wrap_pairs = |text: &str, delimiter: &str, tag: &str| {
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once(delimiter)
            && let Some((inner, after)) = after.split_once(delimiter)
        {
            let _ = write!(out, "{before}<{tag}>{inner}</{tag}>");
            rest = after;
        }
        out + rest
    };
    wrap_pairs(&wrap_pairs(&escape(text), "**", "b"), "`", "code")
}

fn chart_count_label(chart_count: usize) -> String {
    format!("{chart_count} chart{}", if chart_count == 1 { "" } else { "s" })
}

/// Renders the charts of a topic, grouped by folder, newest first. If there are many charts, only
/// the newest folder is expanded.
fn render_folders(sections: &[Section], topic: Topic) -> String {
    const EXPANDED_MAX: usize = 24;
    let is_short =
        sections.iter().flat_map(|section| section.figures(topic)).count() <= EXPANDED_MAX;

    let mut html = String::new();
    for section in sections.iter().rev() {
        let charts: Vec<String> =
            section.figures(topic).map(|figure| render_chart(section, figure)).collect();
        if charts.is_empty() {
            continue;
        }

        let open_attribute = if is_short || html.is_empty() { " open" } else { "" };
        let _ = writeln!(
            html,
            "<details class=\"folder\"{open_attribute}>\n<summary><b>{}</b> <span>{}, \
             {}</span></summary>\n<p>{}</p>\n\
             <div class=\"charts\">\n{}</div>\n</details>",
            escape(&section.title),
            escape(&section.name),
            chart_count_label(charts.len()),
            inline_to_html(&section.description),
            charts.concat()
        );
    }
    format!("<div class=\"folders\">\n{html}</div>\n")
}

/// Renders a chart, followed by a table of its values with links to the raw files.
fn render_chart(section: &Section, figure: &Figure) -> String {
    let link = |label: &str, file: &str| {
        let address =
            raw_path(section, file).replace('%', "%25").replace('#', "%23").replace('?', "%3F");
        format!("<a href=\"{}\">{}</a> ", escape(&address), escape(label))
    };

    let header: String = figure.columns.iter().map(|column| format!("<th>{column}</th>")).collect();
    let mut table = format!("<tr>{header}<th>raw</th></tr>\n");
    for row in &figure.rows {
        let cells: String =
            row.cells.iter().map(|cell| format!("<td>{}</td>", escape(cell))).collect();
        let files: String = row.files.iter().map(|(label, file)| link(label, file)).collect();
        let _ = writeln!(table, "<tr>{cells}<td class=\"files\">{files}</td></tr>");
    }

    let metadata_links: String = section.metadata_files().map(|file| link(file, file)).collect();
    format!(
        "<figure>\n{}<details>\n<summary>Figures and raw files</summary>\n<div \
         class=\"scroll\"><table>\n{table}</table></div>\n\
         <p class=\"files\">{metadata_links}</p>\n</details>\n</figure>\n",
        figure.svg()
    )
}
