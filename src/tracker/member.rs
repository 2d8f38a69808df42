//! A backend and all its health state machines: applies events and publishes its availability.

use std::sync::Arc;
use std::time::Duration;

use weir_balance::availability::{Availability, BackendAvailability, RAMP_FULL};
use weir_balance::load::BackendLoad;
use weir_balance::table::Backend;
use weir_base::address::Address;
use weir_base::id::{BackendSlot, GroupSlot};
use weir_base::sliding_counter::SlidingCounter;
use weir_health::Moment;
use weir_health::breaker::BreakerEvent;
use weir_health::heartbeat::{
    AcceptedHeartbeat, HeartbeatContext, HeartbeatRejection, HeartbeatReport, HeartbeatState,
    Receiver,
};
use weir_health::outlier::BackendSample;
use weir_health::probe::{CheckState, Probe};
use weir_health::ramp;
use weir_health::rotation::Rotation;
use weir_health::status::{
    CONNECTION_REFUSED, HealthReason, HealthRecord, HealthSource, HealthStatus, HealthSummary,
    OperatorState, Opinion, Opinions,
};
use weir_telemetry::stats::{BackendStats, HealthStats, PerWorker};

use crate::agents::PolledAgent;
use crate::counts::TrafficCounts;
use crate::drains::BackendDrains;
use crate::heartbeats::HeartbeatOrigin;
use crate::outlier_inputs::{BackendTotals, EjectionReason};
use crate::reports::{LoadReports, RemoteStats, ReportSource};
use crate::rules::GroupRules;
use crate::shared_checks::CheckAssignment;
use crate::shared_ejections::SharedEjection;
use crate::weights::WeightAdjuster;

/// Interval between reports to the other nodes that heartbeats of a backend are missing.
const REPEAT_SILENCE_EVERY: Duration = Duration::from_secs(1);

/// The time and the counters, which every step needs.
#[derive(Clone, Copy)]
pub struct StepContext<'s> {
    pub now: Moment,
    /// Start of the clock, since 1970.
    pub unix: Duration,
    /// True if missing heartbeats say nothing about their backends.
    pub ignores_silence: bool,
    pub stats: &'s HealthStats,
}

pub struct TrackedBackend {
    pub slot: BackendSlot,
    pub group: GroupSlot,
    pub group_name: Arc<str>,
    pub id: Arc<str>,
    pub address: Address,
    pub weight: u16,
    pub identity: u64,
    pub load: BackendLoad,
    pub stats: PerWorker<BackendStats>,
    pub standing: BackendAvailability,
    pub probe: Option<Probe>,
    /// True while a check is in flight.
    pub checking: bool,
    /// The assignment of the checks to nodes, if nodes share them.
    pub seat: Option<CheckAssignment>,
    /// True if this node checks the backend although other nodes do, because it cannot connect.
    pub doubts: bool,
    /// The key under which nodes share ejections of the backend.
    pub ejection_seat: Option<CheckAssignment>,
    pub shared_ejection: SharedEjection,
    /// Why the last check made by this node failed, if it did.
    pub failure: Option<HealthReason>,
    pub agent: Option<PolledAgent>,
    pub rotation: Rotation,
    /// Reason for the last ejection.
    pub opened: EjectionReason,
    /// Attempts and failures of the last ten seconds, if the group has breakers.
    pub window: SlidingCounter,
    pub counted: BackendTotals,
    /// Dynamic part of the backend's weight, if the group has dynamic weights.
    pub weighing: WeightAdjuster,
    /// Sums of the window when it was last evaluated.
    pub tried_lately: [u64; 2],
    pub heartbeat: HeartbeatState,
    /// Time of the last report to the other nodes that heartbeats are missing.
    silence_told: Moment,
    pub reports: LoadReports,
    pub remote: RemoteStats,
    /// When the backend was first seen.
    seen: Moment,
    pub opinions: Opinions,
    pub record: HealthRecord,
    pub drains: BackendDrains,
    ramp_since: Option<Moment>,
    pub totals: BackendTotals,
    traffic: TrafficCounts,
}

