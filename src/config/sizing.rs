//! `postgresql.memory`: the parameters that follow from the memory of a member. All sizes are in megabytes.

use std::collections::BTreeMap;
use std::fmt;

use super::parameters::units;
use super::reader::Section;

/// The path of the setting.
pub const MEMORY: &str = "postgresql.memory";

/// Below this budget, nothing is computed.
const LEAST_BUDGET: u64 = 256;

/// What the setting means for one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sizing {
    /// The memory that the server may use. `None`: that of the host is unknown.
    pub budget: Option<u64>,
    /// The computed parameters, without those that the configuration sets.
    pub parameters: BTreeMap<String, String>,
}

impl Sizing {
    /// `host`: the memory of the host or container. `set`: the configured parameters. `None`: nothing is sized.
    pub(super) fn read(section: &Section<'_>, host: Option<u64>, set: &BTreeMap<String, String>) -> Option<Self> {
        let Some(budget) = budget(section.text("memory")?.trim(), host.unwrap_or(0)) else {
            let wanted = format!("a share from 1% to 100% nor a size of at least {LEAST_BUDGET}MB, such as 8GB");
            section.reject_value("memory", &format!("is neither {wanted}; it is ignored"));
            return None;
        };
        let connections = set.get("max_connections").and_then(|it| units::integer(it, None)).unwrap_or(1);
        let sizes = [
            // PostgreSQL also needs the cache of the system.
            ("shared_buffers", budget / 4),
            ("effective_cache_size", budget * 3 / 4),
            // Each of three autovacuum workers may use it.
            ("maintenance_work_mem", (budget / 16).min(1024)),
            // Four sorts in every session fill a quarter of the budget.
            ("work_mem", (budget / 16 / connections.unsigned_abs().max(1)).clamp(4, 64)),
        ];
        let is_open = |name: &str| budget >= LEAST_BUDGET && !set.keys().any(|it| it.eq_ignore_ascii_case(name));
        let open = sizes.into_iter().filter(|(name, _)| is_open(name));
        let parameters = open.map(|(name, size)| (name.to_owned(), format!("{size}MB"))).collect();
        Some(Self { budget: host.map(|_| budget), parameters })
    }

    /// Whether the budget is known and large enough.
    pub fn is_usable(&self) -> bool {
        self.budget >= Some(LEAST_BUDGET)
    }
}

/// The line for the log.
impl fmt::Display for Sizing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.budget {
            Some(budget) if self.is_usable() => {
                write!(f, "{MEMORY} is {budget} MB here")?;
                return self.parameters.iter().try_for_each(|(name, value)| write!(f, ", {name} = {value}"));
            }
            Some(budget) => format!("{budget} MB are less than {LEAST_BUDGET} MB"),
            None => "the memory of this host is unknown".to_owned(),
        };
        write!(f, "{MEMORY} has no effect, because {why}; set shared_buffers yourself")
    }
}

/// `None`: the text is invalid. A number without a unit could be a share or a size.
fn budget(text: &str, host: u64) -> Option<u64> {
    if let Some(percent) = text.strip_suffix('%') {
        return percent.trim().parse::<u64>().ok().filter(|it| (1..=100).contains(it)).map(|it| host * it / 100);
    }
    let size = u64::try_from(units::integer(text, Some("MB"))?).ok()?;
    (text.ends_with('B') && size >= LEAST_BUDGET).then_some(size.min(host))
}
