use std::fs;

use serde_json::{Value, json};

use super::*;

/// The result of a run, from the name of its workload, the position of its system and its round.
type Results<'a> = &'a dyn Fn(&str, usize, usize) -> Value;

/// What a test reads of a page. Its spaces are all plain.
struct Text {
    sentences: String,
    html: String,
}

/// Renders four rounds. A null result stands for a run that has not happened.
fn render(systems: &[&str], workloads: &[&str], results: Results) -> Text {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, value: Value| {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, value.to_string()).unwrap();
    };

    let rows = Vec::from_iter(workloads.iter().map(|name| json!({ "name": name, "what": "<b>`" })));
    let target = json!({
        "what": "p50", "workload": "judged", "figure": "p50_us", "system": systems[0], "most": 1e9,
    });
    let series = json!({
        "title": "<T>", "command": "c", "systems": systems, "workloads": rows, "claims": [target],
    });
    write("series.json", series);
    write("env.json", json!({}));
    write("versions.json", json!({}));

    for workload in workloads {
        for (position, system) in systems.iter().enumerate() {
            for round in 1..=4 {
                let result = results(workload, position, round);
                if !result.is_null() {
                    write(&format!("runs/{workload}/{system}/{round}/result.json"), result);
                }
            }
        }
    }

    let folder = ResultsFolder::read(dir.path()).unwrap();
    let page = Page::new(&folder);
    let plain = |text: String| text.replace('\u{a0}', " ").replace("**", "");
    Text { sentences: plain(page.sentences().join("\n")), html: plain(page.html()) }
}

/// The first system is faster, and the second needs less memory. The disk's figures are noise.
fn result(workload: &str, position: usize, round: usize) -> Value {
    let slowness = (1 + 2 * position) as f64;
    let noise = 1.0 + 0.01 * ((round + position) % 2) as f64;
    let mut result = json!({
        "plan": { "rate": 1000.0, "secs": 10, "warmup": 2, "conns": 4, "depth": 8 },
        "ops_per_s": 900.0 / slowness,
        "p50_us": 1000.0 * slowness,
        "p99_us": 2000.0 * slowness,
        "server_cpu_us_per_op": 100.0 * slowness * noise,
        "rss_mb_per_node": 60.0 / slowness,
        "disk_bytes_per_op": 1000 + 4000 * ((round + position) % 2) + position,
        "errors": 0,
    });

    if workload.starts_with("closed") {
        result["plan"]["rate"] = json!(0.0);
    } else if workload.starts_with("ladder") {
        result["objective"] = json!({ "text": "p99<=10ms" });
        result["within_per_s"] = json!(9000.0 / slowness);
    } else if let Some(kind) = workload.strip_prefix("fault-") {
        result["plan"]["fault"] = json!({ "kind": kind, "role": "leader", "pause_secs": 3.0 });
        result["p99_before_us"] = json!(2000);
        result["max_gap_ms"] = json!(600.0 / slowness);
    }
    result
}

/// Renders the workload for the systems x and y, after `change` has edited each result.
fn render_changed(workload: &str, change: impl Fn(&mut Value, usize, usize)) -> Text {
    render(&["x", "y"], &[workload], &|workload, position, round| {
        let mut result = result(workload, position, round);
        change(&mut result, position, round);
        result
    })
}

#[track_caller]
fn assert_lacks(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(!text.contains(fragment), "{fragment:?} is in {text}");
    }
}

const ALL: [&str; 4] = ["fault-kill", "ladder", "steady", "fault-pause"];

#[test]
fn the_sentences_state_who_is_ahead_and_what_is_undecided() {
    let Text { sentences, html } = render(&["x", "y"], &ALL, &result);
    let expected = [
        "At 1,000 operations per second, x is ahead of y in median latency (1 ms against 3 ms) and \
         p99 latency (2 ms against 6 ms).",
        "At that rate, x is ahead of y in CPU time per operation (100 µs against 302 µs). y is \
         ahead of x in memory use per node (20 MB against 60 MB). The runs cannot tell which is \
         ahead in disk traffic per operation.",
        "Within p99 ≤ 10 ms, x carries 9,000 ops/s and y carries 3,000 ops/s. x is ahead of y.",
        "When the leader is killed, y is ahead of x in longest write gap (200 ms against \
         600 ms).",
        "When the leader freezes for 3 s, y is ahead of x in longest write gap (200 ms \
         against 600 ms).",
    ];
    assert_eq!(sentences, expected.join("\n"));

    testkit::assert_contains(
        &html,
        &["99 % interval 2.90 to 3.10, 4 pairs", "100 to 101, 4 rounds"],
    );
    assert_lacks(
        &html,
        &["Not measured", "<T>", "<b>`", "<script", "href=", "src=", "url(", "NaN"],
    );
}

