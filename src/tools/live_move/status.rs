//! Formats the output of `quorate move status` and `quorate move compare`.

use serde_json::Value;

pub fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn as_array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn megabytes(bytes: &Value) -> String {
    format!("{:.1} MB", bytes.as_f64().unwrap_or_default() / 1e6)
}

/// Returns a one-line summary of the move's state.
pub fn summary(report: &Value) -> String {
    let (phase, load, verification) = (as_text(&report["phase"]), &report["load"], &report["verification"]);
    let lag = match report["lag"]["ms"].as_u64() {
        None => "the lag is unknown".to_owned(),
        Some(ms) if report["primary"] == "quorate" => format!("etcd is {ms} ms behind"),
        Some(ms) => format!("{ms} ms behind"),
    };
    match phase {
        "none" => "no move is in progress".to_owned(),
        "loading" => format!(
            "loading: {}, {} of {}",
            as_text(&load["step"]),
            megabytes(&load["bytes"]),
            megabytes(&load["total"])
        ),
        _ if report["rollback"]["possible"] == false => format!("{phase}, rollback is no longer possible"),
        _ if verification.is_null() => format!("{phase}, {lag}, not verified yet"),
        _ if verification["equal"] == false => {
            format!("{phase}, {lag}, DIFFERENT at revision {}", verification["revision"])
        }
        _ => {
            format!("{phase}, {lag}, equal at revision {} ({} s ago)", verification["revision"], verification["age_s"])
        }
    }
}

pub fn format_status(report: &Value) -> String {
    let mut lines = vec![summary(report)];
    if report["phase"] != "none" {
        let [revision, keys, leases] = ["revision", "keys", "leases"].map(|key| &report[key]);
        lines.push(format!(
            "here      revision {revision}, {keys} keys, {leases} leases, {}",
            megabytes(&report["bytes"])
        ));
        lines.extend(as_array(&report["members"]).iter().map(format_member));
    }
    match report["rollback"]["possible"].as_bool() {
        Some(true) => lines.push("rollback  possible: `quorate move back`".into()),
        Some(false) => lines.push(format!("rollback  not possible: {}", as_text(&report["rollback"]["reason"]))),
        None => {}
    }
    if report["compare"]["one_in"] != 0 || report["compare"]["reads"] != 0 {
        lines.push(format!("compare   {}", format_comparison(&report["compare"])));
    }
    lines.extend(as_text(&report["errors"]).lines().map(|line| format!("error     {line}")));
    if let Some(step) = report["next"]["step"].as_str() {
        lines.push(format!("next      `quorate move {step}`"));
        lines.extend(
            as_array(&report["next"]["blockers"]).iter().map(|blocker| format!("blocker   {}", as_text(blocker))),
        );
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

fn format_member(member: &Value) -> String {
    let url = as_text(&member["url"]);
    if let Some(error) = member["error"].as_str() {
        return format!("etcd      {url}: {error}");
    }
    let clients = match member["watches"].as_u64() {
        Some(watches) => format!("{watches} other watches, {} keep-alive streams", member["keep_alives"]),
        None => "clients unknown".to_owned(),
    };
    let role = if member["is_leader"] == true { "leader" } else { "follower" };
    format!("etcd      {url}: {} {role}, revision {}, {clients}", as_text(&member["version"]), member["revision"])
}

pub fn format_comparison(compare: &Value) -> String {
    let rate = match compare["one_in"].as_u64() {
        Some(0) | None => "stopped".to_owned(),
        Some(one_in) => format!("one of {one_in} reads"),
    };
    format!(
        "{rate}; {} compared, {} skipped, {} different",
        compare["reads"], compare["skipped"], compare["differences"]
    )
}

pub fn format_differences(data: &Value) -> String {
    let format_side = |name: &str, difference: &Value| {
        let (response, record) = (&difference[name], &difference[name]["record"]);
        let record = if record.is_null() { "no further key".to_owned() } else { record.to_string() };
        format!(
            "  {name:<8} revision {}, count {}, more {}: {record}\n",
            response["revision"], response["count"], response["more"]
        )
    };
    let format_difference = |difference: &Value| {
        let end = Some(as_text(&difference["end"])).filter(|end| !end.is_empty()).map(|end| format!(" to {end}"));
        format!(
            "{}{}\n{}{}",
            as_text(&difference["key"]),
            end.unwrap_or_default(),
            format_side("quorate", difference),
            format_side("etcd", difference)
        )
    };
    as_array(&data["differences"]).iter().map(format_difference).collect()
}
