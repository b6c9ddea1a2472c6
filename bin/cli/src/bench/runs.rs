//! Combines the JSON reports of several runs of one benchmark.

use serde_json::{Map, Value, json};

use super::median;

/// Combines reports of the same structure into one.
///
/// A rate is the work of all runs divided by the time of all runs, so that a slow run counts in
/// full. The `records` and `seconds` from which it follows are means. Every other number is the
/// median, and all other values are those of the first report.
pub(super) fn combine(reports: &[Value]) -> Value {
    match reports.first() {
        Some(Value::Object(first)) => {
            let fields = first.keys().map(|key| (key.clone(), combine_field(reports, key)));
            Value::Object(Map::from_iter(fields))
        }
        Some(Value::Array(first)) => {
            let of = |at: usize| reports.iter().filter_map(|report| report.get(at).cloned()).collect::<Vec<_>>();
            (0..first.len()).map(|at| combine(&of(at))).collect()
        }
        Some(Value::Number(_)) => like(reports, median(reports.iter().filter_map(Value::as_f64).collect())),
        other => other.cloned().unwrap_or_default(),
    }
}

fn combine_field(reports: &[Value], key: &str) -> Value {
    let values: Vec<Value> = reports.iter().filter_map(|report| report.get(key).cloned()).collect();
    if key.ends_with("_per_second") {
        json!(overall_rate(reports, key))
    } else if matches!(key, "records" | "seconds") {
        like(&values, values.iter().filter_map(Value::as_f64).sum::<f64>() / values.len() as f64)
    } else {
        combine(&values)
    }
}

/// The rate `key` over all runs. Runs that do not state their `seconds` have done equal work.
fn overall_rate(reports: &[Value], key: &str) -> f64 {
    let mut work = 0.0;
    let mut time = 0.0;
    for report in reports {
        let Some(rate) = report[key].as_f64() else { continue };
        match report["seconds"].as_f64() {
            Some(seconds) => {
                work += rate * seconds;
                time += seconds;
            }
            None => {
                work += 1.0;
                time += 1.0 / rate;
            }
        }
    }
    work / time
}

/// `number` as an integer if all of `values` are integers.
fn like(values: &[Value], number: f64) -> Value {
    if values.iter().all(Value::is_u64) { json!(number.round() as u64) } else { json!(number) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_of_reports_keep_their_form() {
        let run = |mean: f64, syncs: u64| json!({ "mean_us": mean, "nodes": [{ "name": "n1", "syncs": syncs }] });
        let runs = [run(3.5, 10), run(1.5, 31), run(9.0, 20)];
        assert_eq!(combine(&runs), run(3.5, 20));
        assert_eq!(combine(&runs[..2]), run(2.5, 21));
        assert_eq!(combine(&runs[..1]), runs[0]);
        assert_eq!(combine(&[]), Value::Null);
    }

    #[test]
    fn a_stalled_run_lowers_the_rate_by_its_time() {
        let timed = |records: u64, seconds: f64| {
            let rate = records as f64 / seconds;
            json!({ "records": records, "seconds": seconds, "records_per_second": rate })
        };
        assert_eq!(combine(&[timed(900, 1.0), timed(900, 1.0), timed(0, 4.0)]), timed(600, 2.0));

        let of_equal_work = [8.0, 8.0, 2.0].map(|rate| json!({ "send_mb_per_second": rate }));
        assert_eq!(combine(&of_equal_work), json!({ "send_mb_per_second": 4.0 }));
    }
}