impl TrackedBackend {
    /// Creates the state of a new backend. Nothing remains of the previous backend in its slot.
    pub fn new(
        backend: &Backend,
        rules: &GroupRules,
        opinions: Opinions,
        newcomer: bool,
        scene: StepContext<'_>,
    ) -> TrackedBackend {
        let now = scene.now;
        let slow = newcomer && !rules.check.slow_start.is_zero();
        let mut member = TrackedBackend {
            slot: backend.slot,
            group: rules.slot,
            group_name: Arc::clone(&rules.name),
            id: Arc::clone(&backend.id),
            address: backend.address.clone(),
            weight: backend.weight,
            identity: backend.identity,
            load: backend.load.clone(),
            totals: BackendTotals::of(&backend.stats),
            traffic: TrafficCounts::of(&backend.stats),
            stats: backend.stats.clone(),
            standing: backend.standing.clone(),
            probe: rules
                .asked
                .is_some()
                .then(|| Probe::new(backend.identity ^ rules.salt, &rules.pace, now)),
            checking: false,
            seat: None,
            doubts: false,
            ejection_seat: None,
            shared_ejection: SharedEjection::default(),
            failure: None,
            agent: PolledAgent::of(backend, rules, now),
            rotation: Rotation::default(),
            opened: EjectionReason::Traffic,
            window: SlidingCounter::default(),
            counted: BackendTotals::of(&backend.stats),
            weighing: WeightAdjuster::of(&backend.stats),
            tried_lately: [0; 2],
            heartbeat: HeartbeatState::default(),
            silence_told: Moment::ZERO,
            reports: LoadReports::default(),
            remote: RemoteStats::default(),
            seen: now,
            record: HealthRecord::new(&opinions, now),
            drains: BackendDrains::of(backend),
            opinions,
            ramp_since: slow.then_some(now),
        };
        member.standing.readmit();
        member.follow_drains(rules, scene);
        member.publish_availability(rules, scene);
        member
    }

    /// Reports whether this is the backend with this group, id and address.
    pub fn is(&self, backend: &Backend, group: &GroupRules) -> bool {
        self.group == group.slot
            && self.group_name == group.name
            && self.id == backend.id
            && self.address == backend.address
    }

    /// Applies a new table: the operator's settings and the checks may have changed.
    pub(crate) fn carry_over(
        &mut self,
        backend: &Backend,
        (before, rules): (Option<&GroupRules>, &GroupRules),
        (operator, verdict): (OperatorState, Opinion),
        scene: StepContext<'_>,
    ) {
        self.weight = backend.weight;
        self.drains.terms = backend.drain;
        self.identity = backend.identity;
        let asked_as_before = before.is_some_and(|before| before.asked == rules.asked);
        if !asked_as_before {
            let seed = self.identity ^ rules.salt;
            self.probe = rules
                .asked
                .is_some()
                .then(|| Probe::new(seed, &rules.pace, scene.now));
            self.opinions.check = Opinion::Unknown;
        } else if let Some(probe) = &mut self.probe
            && before.is_some_and(|before| before.pace != rules.pace)
        {
            probe.change_pace(&rules.pace, scene.now);
        }
        self.carry_weighing_over(before, rules);
        if before.is_none_or(|before| before.watch.is_none()) {
            // Attempts from before the group had breakers may be older than ten seconds.
            self.counted = BackendTotals::of(&self.stats);
            self.window.clear();
        }
        self.carry_agent_over(backend, (before, rules), scene.now);
        let (source, why) = if self.opinions.verdict != verdict {
            (HealthSource::Verdict, "passed")
        } else if self.opinions.operator != operator {
            (HealthSource::Operator, "set to ready")
        } else if rules.asked.is_none() {
            (HealthSource::Operator, "no longer checked")
        } else {
            (HealthSource::Operator, "the configuration has changed")
        };
        self.opinions.operator = operator;
        self.opinions.verdict = verdict;
        if rules.compares && !before.is_some_and(|before| before.compares) {
            self.totals = BackendTotals::of(&self.stats);
        }
        self.update_status(source, why.into(), rules, scene);
    }

