//! Compiles the state of a trial, which lasts from one table to the next.

use std::sync::Arc;

use weir_config::Config;
use weir_trial::{ClientSplit, LiveTrial};

/// Returns the trial of the next table. It continues the one `before` if that has the same id.
pub(super) fn compile(config: &Config, before: Option<Arc<LiveTrial>>) -> Option<Arc<LiveTrial>> {
    let trial = config.trial.as_ref()?;
    let split = ClientSplit::new(config.hash_seed ^ trial.id, trial.percent);
    let trial_state = LiveTrial::new(trial.id, split, before.as_deref());
    Some(Arc::new(trial_state.comparing(&trial.sites, &trial.groups)))
}
