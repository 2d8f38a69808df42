//! A drain of one backend: sticky clients stay with it for a while, then move to others.
//!
//! Without a time limit, a draining backend would never become empty, because browsers return for
//! as long as their sessions last. Requests in flight at the end of the drain still finish; only
//! new ones go elsewhere. Times are counted from 1970, because a drain applies to all nodes and
//! continues when they restart.

use std::time::Duration;

use weir_base::drain::{DrainEnd, DrainTerms};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    /// The start time of the drain.
    pub started_at: Duration,
    /// The time at which sticky clients move to other backends; `None` if they never do.
    pub until: Option<Duration>,
}

impl Drain {
    /// Returns the drain as of now. It continues `before`, if the backend was draining already.
    /// `terms` may set its start and end; otherwise it ends after the group's `timeout`.
    #[must_use]
    pub fn follow(
        before: Option<Drain>,
        terms: DrainTerms,
        timeout: Option<Duration>,
        now: Duration,
    ) -> Drain {
        let begun = terms.started_at.or(before.map(|before| before.started_at));
        let started_at = begun.unwrap_or(now);
        let until = match terms.end {
            Some(DrainEnd::At(time)) => Some(time),
            Some(DrainEnd::Never) => None,
            None => timeout.map(|timeout| started_at.saturating_add(timeout)),
        };
        Drain { started_at, until }
    }

    /// True if sticky clients move to other backends now.
    #[must_use]
    pub fn is_over(&self, now: Duration) -> bool {
        self.until.is_some_and(|until| until <= now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOTHING_SAID: DrainTerms = DrainTerms {
        started_at: None,
        end: None,
        close_by: None,
    };

    #[test]
    fn drain_terms_take_precedence_over_the_group_timeout() {
        let at = Duration::from_secs;
        let follow = |terms| Drain::follow(None, terms, Some(at(60)), at(1000));
        let plain = follow(NOTHING_SAID);
        assert_eq!((plain.started_at, plain.until), (at(1000), Some(at(1060))));
        let stored = follow(DrainTerms {
            started_at: Some(at(950)),
            ..NOTHING_SAID
        });
        assert_eq!(stored.until, Some(at(1010)));
        assert!(!stored.is_over(at(1009)) && stored.is_over(at(1010)));
        let ends = |end| {
            follow(DrainTerms {
                end,
                ..NOTHING_SAID
            })
        };
        assert_eq!(ends(Some(DrainEnd::At(at(7)))).until, Some(at(7)));
        let endless = ends(Some(DrainEnd::Never));
        assert!(endless.until.is_none() && !endless.is_over(Duration::MAX));
    }

    proptest! {
        #[test]
        fn following_a_drain_again_does_not_change_it(
            started_at in prop::option::of(0_u64..100),
            end in prop::option::of(0_u64..200),
            timeout in prop::option::of(0_u64..100),
            looks in prop::collection::vec(0_u64..50, 1..20),
        ) {
            let terms = DrainTerms {
                started_at: started_at.map(Duration::from_secs),
                end: end.map(|end| DrainEnd::At(Duration::from_secs(end))),
                close_by: None,
            };
            let timeout = timeout.map(Duration::from_secs);
            let mut now = Duration::from_secs(100);
            let first = Drain::follow(None, terms, timeout, now);
            let mut drain = first;
            for step in looks {
                now += Duration::from_secs(step);
                drain = Drain::follow(Some(drain), terms, timeout, now);
                prop_assert_eq!(drain, first);
            }
        }
    }
}
