//! Whether this node can serve: notices when it reaches no backends that other nodes reach, or gets
//! no heartbeats while others do.
//!
//! The status of a backend is the verdict of several nodes. So if only this node's network is
//! broken, all backends stay up while all of its requests fail. The node's own checks distinguish
//! this case from an application that is down for all nodes.
//!
//! **A node is not ready if it is cut off from at least half of the groups that others reach**:
//! another node then serves its clients better. A single group among many is only logged, because
//! the clients of all others would have to move for it. The backends stay in use, for the clients
//! that still come.
//!
//! **If all other nodes say the same of themselves, this node stays ready**: there is no better
//! one. For that, the nodes share what they find, like ejections.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Moment;
use weir_base::id::GroupSlot;
use weir_cluster::hash_strings;
use weir_cluster::shared_checks::Finding;

use crate::tracker::group::TrackedGroup;
use crate::tracker::shared_checks::CheckExchange;
use crate::tracker::table::TrackedTable;

/// Interval between two evaluations. Between them the nodes learn of each other's state.
const JUDGE_EVERY: Duration = Duration::from_secs(1);

/// Minimum time for which a group must be out of reach. The findings of a node that has just died
/// count for 4 s, so it may seem to reach backends that died together with it.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

/// Time for which all must be well again until the node is ready, so that it does not come and go
/// with a network that does.
const READY_AFTER: Duration = Duration::from_secs(10);

/// Shortest interval at which a node checks all backends because its own checks fail.
const SURVEY_EVERY: Duration = Duration::from_secs(30);

/// Maximum number of groups that are named in a message.
const NAMES_MAX: usize = 3;

/// This node's view of its own ability to serve.
#[derive(Default)]
pub(crate) struct NodeReadiness {
    judged: Moment,
    next_survey: Moment,
    /// The groups whose backends this node does not reach, although others do, and since when.
    out_of_reach: BTreeMap<GroupSlot, Moment>,
    /// The groups among them that were logged.
    logged: Vec<GroupSlot>,
    /// Why other nodes can serve clients better, and until when that counts.
    impaired: Option<(String, Moment)>,
    /// True if another node has no such reason.
    has_substitute: bool,
}

/// Returns the key under which each node reports that it is impaired.
#[must_use]
pub fn readiness_key() -> u64 {
    hash_strings(&["readiness"])
}

impl NodeReadiness {
    /// Returns the reason why this node should get no clients, if another node serves them better.
    pub(crate) fn not_ready(&self) -> Option<&str> {
        if !self.has_substitute {
            return None;
        }
        let (why, _) = self.impaired.as_ref()?;
        Some(why)
    }

    /// Compares what this node reaches with what the other nodes reach, if that is due.
    pub(crate) fn judge(
        &mut self,
        table: &mut TrackedTable,
        exchange: &dyn CheckExchange,
        now: Moment,
    ) {
        if now < self.judged + JUDGE_EVERY {
            return;
        }
        self.judged = now;
        let was_ready = self.not_ready().is_none();
        let [others, impaired] = exchange.others(readiness_key());
        table.reception.is_alone = others == 0;
        let found = self.impairment(table, now);
        let before = self.impaired.take();
        let was_impaired = before.is_some();
        self.impaired = match found {
            Some(why) => Some((why, now + READY_AFTER)),
            None => before.filter(|(_, until)| now < *until),
        };
        // The nodes first tell each other. So if all are impaired at once, all stay ready.
        self.has_substitute = was_impaired && impaired < others;
        let why = self.impaired.as_ref().map(|(why, _)| &**why);
        if why.is_some() != was_impaired {
            let finding = why.map(|why| Finding::Down(why.to_owned().into()));
            exchange.found(readiness_key(), finding.unwrap_or_default());
        }
        match (was_ready, self.not_ready()) {
            (true, Some(why)) => tracing::error!(
                "this node {why}: /ready returns 503, so that clients use another node; check the \
                 network of this one"
            ),
            (false, None) => tracing::info!("this node can serve again: /ready returns 200"),
            _ => {}
        }
    }

    /// Returns what this node cannot do although other nodes can.
    fn impairment(&mut self, table: &mut TrackedTable, now: Moment) -> Option<String> {
        let reached_by_others = self.find_groups_out_of_reach(table, now);
        let mut lasting = Vec::new();
        for (slot, since) in &self.out_of_reach {
            let group = table.groups.get(slot);
            lasting.extend(
                group
                    .filter(|group| now >= *since + patience(group))
                    .map(|_| *slot),
            );
        }
        let mut new = lasting.clone();
        new.retain(|slot| !self.logged.contains(slot));
        if !new.is_empty() {
            tracing::warn!("this node {}", describe(&new, table));
        }
        let is_cut_off = !lasting.is_empty() && 2 * lasting.len() >= reached_by_others;
        let reason = is_cut_off.then(|| describe(&lasting, table));
        self.logged = lasting;
        reason.or_else(|| {
            let is_deaf = table.reception.is_worse_than_elsewhere(now);
            is_deaf.then(|| "gets no heartbeats, but others do".to_owned())
        })
    }

    /// Updates which groups are out of reach. Returns the number of groups that others reach.
    fn find_groups_out_of_reach(&mut self, table: &mut TrackedTable, now: Moment) -> usize {
        // For each group, whether this node may reach one of the backends that others reach.
        let mut groups = BTreeMap::<GroupSlot, bool>::new();
        let mut checked = 0;
        let mut failing = 0;
        for backend in table
            .backends
            .values()
            .filter(|backend| backend.is_in_service())
        {
            if let Some(check) = backend
                .check
                .as_ref()
                .filter(|check| check.passes_somewhere())
            {
                *groups.entry(backend.entry.group).or_default() |= !check.fails_here();
                checked += usize::from(check.runs_here());
                failing += usize::from(check.fails_here());
            }
        }
        // One of fifty nodes checks too few backends to judge whole groups.
        if 3 * failing > checked && now >= self.next_survey {
            self.next_survey = now + SURVEY_EVERY;
            check_all(table, now);
        }
        self.out_of_reach
            .retain(|slot, _| groups.get(slot) == Some(&false));
        for (slot, _) in groups.iter().filter(|(_, is_reached)| !**is_reached) {
            self.out_of_reach.entry(*slot).or_insert(now);
        }
        groups.len()
    }
}

fn check_all(table: &mut TrackedTable, now: Moment) {
    for slot in Vec::from_iter(table.backends.keys().copied()) {
        table.update(slot, now, |backend, context| {
            if let Some(check) = &mut backend.check
                && check.assignment.is_some()
                && !check.runs_here()
            {
                check.doubt(context);
            }
        });
    }
}

/// Returns how long a group must be unreachable from this node. When its backends fail for all
/// nodes, the other nodes may lag behind by a few fast checks.
fn patience(group: &TrackedGroup) -> Duration {
    CUT_OFF_AFTER.max(group.pace.fast * group.pace.fall + group.check().timeout)
}

/// Returns the message that these groups are out of reach.
fn describe(slots: &[GroupSlot], table: &TrackedTable) -> String {
    let groups = slots.iter().filter_map(|slot| table.groups.get(slot));
    let names: Vec<&str> = groups
        .map(|group| group.compiled.name())
        .take(NAMES_MAX)
        .collect();
    let more = match slots.len() - names.len() {
        0 => String::new(),
        more => format!(" and {more} more groups"),
    };
    format!(
        "reaches no backend of {}{more}, but others do",
        names.join(", ")
    )
}
