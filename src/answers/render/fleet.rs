//! `fleet status`.

use super::grid::Column;
use super::pgherdctl::{self, StyledCell};
use super::{Format, TermStyle};
use crate::documents::{Fleet, FleetHost};
use crate::view::span;
use pgherd_cluster::fleet::HostPhase;

/// Renders the hosts, and below them what each one does or waits for.
pub fn fleet(fleet: &Fleet, format: Format, style: TermStyle) -> String {
    let titles = ["Host", "Address", "State", "Last report"];
    let fields = |host: &FleetHost| {
        let state = if host.is_silent && host.phase != HostPhase::Farewell { "silent" } else { host.phase.as_str() };
        let age = format!("{} ago", span(host.age_seconds));
        [&host.name, host.api.as_deref().unwrap_or_default(), state, &age].map(pgherdctl::field)
    };
    let rows = fleet.hosts.iter().map(fields);
    match format {
        Format::Pretty => {
            let Fleet { cluster, size, ready, generation, .. } = fleet;
            let state = if fleet.is_whole { "is whole" } else { "is not whole" };
            let mut lines =
                vec![format!("Fleet {cluster} {state}: size {size}, ready {ready}, generation {generation}")];
            let rows: Vec<Vec<StyledCell>> = rows.map(|row| row.map(StyledCell::plain).into()).collect();
            lines.push(match rows.is_empty() {
                true => "No machine has run `pgherd up` with this record and key".to_owned(),
                false => pgherdctl::table(&titles.map(Column::left), &rows, style),
            });
            let active = fleet.hosts.iter().filter(|host| !host.activity.is_empty());
            lines.extend(active.map(|host| pgherdctl::field(&format!("{} {}", host.name, host.activity))));
            lines.join("\n")
        }
        Format::Tsv => {
            Vec::from_iter(std::iter::once(titles.join("\t")).chain(rows.map(|row| row.join("\t")))).join("\n")
        }
        Format::Name => Vec::from_iter(rows.map(|[name, ..]| name)).join("\n"),
        format => pgherdctl::document(fleet, format),
    }
}
