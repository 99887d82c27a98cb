//! Renders `explain --at`: the answer, its reasons, and what each agent had decided.

use super::answers::{header, sentence, shown, wrapped};
use super::grid::Column;
use super::pgherdctl::{self, Shade, StyledCell};
use super::{Format, TermStyle};
use crate::documents::{EventRecord, PastExplanation};
use pgherd_cluster::printable;

const COLUMNS: [Column<'static>; 3] = [Column::left("Member"), Column::right("Rule"), Column::left("Reason")];

/// Renders the explanation in any format.
pub fn explanation(explanation: &PastExplanation, format: Format, style: TermStyle) -> String {
    let answer = pgherdctl::styled(&sentence(&explanation.answer), Shade::Strong, style);
    let mut lines = vec![answer];
    if explanation.about == "leader" && !explanation.reasons.is_empty() {
        lines.push("What the agents decided when the leader changed:".to_owned());
    }
    lines.extend(explanation.reasons.iter().map(|reason| wrapped("  ", &sentence(reason), 2, style)));
    let fields = |it: &EventRecord| {
        let rule = it.rule.map(|rule| rule.to_string()).unwrap_or_default();
        [it.member.clone().unwrap_or_default(), rule, it.text.clone()]
    };
    if !explanation.decisions.is_empty() {
        lines.push("What the agents had decided at that time:".to_owned());
        let row = |it| fields(it).map(StyledCell::plain).into();
        let rows: Vec<Vec<StyledCell>> = explanation.decisions.iter().map(row).collect();
        lines.push(pgherdctl::table(&COLUMNS, &rows, style));
    }
    lines.extend(explanation.next.iter().map(|next| format!("next: {}", printable::line(next))));
    let rows = explanation.decisions.iter().map(|it| fields(it).into());
    let tsv = std::iter::once(header(["member", "rule", "reason"])).chain(rows).collect();
    shown(explanation, format, lines.join("\n"), tsv, explanation.leader.as_deref().into_iter().collect())
}
