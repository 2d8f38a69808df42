//! The text of a request for the policy `prefix`, and the attempts whose backends still read it.
//!
//! A backend reads until the first byte of the response's body: some send the head at once.

use std::sync::Arc;

use weir_balance::backends::prefix::UnreadPermit;
use weir_balance::backends::prefix::text::MarkedText;
use weir_balance::table::Group;
use weir_base::id::WorkerId;
use weir_base::slab::Key;
use weir_telemetry::outcome::Outcome;

use super::sent_attempt::SentAttempt;

pub(super) struct HeldText {
    text: Arc<MarkedText>,
    /// The permits of the attempts, by their connections: two while there is a hedge.
    unread: Vec<(Key, UnreadPermit)>,
}

impl HeldText {
    pub(super) fn new(text: Arc<MarkedText>) -> HeldText {
        let unread = Vec::new();
        HeldText { text, unread }
    }

    pub(super) fn text(&self) -> &MarkedText {
        &self.text
    }

    #[cold]
    pub(super) fn sent(&mut self, group: &Group, attempt: &SentAttempt, worker: WorkerId) {
        if let (Some(prefixes), Some(upstream)) = (&group.placement().prefixes, attempt.upstream) {
            let permit = prefixes.sent(attempt.backend(), &self.text, worker);
            self.unread.push((upstream, permit));
        }
    }

    /// Records the first byte of the body of the response to `attempt`; ignores later ones.
    pub(super) fn responded(
        &mut self,
        group: &Group,
        attempt: &SentAttempt,
        outcome: Outcome,
        worker: WorkerId,
        now_micros: u64,
    ) {
        let permit = attempt
            .upstream
            .and_then(|upstream| self.withdraw(upstream));
        if let (Some(prefixes), Some(permit)) = (&group.placement().prefixes, permit) {
            let micros = now_micros.saturating_sub(attempt.sent_micros);
            prefixes.responded(permit, worker, outcome, micros);
        }
    }

    /// Removes the permit of the attempt on a connection.
    #[cold]
    pub(super) fn withdraw(&mut self, upstream: Key) -> Option<UnreadPermit> {
        let position = self.unread.iter().position(|(key, _)| *key == upstream)?;
        Some(self.unread.swap_remove(position).1)
    }
}
