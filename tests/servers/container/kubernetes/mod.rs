//! `make test-statefulset`: the chart and the plain manifests, with real Helm and kubelets. In every story, an
//! application writes through the Service, and no acknowledged row may be lost.

mod application;
mod crossings;
mod faults;
mod manifests;
mod nodes;
mod page;
mod release;
mod sizes;
mod successors;
mod upgrades;

/// The rows of a table whose names contain one of the texts in `ONLY`, which commas separate. Without it, all rows.
fn selected<T>(rows: &[T], name: impl Fn(&T) -> String) -> Vec<&T> {
    let only = std::env::var("ONLY").unwrap_or_default();
    let rows = Vec::from_iter(rows.iter().filter(|row| only.split(',').any(|text| name(row).contains(text))));
    assert!(!rows.is_empty(), "ONLY={only} selects nothing");
    rows
}