    /// Records the result of a check.
    pub fn checked(
        &mut self,
        result: &Result<Duration, HealthReason>,
        rules: &GroupRules,
        scene: StepContext<'_>,
    ) {
        let Some(probe) = &mut self.probe else {
            return;
        };
        scene
            .stats
            .checks
            .inc(if result.is_ok() { "passed" } else { "failed" });
        probe.record(result.as_ref().ok().copied(), &rules.pace, scene.now);
        self.doubts &= result.is_err() || probe.opinion() != CheckState::Up;
        self.failure = result.as_ref().err().cloned();
        let opinion = match (probe.opinion(), &self.failure) {
            (CheckState::Down, Some(reason)) => Some(Opinion::Down(reason.clone())),
            (CheckState::Up, _) => Some(Opinion::Up),
            // Not enough checks have passed.
            (CheckState::Down | CheckState::Unknown, _) => None,
        };
        // If nodes share the check, their combined result counts.
        if let Some(opinion) = opinion
            && self.seat.is_none()
        {
            self.opinions.check = opinion;
            let why = self
                .failure
                .clone()
                .unwrap_or_else(|| "checks passed".into());
            self.update_status(HealthSource::Check, why, rules, scene);
        }
        self.follow_refusals(rules, scene);
        let passed = self.rotation.checked(result.is_ok(), rules.check.rise);
        let has_failed = self.rotation.has_failed_checks();
        if passed && self.opened.is_lifted_by(&rules.check, has_failed) {
            self.readmit(HealthSource::Check, "checks passed", rules, scene);
        }
    }

    /// Records what the last check shows about whether the backend refuses connections.
    fn follow_refusals(&self, rules: &GroupRules, context: StepContext<'_>) {
        let Some(probe) = self.probe.as_ref().filter(|_| rules.check.port.is_none()) else {
            return;
        };
        match &self.failure {
            Some(reason) if reason == CONNECTION_REFUSED => {
                let now = (context.unix + context.now).as_micros();
                let now = u64::try_from(now).unwrap_or(u64::MAX);
                self.standing.begin_refusing(now);
            }
            // Requests keep waiting until the backend may be used again.
            None if probe.opinion() == CheckState::Up
                && self.standing.get().available
                && self.standing.end_refusing() =>
            {
                rules.waiting.open();
            }
            _ => {}
        }
    }

