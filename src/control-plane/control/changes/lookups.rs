//! Changes that wait for DNS, files of backends and certificates.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use tokio::task::JoinHandle;
use weir_base::limits::CHANGES_MAX;
use weir_runtime::task::spawn;
use weir_store::Revision;

use super::{ChangeOrigin, ValidConfig};
use crate::changes::request::ChangeError;
use crate::discovery::resolve_config::ResolvedConfig;

type LookupResult = Result<ResolvedConfig, ChangeError>;

/// The lookups in progress.
#[derive(Default)]
pub(crate) struct Lookups(Vec<PendingLookup>);

struct PendingLookup {
    origin: ChangeOrigin,
    next: ValidConfig,
    /// The revision of the configuration from which `next` was made.
    based_on: Revision,
    task: JoinHandle<LookupResult>,
}

/// The results of a change's lookup; initially empty.
#[derive(Default)]
pub(super) struct EarlierLookup {
    /// The configuration after the change, unless another change has overtaken it.
    pub(super) next: Option<ValidConfig>,
    pub(super) found: Option<ResolvedConfig>,
}

impl Lookups {
    pub(super) fn start(
        &mut self,
        origin: ChangeOrigin,
        next: ValidConfig,
        based_on: Revision,
        lookup: impl Future<Output = LookupResult> + Send + 'static,
    ) {
        self.0.push(PendingLookup {
            origin,
            next,
            based_on,
            task: spawn(lookup),
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= CHANGES_MAX
    }

    /// Reports whether a configuration of another node or process waits, which no change may
    /// overtake.
    pub(super) fn has_stored(&self) -> bool {
        self.0.iter().any(|lookup| lookup.origin.is_stored())
    }

    pub(super) fn has_reload(&self) -> bool {
        self.0.iter().any(|lookup| lookup.origin.is_reload())
    }

    pub(super) fn cancel_reload(&mut self) {
        self.0.retain(|lookup| !lookup.origin.is_reload());
    }

    /// Waits for a lookup to finish and removes it. `revision` is the revision of the current
    /// configuration. Configurations from other nodes take priority, as do repeated requests, which
    /// wait for them. Cancel safe.
    pub(super) async fn next(
        &mut self,
        revision: Revision,
        has_repeated: bool,
    ) -> (ChangeOrigin, Result<EarlierLookup, ChangeError>) {
        let only_stored = has_repeated || self.has_stored();
        poll_fn(|context| {
            for (position, lookup) in self.0.iter_mut().enumerate() {
                if (lookup.origin.is_stored() || !only_stored)
                    && let Poll::Ready(ended) = Pin::new(&mut lookup.task).poll(context)
                {
                    let lookup = self.0.swap_remove(position);
                    let found = ended.map_err(|error| ChangeError::Store(error.to_string()));
                    let earlier = found.flatten().map(|found| EarlierLookup {
                        next: (lookup.based_on == revision).then_some(lookup.next),
                        found: Some(found),
                    });
                    return Poll::Ready((lookup.origin, earlier));
                }
            }
            Poll::Pending
        })
        .await
    }
}
