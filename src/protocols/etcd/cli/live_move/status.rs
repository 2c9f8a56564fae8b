//! Formats the output of `quorate move status` and `quorate move compare`.

use quorate_server::admin::json;
use serde_json::Value;

fn megabytes(bytes: &Value) -> String {
    format!("{:.1} MB", bytes.as_f64().unwrap_or_default() / 1e6)
}

/// Returns a one-line summary of the move's state.
pub fn summary(report: &Value) -> String {
    let phase = json::text(&report["phase"]);
    let load = &report["load"];
    let verification = &report["verification"];
    let lag = match report["lag"]["ms"].as_u64() {
        None => "the lag is unknown".to_owned(),
        Some(ms) if report["primary"] == "quorate" => format!("etcd is {ms} ms behind"),
        Some(ms) => format!("{ms} ms behind"),
    };
    match phase {
        "none" => "no move is in progress".to_owned(),
        "loading" => {
            let loaded_size = megabytes(&load["bytes"]);
            let total_size = megabytes(&load["total"]);
            format!("loading: {}, {loaded_size} of {total_size}", json::text(&load["step"]))
        }
        _ if report["rollback"]["possible"] == false => {
            format!("{phase}, rollback is no longer possible")
        }
        _ if verification.is_null() => format!("{phase}, {lag}, not verified yet"),
        _ if verification["equal"] == false => {
            format!("{phase}, {lag}, DIFFERENT at revision {}", verification["revision"])
        }
        _ => {
            format!(
                "{phase}, {lag}, equal at revision {} ({} s ago)",
                verification["revision"], verification["age_s"]
            )
        }
    }
}

pub fn format_status(report: &Value) -> String {
    let mut lines = vec![summary(report)];
    lines.extend(report["alarm"].as_str().map(|alarm| format!("ALARM     {alarm}")));
    if report["phase"] != "none" {
        let [revision, keys, leases] = ["revision", "keys", "leases"].map(|key| &report[key]);
        let size = megabytes(&report["bytes"]);
        lines.push(format!("here      revision {revision}, {keys} keys, {leases} leases, {size}"));
        lines.extend(json::items(&report["members"]).map(format_member));
        let format_age = |(fact, ms): (&String, &Value)| {
            format!("{} {:.1} s ago", fact.replace('_', " "), ms.as_f64().unwrap_or_default() / 1e3)
        };
        let ages =
            Vec::from_iter(report["ages_ms"].as_object().into_iter().flatten().map(format_age));
        lines.push(format!(
            "checked   {}",
            if ages.is_empty() { "nothing yet".into() } else { ages.join(", ") }
        ));
    }
    match report["rollback"]["possible"].as_bool() {
        Some(true) => lines.push(match report["rollback"]["blockers"][0].as_str() {
            Some(blocker) => format!("rollback  blocked: {blocker}"),
            None => "rollback  possible: `quorate move back`".into(),
        }),
        Some(false) => lines
            .push(format!("rollback  not possible: {}", json::text(&report["rollback"]["reason"]))),
        None => {}
    }
    if report["compare"]["one_in"] != 0 || report["compare"]["reads"] != 0 {
        lines.push(format!("compare   {}", format_comparison(&report["compare"])));
    }
    lines.extend(json::text(&report["errors"]).lines().map(|line| format!("error     {line}")));
    if let Some(step) = report["next"]["step"].as_str() {
        lines.push(format!("next      `quorate move {step}`"));
        let blockers = json::items(&report["next"]["blockers"]);
        lines.extend(blockers.map(|blocker| format!("blocker   {}", json::text(blocker))));
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

fn format_member(member: &Value) -> String {
    let url = json::text(&member["url"]);
    if let Some(error) = member["error"].as_str() {
        return format!("etcd      {url}: {error}");
    }
    let clients = match member["watches"].as_u64() {
        Some(watches) => {
            format!("{watches} other watches, {} keep-alive streams", member["keep_alives"])
        }
        None => "clients unknown".to_owned(),
    };
    let role = if member["is_leader"] == true { "leader" } else { "follower" };
    format!(
        "etcd      {url}: {} {role}, revision {}, {clients}",
        json::text(&member["version"]),
        member["revision"]
    )
}

pub fn format_comparison(compare: &Value) -> String {
    let rate = match compare["one_in"].as_u64() {
        Some(0) | None => "stopped".to_owned(),
        Some(one_in) => format!("one of {one_in} reads"),
    };
    let [reads, skipped, differences] =
        ["reads", "skipped", "differences"].map(|key| &compare[key]);
    format!("{rate}; {reads} compared, {skipped} skipped, {differences} different")
}

pub fn format_differences(data: &Value) -> String {
    let format_side = |name: &str, difference: &Value| {
        let response = &difference[name];
        let record = &difference[name]["record"];
        let record =
            if record.is_null() { "no further key".to_owned() } else { record.to_string() };
        let [revision, count, more] = ["revision", "count", "more"].map(|key| &response[key]);
        format!("  {name:<8} revision {revision}, count {count}, more {more}: {record}\n")
    };
    let format_difference = |difference: &Value| {
        let [key, end] = ["key", "end"].map(|name| json::text(&difference[name]));
        let range = if end.is_empty() { key.to_owned() } else { format!("{key} to {end}") };
        format!(
            "{range}\n{}{}",
            format_side("quorate", difference),
            format_side("etcd", difference)
        )
    };
    json::items(&data["differences"]).map(format_difference).collect()
}
