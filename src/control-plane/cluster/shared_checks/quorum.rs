//! The rule that combines the findings of several nodes.
//!
//! A backend is down if more than half of its observers report it down. It is up as soon as such a
//! majority is impossible, whatever the silent observers will report. So a backend with two
//! observers that contradict each other is up. While the silent observers could still decide, the
//! verdict does not change, so the failure of an observer alone has no effect.
//!
//! If there is no verdict yet, the majority of the observers that have reported decides. So a node
//! that has just started uses healthy backends and avoids dead ones before all observers have
//! reported.

use super::{CheckFailure, Finding, HealthReason};

/// Returns how many of a backend's `observers` must report it down to take it out.
#[must_use]
pub const fn quorum(observers: usize) -> usize {
    observers / 2 + 1
}

/// Combines findings, one for each observer, into the verdict on a backend whose verdict was
/// `before`. If the backend goes down, the reason is the first one reported, with the number of
/// observers that agree. Any other reason takes precedence over a timeout, which nodes may ignore.
#[must_use]
pub fn judge(before: &Finding, findings: &[&Finding]) -> Finding {
    if findings.is_empty() {
        return before.clone();
    }
    let downs = findings.iter().filter(|finding| finding.is_down()).count();
    let ups = findings
        .iter()
        .filter(|finding| ***finding == Finding::Up)
        .count();
    let needed = quorum(findings.len());
    let by_majority = downs >= needed;
    let by_first = *before == Finding::Unknown && 2 * downs > downs + ups;
    if by_majority || by_first {
        let verdict = why(findings, downs);
        return match before {
            Finding::Down(_) if before.is_timeout() && !verdict.is_timeout() => verdict,
            Finding::Down(_) => before.clone(),
            Finding::Said(_) | Finding::Unknown | Finding::Up => verdict,
        };
    }
    let undecided = ups + needed <= findings.len();
    if undecided && (*before != Finding::Unknown || ups == 0) {
        before.clone()
    } else {
        Finding::Up
    }
}

fn why(findings: &[&Finding], downs: usize) -> Finding {
    let reason = findings
        .iter()
        .filter_map(|finding| match finding {
            Finding::Down(reason) => Some(reason),
            Finding::Said(_) | Finding::Unknown | Finding::Up => None,
        })
        .min_by_key(|reason| reason.kind == CheckFailure::TimedOut)
        .cloned()
        .unwrap_or_default();
    let all = findings.len();
    if all == 1 {
        return Finding::Down(reason);
    }
    // Requests may probe a backend that only refuses, but not against the verdict of several nodes.
    let kind = match reason.kind {
        CheckFailure::Refused => CheckFailure::Unreachable,
        kind => kind,
    };
    let text = format!("{reason} ({downs} of {all} observers)");
    Finding::Down(HealthReason::new(kind, text))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn down() -> Finding {
        Finding::Down("refused".into())
    }

    fn finding() -> impl Strategy<Value = Finding> {
        prop::sample::select(vec![down(), Finding::Unknown, Finding::Up])
    }

    #[test]
    fn single_observer_decides_alone() {
        for before in [down(), Finding::Unknown, Finding::Up] {
            assert_eq!(judge(&before, &[&Finding::Up]), Finding::Up);
            assert_eq!(judge(&before, &[&down()]), down());
            assert_eq!(judge(&before, &[&Finding::Unknown]), before);
            assert_eq!(judge(&before, &[]), before);
        }
    }

    #[test]
    fn backend_is_up_if_its_two_observers_disagree() {
        for before in [down(), Finding::Unknown, Finding::Up] {
            assert_eq!(judge(&before, &[&down(), &Finding::Up]), Finding::Up);
        }
        let verdict = judge(&Finding::Up, &[&down(), &down()]);
        assert_eq!(verdict, Finding::Down("refused (2 of 2 observers)".into()));
    }

    proptest! {
        #[test]
        fn majority_decides_and_silent_observers_keep_the_verdict(
            before in finding(), findings in prop::collection::vec(finding(), 1..8),
        ) {
            let verdict = judge(&before, &findings.iter().collect::<Vec<_>>());
            let downs = findings.iter().filter(|finding| finding.is_down()).count();
            let ups = findings.iter().filter(|finding| **finding == Finding::Up).count();
            let silent = findings.len() - downs - ups;
            if downs >= quorum(findings.len()) {
                prop_assert!(verdict.is_down());
            } else if downs + silent < quorum(findings.len()) {
                prop_assert_eq!(verdict, Finding::Up);
            } else if before != Finding::Unknown {
                prop_assert_eq!(verdict, before);
            } else {
                prop_assert_eq!(verdict == Finding::Unknown, downs + ups == 0);
            }
        }

        #[test]
        fn verdict_does_not_depend_on_the_order_of_findings(
            before in finding(), findings in prop::collection::vec(finding(), 1..6),
        ) {
            let mut findings: Vec<&Finding> = findings.iter().collect();
            let verdict = judge(&before, &findings);
            findings.reverse();
            prop_assert_eq!(judge(&before, &findings).is_down(), verdict.is_down());
        }
    }
}