#[test]
fn names_and_order_do_not_change_the_conclusions() {
    let neutral = render(&["first", "second"], &ALL, &result);
    for names @ [a, b] in [["quorate-etcd", "zookeeper"], ["zookeeper", "quorate-etcd"]] {
        let rename = |text: &str| text.replace(a, "first").replace(b, "second");
        assert_eq!(rename(&render(&names, &ALL, &result).html), neutral.html);

        let reversed = render(&[b, a], &ALL, &|name, place, round| result(name, 1 - place, round));
        assert_eq!(rename(&reversed.sentences), neutral.sentences);
    }
}

#[test]
fn closed_loops_compare_only_throughput() {
    let Text { sentences, html } = render(&["x", "y"], &["closed"], &result);
    testkit::assert_contains(
        &sentences,
        &["in throughput (900 ops/s against", "only closed loops"],
    );
    testkit::assert_contains(&html, &["--rate N", "--ladder", "--fault kill", "compare --full"]);
    assert_lacks(&html, &["µs", " MB", "p99 latency ("]);
}

#[test]
fn unequal_loads_are_not_compared() {
    let own_rates = render_changed("steady", |result, position, _| {
        result["plan"]["rate"] = json!(1000 + position);
    });
    let with_neighbour = render_changed("steady", |result, _, _| result["beside-1"] = json!({}));

    for Text { sentences, html } in [own_rates, with_neighbour] {
        testkit::assert_contains(&sentences, &["unequal loads"]);
        assert_lacks(&html, &["µs", "is ahead of", "by a factor"]);
    }
}

#[test]
fn one_bad_round_of_a_system_excludes_all_its_rounds() {
    for (field, value, name) in [
        ("behind", json!(["900 of 1000"]), "behind"),
        ("partial", json!(["no operation succeeded"]), "partial"),
        ("check", json!({ "passed": false }), "inconsistent"),
    ] {
        let Text { sentences, html } = render_changed("steady", |result, position, round| {
            if (position, round) == (1, 2) {
                result[field] = value.clone();
            }
        });
        testkit::assert_contains(&sentences, &[&format!("Not compared: y (1 {name} in 4 rounds)")]);
        testkit::assert_contains(&html, &[&format!("does not count: 1 {name}")]);
        assert_lacks(&sentences, &["ahead", "3 ms"]);
    }
}

#[test]
fn a_round_that_the_machine_spoiled_is_left_out() {
    for (field, value, name) in [
        ("invalid", json!(["late sends"]), "invalid"),
        ("machine", json!({ "disturbed": "late sends" }), "disturbed"),
    ] {
        let spoil = |spoiled_rounds: usize| {
            render_changed("steady", |result, position, round| {
                if position == 0 && round <= spoiled_rounds {
                    result[field] = value.clone();
                    result["p50_us"] = json!(77_000);
                }
            })
        };

        let Text { sentences, html } = spoil(1);
        testkit::assert_contains(&sentences, &["median latency (1 ms against 3 ms)"]);
        testkit::assert_contains(&html, &[&format!("without 1 {name}"), "3 pairs", "late sends"]);
        assert_lacks(&spoil(2).sentences, &["is ahead of"]);
    }
}

#[test]
fn operations_that_a_fault_costs_do_not_hide_its_result() {
    let sentences = |p99_before_us: u64| {
        let change = |result: &mut Value, position, _| {
            if position == 0 {
                result["behind"] = json!(["800 of 1000"]);
                result["errors"] = json!(2000);
                result["p99_before_us"] = json!(p99_before_us);
            }
        };
        render_changed("fault-kill", change).sentences
    };
    testkit::assert_contains(&sentences(3000), &["failed operations (0 against 2,000)"]);
    testkit::assert_contains(&sentences(900_000), &["Not compared: x (4 behind"]);
}

#[test]
fn a_replay_reports_its_multiple_and_its_differences() {
    let replay = |differing_percent: f64| {
        render(&["x", "y"], &["steady", "ladder"], &|workload, position, round| {
            let mut result = result(workload, position, round);
            result["replay"] = json!({
                "trace": "day.trace", "speed": 2.0, "copies": 3, "recorded_ops_per_s": 166.0,
                "differing_percent": differing_percent, "conditional_differing_percent": null,
            });
            result["kinds"] = json!({ "kv/get": { "p50_us": 70, "p99_us": 123 } });
            result["times_recorded"] = if position == 0 { json!(41) } else { Value::Null };
            result
        })
    };

    let Text { sentences, html } = replay(1.5);
    let expected = [
        "With 6 times the recorded traffic (1,000 operations per second), x is ahead",
        "x carries 41 times the recorded traffic and y carries no tested rate",
        "other outcomes than the recording",
    ];
    testkit::assert_contains(&sentences, &expected);
    testkit::assert_contains(&html, &["up to 1.50 % of the requests", "day.trace", "0.123 ms"]);
    assert_lacks(&replay(1.0).html, &["than the recording", "than in the recording"]);
}

