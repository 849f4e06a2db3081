//! Generates `metrics.md` from sample scrapes, which must contain every metric that the server's source names.

use std::collections::{BTreeMap, BTreeSet};

use member::metrics::samples::MetricSamples;

use super::literals::{self, Literal};
use super::markdown::{codes, prose, table};

const INTRODUCTION: &str = "# Metrics

Members and edges serve these metrics at `/metrics`, in the Prometheus text format. [Monitoring](../monitoring.md)
explains which to alert on. Counters restart at zero with the process, and a gauge that says \"whether\" is 0 or 1.
Histogram buckets double from 62 µs to 8.192 s. The labels `To`, `From`, `Local`, `Remote` and `member` are hexadecimal
member IDs. The series for a peer, an error code or the latency of a method appears when it is first used.
The [glossary](../glossary.md) defines group 0 and managed clusters.
";
const SAMPLES: &str = "crates/server/member/src/metrics/samples.rs";

/// The name, type, labels and help of a metric.
type Row = [String; 4];

pub(super) fn page(samples: &MetricSamples, literals: &[Literal]) -> Result<String, String> {
    let MetricSamples { member, tls, limited, queued, replicated, partitioned, managed, edge } = samples;
    let (member, edge) = (rows(member)?, rows(edge)?);
    let sections = [
        ("Members and edges", member.intersection(&edge).cloned().collect()),
        ("All members", member),
        ("Members with TLS", rows(tls)?),
        ("Members with limits for clients", rows(limited)?),
        ("Members with queues; only the leader has the gauges", rows(queued)?),
        ("Members with a backup, and of a standby", rows(replicated)?),
        ("Members with several partitions", rows(partitioned)?),
        ("Members of a managed cluster", rows(managed)?),
        ("Edges", edge),
    ];
    let (mut page, mut listed) = (INTRODUCTION.to_owned(), BTreeSet::<Row>::new());
    for (title, rows) in sections {
        let new = rows.into_iter().filter(|row| listed.insert(row.clone()));
        page += &format!("\n## {title}\n{}", table(["metric", "type", "labels", "description"], new));
    }
    let used: Vec<&Literal> = literals.iter().filter(|literal| is_metric(literal)).collect();
    literals::compare(&used, &listed.iter().map(|row| row[0].trim_matches('`')).collect::<Vec<_>>(), SAMPLES)?;
    Ok(page)
}

fn rows(scrape: &str) -> Result<BTreeSet<Row>, String> {
    scrape.split("# HELP ").skip(1).map(row).collect()
}

fn row(family: &str) -> Result<Row, String> {
    let mut lines = family.lines().peekable();
    let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("a HELP line");
    let (_, kind) = lines.next().and_then(|line| line.rsplit_once(' ')).expect("a TYPE line");
    lines.peek().ok_or_else(|| format!("the labels of `{name}` are unknown; give it a series in {SAMPLES}"))?;
    let pairs = lines.filter_map(|line| line.split(['{', '}']).nth(1)).flat_map(|pairs| pairs.split(','));
    let mut labels = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (label, value) in pairs.filter_map(|pair| pair.split_once('=')).filter(|(label, _)| *label != "le") {
        labels.entry(label).or_default().insert(value.trim_matches('"'));
    }
    // The samples have one value for a label that is open-ended. gRPC methods are too many to list.
    let labels = labels.into_iter().map(|(label, values)| {
        let is_listed = values.len() > 1 && !label.starts_with("grpc_");
        if is_listed { format!("`{label}` ({})", Vec::from_iter(values).join(", ")) } else { codes([label]) }
    });
    Ok([codes([name]), kind.to_owned(), labels.collect::<Vec<_>>().join(", "), prose(help)])
}

fn is_metric(literal: &Literal) -> bool {
    let has_prefix = ["sinew_", "etcd_", "grpc_server_"].iter().any(|prefix| literal.text.starts_with(prefix));
    let is_rendered = literal.text.contains('_') && literal.follows(&["(o,", "(out,"]);
    literal.is_in_server() && (has_prefix || is_rendered)
}

#[test]
fn new_metric_appears_with_its_labels() {
    let header = "# HELP planted New.\n# TYPE planted gauge\n";
    assert!(rows(header).unwrap_err().contains("the labels of `planted` are unknown"));
    let found = rows(&format!("{header}planted{{id=\"7\",kind=\"a\"}} 1\nplanted{{id=\"7\",kind=\"b\"}} 2\n")).unwrap();
    assert_eq!(Vec::from_iter(found), [["`planted`", "gauge", "`id`, `kind` (a, b)", "New."]]);
}

#[test]
fn metric_that_the_samples_lack_is_reported() {
    for code in [r#"if is_leader { gauge(out, "os_planted", help, 1) }"#, r#"let name = "sinew_planted";"#] {
        let error = page(&MetricSamples::render(), &literals::planted(code)).unwrap_err();
        assert!(error.contains("planted` is not documented"), "{code}: {error}");
    }
}
