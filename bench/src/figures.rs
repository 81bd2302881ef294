//! Formats the output of `cargo xtask bench --json` as Markdown.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::Value;

/// Renders two tables: packet paths relative to a no-op program, and the other measurements.
pub(crate) fn table(figures: &Value) -> String {
    const OTHERS: [&str; 6] = ["live", "tcp", "streams", "swaps", "updates", "atRest"];
    let rows = |key: &str| figures[key].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut text = String::from(
        "| one packet, as a multiple of a program that does nothing | IPv4 | IPv6 | target | instructions | calls |\n\
         |---|---|---|---|---|---|\n",
    );
    let mut order = Vec::new();
    let mut paths = BTreeMap::<_, [Option<&Value>; 2]>::new();
    for row in rows("packets").iter().filter(|row| row["ratio"].is_number()) {
        let what = row["what"].as_str().unwrap_or_default();
        let (family, name) = what.split_once(' ').unwrap_or((what, ""));
        let name = if family.starts_with("IPv") { name } else { what };
        if !paths.contains_key(name) {
            order.push(name);
        }
        paths.entry(name).or_default()[usize::from(family == "IPv6")] = Some(row);
    }
    for name in order {
        let pair = paths[name];
        let [v4, v6] = pair.map(|row| {
            let ratio = row.and_then(|row| Some((row["ratio"].as_f64()?, missed(row))));
            ratio.map_or_else(String::new, |(ratio, missed)| format!("{ratio:.2}{missed}"))
        });
        let target = pair.into_iter().flatten().next().map(target).unwrap_or_default();
        let [instructions, calls] = ["instructions", "calls"].map(|key| {
            let counts = pair.into_iter().flatten().filter_map(|row| row[key].as_f64());
            let mut counts: Vec<String> = counts.map(|count| count.to_string()).collect();
            counts.dedup();
            counts.join(" / ")
        });
        let _ = writeln!(text, "| {name} | {v4} | {v6} | {target} | {instructions} | {calls} |");
    }
    text += "\n| measurement | median | target |\n|---|---|---|\n";
    for row in OTHERS.into_iter().flat_map(rows) {
        let (what, unit) = (row["what"].as_str(), row["unit"].as_str());
        let median = row["median"].as_f64().unwrap_or(f64::NAN);
        let digits = if unit == Some("") || median >= 1000.0 { 0 } else { 2 };
        let value = format!("{median:.digits$} {}", unit.unwrap_or_default());
        let (what, value) = (what.unwrap_or_default(), value.trim_end());
        let _ = writeln!(text, "| {what} | {value}{} | {} |", missed(row), target(row));
    }
    let gone: Vec<_> = OTHERS.into_iter().filter(|key| !figures[*key].is_array()).collect();
    if !gone.is_empty() {
        let _ = writeln!(text, "\nNot measured that time: {}.", gone.join(", "));
    }
    text
}

fn target(row: &Value) -> String {
    let Some(target) = row["target"].as_f64() else { return String::new() };
    format!("{} {target}", row["targetIs"].as_str().unwrap_or_default())
}

/// The suffix that marks a missed target.
fn missed(row: &Value) -> &'static str {
    if row["ok"] == Value::Bool(false) { " (missed)" } else { "" }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_table_marks_missed_targets() {
        let row = serde_json::json!({
            "what": "one stream", "unit": "×", "median": 0.9, "target": 0.95, "targetIs": "≥", "ok": false,
        });
        let table = super::table(&serde_json::json!({ "tcp": [row] }));
        assert!(table.contains("| one stream | 0.90 × (missed) | ≥ 0.95 |"), "{table}");
    }
}
