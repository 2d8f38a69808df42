//! The limit of `requests_max = "auto"`, found by weir's own controller.

use std::sync::Arc;

use weir_balance::backends::auto_limit::AttemptEnd;
use weir_base::id::WorkerId;
use weir_cluster::AutoLimitMessage;
use weir_health::tracker::auto_limit::STEP_EVERY;
use weir_telemetry::outcome::Outcome;

use super::{Event, World};

impl World<'_> {
    pub(super) fn plan_auto_limit(&mut self) {
        if self.balancers[0].group().auto_limit.is_some() {
            let at = self.now + STEP_EVERY.as_secs_f64();
            self.events.add(at, Event::AutoLimit);
        }
    }

    /// Runs the controller on the oldest balancer. Its messages and the responses arrive at once,
    /// so it sees the requests of the others one step late, as in a real cluster.
    pub(super) fn adjust_auto_limit(&mut self) {
        let now = self.moment();
        let all = 0..self.balancers.len();
        let oldest = all.clone().min_by_key(|at| self.balancers[*at].started);
        let leader = oldest.unwrap_or(0);
        let followers: Vec<usize> = all.filter(|at| *at != leader).collect();
        let names: Vec<Arc<str>> = followers.iter().map(|at| at.to_string().into()).collect();
        // There is one group, so each follower gets one message.
        let messages = self.balancers[leader].auto_limits.lead(&names, now);
        for (follower, (name, message)) in followers.into_iter().zip(messages) {
            if let AutoLimitMessage::Assign(assignments) = message
                && let AutoLimitMessage::Report(reports) = self.balancers[follower]
                    .auto_limits
                    .assigned(&assignments, now)
            {
                let limits = &mut self.balancers[leader].auto_limits;
                limits.reported(&name, &reports, now);
            }
        }
        self.plan_auto_limit();
    }

    /// Records for the limit that the response to a request is no longer awaited.
    pub(super) fn abandon_attempt(&mut self, id: u32) {
        let now_micros = self.micros();
        let request = &mut self.requests[id as usize];
        if let Some(attempt) = &mut request.attempt {
            let group = self.balancers[request.balancer as usize].group();
            let micros = ((self.now - request.handed) * 1e6) as u64;
            if let Some(profile) = request.attempts.profile()
                && !request.has_head
                && group.is_overdue(Some(attempt.backend()), profile, micros, now_micros)
            {
                attempt.failed(group, Outcome::Abandoned, now_micros);
            }
            let end = AttemptEnd::Abandoned { micros };
            attempt.leave_auto_limit(group, WorkerId(request.worker), end);
        }
    }
}