#[test]
fn a_ladder_that_ends_early_gives_only_lower_bounds() {
    let Text { sentences, html } = render_changed("ladder", |result, _, _| {
        let step = |rate| json!({ "rate": rate, "result": { "ops_per_s": rate, "p99_us": 900 } });
        result["steps"] = json!([step(50), step(100)]);
        result["is_lower_bound"] = json!(true);
    });
    testkit::assert_contains(&sentences, &["y carries at least 3,000 ops/s"]);
    testkit::assert_contains(&html, &["Latency over throughput"]);
    assert_lacks(&sentences, &["ahead"]);
}

#[test]
fn a_big_suite_opens_with_a_few_sentences_and_one_table() {
    let kinds = ["steady", "closed", "ladder", "fault-"];
    let names = Vec::from_iter((0..40).map(|number| format!("{}{number}", kinds[number % 4])));
    let names = Vec::from_iter(names.iter().map(String::as_str));

    // Only two systems have run the first workload.
    let results = |workload: &str, position, round| match (workload, position) {
        ("steady0", 2..) => Value::Null,
        _ => result(workload, position, round),
    };
    let Text { sentences, html } = render(&["a", "b", "c", "d", "e", "f"], &names, &results);

    let (top, rest) = html.split_once("<details>").unwrap();
    assert_eq!((sentences.lines().count(), top.matches("<table").count()), (5, 1));
    assert!(html.matches("<svg").count() <= 5);
    assert!(
        top.contains("steady4</code>:")
            && rest.contains("steady0</code>:")
            && rest.contains("fault-39</code>:")
    );
    testkit::assert_contains(&sentences, &["a is ahead of the 5 other systems", "3 ms for b"]);
}

#[test]
fn a_lead_names_the_rival_that_it_has_not_beaten() {
    let results = |workload: &str, position, round| result(workload, position / 2, round);
    let Text { sentences, html } = render(&["x", "y", "z"], &["closed"], &results);
    testkit::assert_contains(&sentences, &["300 ops/s; undecided against 900 ops/s for y"]);
    assert_lacks(&html, &["by a factor"]);
}

#[test]
fn a_target_with_flawed_runs_is_not_called_reached() {
    let sentences = |invalid: Value| {
        render_changed("judged", |result, _, _| result["invalid"] = invalid.clone()).sentences
    };
    testkit::assert_contains(&sentences(json!([])), &["1 target: 1 reached."]);
    assert_lacks(&sentences(json!(["late"])), &["reached"]);
}

#[test]
fn different_settings_are_a_caveat() {
    let Text { html, .. } = render_changed("steady", |result, position, _| {
        result["plan"]["read_mode"] = json!(["local", "linearizable"][position]);
    });
    testkit::assert_contains(&html, &["consistency of reads differs", "<code>local</code> for x"]);
}

#[test]
fn odd_results_give_a_page() {
    let odd_results = [
        Value::Null,
        json!(7),
        json!({ "plan": { "fault": {}, "rate": "x" }, "max_gap_ms": -5 }),
        json!({ "objective": {}, "within_per_s": null, "steps": 3 }),
        json!({ "plan": { "rate": 1e308 }, "p50_us": 1e308, "replay": {}, "kinds": { "": 1 } }),
    ];
    for result in odd_results {
        assert_lacks(&render(&["é", "y"], &["ü"], &|_, _, _| result.clone()).html, &["NaN"]);
    }
}

#[test]
fn late_sends_exclude_only_the_figures_that_they_can_move() {
    let with_late_sends = |workload, percent: f64| {
        let make_late = |result: &mut Value, _, _| {
            result["invalid"] = json!(["some sends were more than 1 ms late"]);
            result["late_percent"] = json!(percent);
        };
        render_changed(workload, make_late).sentences
    };

    for (percent, expected) in [
        (0.9, [true; 3]),
        (2.0, [false, true, true]),
        (9.0, [false, false, true]),
        (30.0, [false; 3]),
    ] {
        let sentences = with_late_sends("steady", percent);
        let found =
            ["p99 latency", "median latency", "CPU time"].map(|name| sentences.contains(name));
        assert_eq!(found, expected, "{sentences}");
    }

    let sentences = with_late_sends("ladder", 0.0);
    testkit::assert_contains(&sentences, &["x carries at least 9,000 ops/s"]);
    assert_lacks(&sentences, &["ahead"]);
}
