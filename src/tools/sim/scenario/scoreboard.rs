//! The section `[scoreboard]`, which replaces the traffic, the backends and the failures.

use strum::{EnumString, IntoStaticStr, VariantArray, VariantNames};

use super::section::Section;

/// The settings of a scenario whose sites and incidents are generated.
#[derive(Clone, Debug)]
pub struct Scoreboard {
    pub incidents: Vec<SiteIncident>,
    /// The number of variations that are tried for the worst site of each incident.
    pub search: usize,
}

/// What happens to a generated site.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, EnumString, IntoStaticStr, VariantArray, VariantNames,
)]
#[strum(serialize_all = "snake_case")]
pub enum SiteIncident {
    None,
    /// All backends stop for a few seconds.
    Pause,
    /// All requests take longer at once, as with a slow database.
    Slower,
    SlowerUrl,
    /// All requests take longer and longer.
    Creeping,
    /// The requests of a third of the clients hang.
    PartialHang,
    /// One client sends many requests for a few seconds, and cancels them.
    Burst,
    /// One backend crashes, hangs, returns errors or is slow.
    BadBackend,
    /// One client floods a page.
    Flood,
    FloodMany,
    /// A flood of a URL that takes far longer than the pages.
    CostlyUrl,
    /// Honest clients want more than the backends can serve.
    Crowd,
    /// One client keeps many costly requests in flight, and waits for each.
    Batch,
}

impl SiteIncident {
    /// Reports whether it asks for more than healthy backends can do.
    #[must_use]
    pub fn is_overload(self) -> bool {
        use SiteIncident::{Batch, CostlyUrl, Crowd, Flood, FloodMany};
        matches!(self, Flood | FloodMany | CostlyUrl | Crowd | Batch)
    }
}

pub(super) fn read(section: &mut Section<'_, '_>) -> Scoreboard {
    let all = <SiteIncident as VariantArray>::VARIANTS;
    Scoreboard {
        incidents: section
            .word("incident")
            .map_or_else(|| all.to_vec(), |incident| vec![incident]),
        search: section.count("search", 0..=10_000).unwrap_or(0),
    }
}