    /// Ejects the backend, after a report from a worker or a comparison with its group.
    pub fn eject(
        &mut self,
        (cause, reason): (&'static str, HealthReason),
        opened: EjectionReason,
        rules: &GroupRules,
        scene: StepContext<'_>,
    ) {
        // The worker that sent the report has done this already. But if the backend was not tracked
        // yet, `TrackedBackend::new` has undone it since.
        self.standing.eject();
        let (times, _) = rules.terms(opened);
        self.rotation.eject(times, scene.now);
        self.opened = opened;
        if opened == EjectionReason::Connects {
            self.standing.set_unreachable();
        }
        self.standing.grant_half_open_permits(0);
        self.window.clear();
        rules.standing.ejections().by_cause.inc(cause);
        self.shared_ejection.begin();
        self.opinions.ejection = Opinion::Down(reason.clone());
        if let Some(probe) = &mut self.probe {
            probe.suspect(&rules.pace, scene.now);
        }
        self.update_status(HealthSource::Ejection, reason, rules, scene);
    }

    /// Ends the ejection.
    pub(crate) fn readmit(
        &mut self,
        source: HealthSource,
        why: &'static str,
        rules: &GroupRules,
        scene: StepContext<'_>,
    ) {
        self.rotation.readmit(scene.now);
        self.standing.readmit();
        self.window.clear();
        let totals = BackendTotals::of(&self.stats);
        let is_proven = source == HealthSource::Check;
        self.shared_ejection.end(totals, is_proven, scene.now);
        self.opinions.ejection = Opinion::Unknown;
        self.update_status(source, why.into(), rules, scene);
        rules.waiting.open();
    }

    /// Records the result of a half-open probe.
    pub fn tried(&mut self, passed: bool, rules: &GroupRules, scene: StepContext<'_>) {
        let (times, _) = rules.terms(self.opened);
        match self.rotation.tried(passed, times, scene.now) {
            BreakerEvent::Close => self.readmit(
                HealthSource::Ejection,
                "half-open probes passed",
                rules,
                scene,
            ),
            BreakerEvent::Open(_) => {
                self.standing.grant_half_open_permits(0);
                let ejections = rules.standing.ejections();
                ejections.by_cause.inc("half_open_probe");
            }
            BreakerEvent::Nothing | BreakerEvent::Try(_) => {}
        }
    }

    pub fn accept_heartbeat(
        &mut self,
        report: &HeartbeatReport,
        origin: HeartbeatOrigin,
        rules: &GroupRules,
        scene: StepContext<'_>,
    ) -> Result<AcceptedHeartbeat, HeartbeatRejection> {
        let around = HeartbeatContext {
            now: scene.now,
            unix: origin.unix,
            sender: origin.sender,
            receiver: origin.receiver,
            in_flight: self.load.in_flight(),
            timeout: rules.check.heartbeat_timeout,
        };
        let heard = self.heartbeat.accept(report, &around)?;
        let load = (!heard.discounted).then_some(report.load);
        self.record_report(ReportSource::Heartbeat, load, around.timeout, scene.now);
        self.listen(rules, scene);
        self.publish_availability(rules, scene);
        Ok(heard)
    }

    /// Reports whether time alone may change the backend's state. Most of ten thousand backends are
    /// healthy, have no checks and send no heartbeats; they are skipped.
    pub(crate) fn changes_with_time(&self, rules: &GroupRules) -> bool {
        let heard = self.heartbeat.last().is_some() || rules.check.heartbeat_required;
        self.probe.is_some()
            || self.rotation.is_out()
            || heard
            || self.reports.is_some()
            || self.shared_ejection.is_some()
            || self.opinions.heartbeat != Opinion::Unknown
            || self.ramp_since.is_some()
            || self.drains.will_end()
    }

    /// Applies changes that depend on time alone.
    pub fn tick(&mut self, rules: &GroupRules, scene: StepContext<'_>) {
        let now = scene.now;
        let (_, trials) = rules.terms(self.opened);
        let (patience, left) = (
            rules.outlier.interval,
            self.standing.has_half_open_permits(),
        );
        match self.rotation.tick(trials, patience, left, now) {
            BreakerEvent::Close => {
                self.readmit(HealthSource::Ejection, "ejection ended", rules, scene)
            }
            BreakerEvent::Try(count) => self.standing.grant_half_open_permits(count),
            BreakerEvent::Nothing | BreakerEvent::Open(_) => {}
        }
        self.listen(rules, scene);
        self.watch_traffic(rules, now);
        if self.ramp_since.is_some() || self.reports.is_some() {
            if self.ramp(rules, now) == RAMP_FULL {
                self.ramp_since = None;
            }
            self.reports.tick(self.load.in_flight(), now);
            self.publish_availability(rules, scene);
        }
        self.end_drains(rules, scene);
    }

    /// Returns the backend's traffic since the last call.
    pub fn sample(&mut self) -> BackendSample {
        let totals = BackendTotals::of(&self.stats);
        let before = std::mem::replace(&mut self.totals, totals);
        totals.since(before)
    }

    /// Reports whether panic mode may use the backend: it has a weight, and neither its operator,
    /// its agent nor an external check has taken it out of service.
    pub fn counts(&self) -> bool {
        let opinions = &self.opinions;
        let states = [
            opinions.operator,
            opinions.node_state,
            opinions.agent_request,
        ];
        let mut verdicts = [&opinions.verdict, &opinions.node].into_iter();
        states == [OperatorState::Ready; 3]
            && self.weight > 0
            && !verdicts.any(|verdict| matches!(verdict, Opinion::Down(_)))
    }

    pub fn is_up(&self) -> bool {
        self.record.judgement().status == HealthStatus::Up
    }

    /// Returns the status to show, with its reason. A backend of which nothing is known is
    /// "unknown", although it gets traffic: no source has found it healthy, and none unhealthy.
    pub fn shown_status(&self) -> (&'static str, HealthReason) {
        let HealthSummary { status, reason, .. } = self.record.judgement();
        let is_known = *status != HealthStatus::Up
            || self.opinions.is_confirmed()
            || self.record.history().next().is_some();
        match (is_known, &self.probe) {
            (true, _) => (status.name(), reason.clone()),
            (false, Some(_)) => ("unknown", "not checked yet".into()),
            (false, None) => ("unknown", "no health check".into()),
        }
    }

    /// Returns the percentage of its share that the backend receives during a slow start.
    pub fn ramp(&self, rules: &GroupRules, now: Moment) -> u8 {
        let Some(since) = self.ramp_since else {
            return RAMP_FULL;
        };
        ramp::percent(now.saturating_sub(since), rules.check.slow_start, 1.0)
    }

    /// Evaluates the heartbeats received until now.
    pub fn listen(&mut self, rules: &GroupRules, scene: StepContext<'_>) {
        let timeout = rules.check.heartbeat_timeout;
        let is_alive = self.heartbeat.is_alive(timeout, scene.now);
        let is_ignored = scene.ignores_silence && self.reports_here();
        let is_alive = is_alive.filter(|is_alive| *is_alive || !is_ignored);
        let said = self.heartbeat.last().map(|heard| heard.report.healthy);
        let is_missing = rules.check.heartbeat_required && self.seen + timeout <= scene.now;
        let opinion = match (is_alive, said) {
            (Some(false), _) => Opinion::Down("heartbeat timeout".into()),
            (Some(true), Some(false)) => Opinion::Down("it reports itself unhealthy".into()),
            (Some(true), _) => Opinion::Up,
            (None, None) if is_missing => Opinion::Down("no heartbeat yet".into()),
            (None, _) => Opinion::Unknown,
        };
        if opinion != self.opinions.heartbeat {
            self.opinions.heartbeat = opinion;
            self.update_status(HealthSource::Heartbeat, "heartbeat".into(), rules, scene);
        }
    }

    /// Returns whether the last heartbeat was sent to this node.
    pub(crate) fn reports_here(&self) -> bool {
        let heard = self.heartbeat.last();
        heard.is_some_and(|heard| heard.receiver == Receiver::Here)
    }

    /// Returns whether a report to the other nodes is due, because heartbeats to this node are
    /// missing.
    pub(crate) fn repeats_silence(&mut self, rules: &GroupRules, now: Moment) -> bool {
        let is_alive = self.heartbeat.is_alive(rules.check.heartbeat_timeout, now);
        let is_silent = is_alive == Some(false) && self.reports_here();
        let is_due = is_silent && now >= self.silence_told + REPEAT_SILENCE_EVERY;
        if is_due {
            self.silence_told = now;
        }
        is_due
    }

    fn watch_traffic(&mut self, rules: &GroupRules, now: Moment) {
        let Some(probe) = &mut self.probe else {
            return;
        };
        let traffic = TrafficCounts::of(&self.stats);
        let before = std::mem::replace(&mut self.traffic, traffic);
        let is_awaited = self.standing.refusing_since().is_some() && !rules.waiting.is_empty();
        if traffic.connect_failures != before.connect_failures || is_awaited {
            let is_checked_elsewhere = self.seat.is_some_and(|seat| !seat.mine);
            if is_checked_elsewhere && !self.doubts && self.opinions.check == Opinion::Up {
                self.doubts = true;
                let seed = self.identity ^ rules.salt;
                *probe = Probe::taken_over(seed, CheckState::Up, &rules.pace, now);
            }
            probe.suspect(&rules.pace, now);
        } else if rules.traffic_is_a_check() && traffic.received != before.received {
            probe.relieve(&rules.pace, now);
        }
    }

    /// Evaluates all sources again, then logs and publishes what has changed.
    pub fn update_status(
        &mut self,
        source: HealthSource,
        why: HealthReason,
        rules: &GroupRules,
        scene: StepContext<'_>,
    ) {
        let changed = self.record.update(&self.opinions, source, &why, scene.now);
        if let Some(now) = changed {
            scene.stats.transitions.inc(now.source.name());
            let status = match now.to {
                // The reason is "draining" or "maintenance", perhaps "on this node only".
                HealthStatus::Drain => String::new(),
                HealthStatus::Maint => "in ".to_owned(),
                HealthStatus::Down | HealthStatus::Up => format!("{}: ", now.to.name()),
            };
            let text = format!(
                "backend {}/{} is {status}{} ({})",
                self.group_name,
                self.id,
                now.reason,
                now.source.name(),
            );
            match now.to {
                _ if !rules.transitions.admits(scene.now) => {}
                HealthStatus::Down => tracing::warn!(address = %self.address, "{text}"),
                _ => tracing::info!(address = %self.address, "{text}"),
            }
            let (from, returned) = (now.from, now.to == HealthStatus::Up);
            if returned && from != HealthStatus::Drain {
                self.begin_anew(scene.now);
            }
            if returned && !rules.check.slow_start.is_zero() {
                self.ramp_since = Some(scene.now);
            }
        }
        self.follow_drains(rules, scene);
        self.publish_availability(rules, scene);
    }

    /// Reports whether the backend is down only because its last check was refused. Connecting to a
    /// unix socket never takes long, whatever its error is.
    fn refuses_connections(&self) -> bool {
        let HealthSummary { source, reason, .. } = self.record.judgement();
        let is_quick = reason == CONNECTION_REFUSED || matches!(self.address, Address::Unix(_));
        *source == Some(HealthSource::Check) && is_quick
    }

    /// Publishes the availability to the workers. Ejections are not part of it: they have their own
    /// bit.
    pub fn publish_availability(&self, rules: &GroupRules, scene: StepContext<'_>) {
        let quiet = [
            HealthSource::Agent,
            HealthSource::Check,
            HealthSource::Heartbeat,
            HealthSource::Node,
            HealthSource::Verdict,
        ];
        let is_down = |source: &HealthSource| matches!(self.opinions.of(*source), Opinion::Down(_));
        let load = self.reports.load(scene.now);
        let share = u32::from(self.ramp(rules, scene.now)) * u32::from(self.agent_percent()) / 100;
        let share = share * u32::from(self.weighing.percent()) / 100;
        let before = self.standing.get();
        let standing = Availability {
            available: !quiet.iter().any(is_down),
            refused: rules.traffic_is_a_check() && self.refuses_connections(),
            state: self.requested_state(),
            released: self.drains.are_over(scene.unix + scene.now),
            ramp: u8::try_from(share).unwrap_or(RAMP_FULL),
            capacity: load.room.into_iter().chain(self.agent_capacity()).min(),
            others: u16::try_from(load.others).unwrap_or(u16::MAX),
        };
        // If only the load of direct clients has changed, no waiting request is woken: this happens
        // often, and frees no capacity.
        let is_same = standing
            == Availability {
                others: standing.others,
                ..before
            };
        if self.standing.set(standing) && !is_same {
            rules.waiting.open();
        }
    }
}
