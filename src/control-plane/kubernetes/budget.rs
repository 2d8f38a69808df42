//! The part of the node's limits that one namespace may take, and the account of what each takes.

use std::collections::{BTreeMap, HashMap};
use std::ops::{AddAssign, Index, IndexMut, SubAssign};
use std::sync::Arc;

use weir_config::{ALL_REGEX_BYTES_MAX, GROUPS_MAX, KubernetesConfig, SHARDS_MAX, SITES_MAX};
use weir_document::ObjectPath;

/// The size of all resources of a namespace as the API server has them, with a share of 100 %.
pub(crate) const RESOURCE_BYTES_MAX: usize = 192 << 20;

/// A namespace whose changes in one round take more than this part of its budget is costly.
const COSTLY_PART: usize = 16;

/// Something of which routes need a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Commodity {
    /// The size of the configuration as JSON. It takes about 25 times as much memory.
    Bytes,
    Groups,
    /// Groups with a policy that needs a hash table.
    HashingGroups,
    RegexBytes,
    Routes,
    Shards,
    Sites,
}

/// Each commodity in the order of the enum, with its name, its limit, and whether that is a limit
/// of the node. The others only bound the memory and the time that one namespace can take.
const LIMITS: [(Commodity, &str, usize, bool); 7] = [
    (Commodity::Bytes, "bytes of configuration", 32 << 20, false),
    (Commodity::Groups, "groups", GROUPS_MAX, true),
    (Commodity::HashingGroups, "groups that hash", 1024, true),
    (
        Commodity::RegexBytes,
        "bytes of compiled regular expressions",
        ALL_REGEX_BYTES_MAX,
        true,
    ),
    (Commodity::Routes, "matches", 48_000, false),
    (
        Commodity::Shards,
        "rules with several backends",
        SHARDS_MAX,
        true,
    ),
    (Commodity::Sites, "hosts", SITES_MAX, true),
];

/// An amount of each commodity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage([usize; LIMITS.len()]);

/// The part of the budget that a route or an Ingress takes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RouteCost {
    pub(crate) own: Usage,
    /// The groups, shard rules and certificates, which count once for all routes of a namespace.
    pub(crate) shared: BTreeMap<ObjectPath, Usage>,
}

/// Whether a namespace may exceed its budget.
#[derive(Clone, Copy)]
pub(crate) enum Overdraft {
    None,
    /// By an eighth, for the routes that respond with 500 in the place of rejected ones.
    ForClosing,
}

pub(crate) struct Ledger {
    /// The budget of each namespace, and that of all together.
    budget: Usage,
    capacity: Usage,
    total: Usage,
    accounts: BTreeMap<Arc<str>, NamespaceAccount>,
}

#[derive(Default)]
struct NamespaceAccount {
    used: Usage,
    shared: HashMap<ObjectPath, SharedCharge>,
}

/// The charge for an object that several routes need.
#[derive(Default)]
struct SharedCharge {
    users: usize,
    /// The most that it has cost. A certificate can change while routes use it.
    paid: Usage,
}

/// Returns the part of a limit that one namespace may take.
pub(crate) fn one_namespace(settings: &KubernetesConfig, limit: usize) -> usize {
    limit * usize::from(settings.namespace_share) / 100
}

/// Returns the part of a limit of the node that all namespaces may take. The rest is left to the
/// configuration file.
pub(crate) fn all_namespaces(limit: usize) -> usize {
    limit - limit / 16
}

impl Usage {
    pub(crate) fn new(commodity: Commodity, amount: usize) -> Usage {
        let mut usage = Usage::default();
        usage[commodity] = amount;
        usage
    }

    /// Returns the smaller amount of each commodity.
    pub(crate) fn least(&self, other: &Usage) -> Usage {
        Usage(std::array::from_fn(|at| self.0[at].min(other.0[at])))
    }

    /// Returns a commodity of which this has more than `limit`.
    pub(crate) fn beyond(&self, limit: &Usage) -> Option<Commodity> {
        let mut commodities = LIMITS.iter().map(|row| row.0);
        commodities.find(|commodity| self[*commodity] > limit[*commodity])
    }
}

impl Index<Commodity> for Usage {
    type Output = usize;

    fn index(&self, commodity: Commodity) -> &usize {
        &self.0[commodity as usize]
    }
}

impl IndexMut<Commodity> for Usage {
    fn index_mut(&mut self, commodity: Commodity) -> &mut usize {
        &mut self.0[commodity as usize]
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own = own.saturating_add(other);
        }
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Usage) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own = own.saturating_sub(other);
        }
    }
}

impl Ledger {
    pub(crate) fn new(settings: &KubernetesConfig) -> Ledger {
        let capacity = LIMITS.map(|(_, _, limit, is_of_node)| {
            if is_of_node {
                all_namespaces(limit)
            } else {
                usize::MAX
            }
        });
        Ledger {
            budget: Usage(LIMITS.map(|row| one_namespace(settings, row.2))),
            capacity: Usage(capacity),
            total: Usage::default(),
            accounts: BTreeMap::new(),
        }
    }

    pub(crate) fn budget(&self) -> Usage {
        self.budget
    }

    /// Reports whether a namespace that causes this much work in one round must pause.
    pub(crate) fn is_costly(&self, work: &Usage) -> bool {
        let mut heavy = [Commodity::Bytes, Commodity::RegexBytes].into_iter();
        heavy.any(|commodity| work[commodity] > self.budget[commodity] / COSTLY_PART)
    }

    /// Returns what all namespaces together may still take.
    pub(crate) fn room_of_all(&self) -> Usage {
        let mut room = self.capacity;
        room -= self.total;
        room
    }

    /// Returns what a namespace may still take.
    pub(crate) fn room(&self, namespace: &str, overdraft: Overdraft) -> Usage {
        let mut room = self.budget;
        if let Overdraft::ForClosing = overdraft {
            room += Usage(self.budget.0.map(|amount| amount / 8));
        }
        if let Some(account) = self.accounts.get(namespace) {
            room -= account.used;
        }
        room.least(&self.room_of_all())
    }

    /// Reports whether a namespace could have `needed` in the place of `freed`.
    pub(crate) fn would_fit(&self, namespace: &str, needed: &Usage, freed: Usage) -> bool {
        let mut used = self
            .accounts
            .get(namespace)
            .map(|account| account.used)
            .unwrap_or_default();
        used -= freed;
        let mut room = self.budget;
        room -= used;
        let mut of_all = self.room_of_all();
        of_all += freed;
        needed.beyond(&room.least(&of_all)).is_none()
    }

    /// Returns what a route would add to the account of its namespace.
    pub(crate) fn increase(&self, namespace: &str, cost: &RouteCost) -> Usage {
        let account = self.accounts.get(namespace);
        let mut increase = cost.own;
        for (path, usage) in &cost.shared {
            let mut unpaid = *usage;
            if let Some(charge) = account.and_then(|account| account.shared.get(path)) {
                unpaid -= charge.paid;
            }
            increase += unpaid;
        }
        increase
    }

    /// Returns the reason why a namespace cannot have `needed` in addition.
    pub(crate) fn shortage(&self, namespace: &str, needed: &Usage) -> String {
        let Some(commodity) = needed.beyond(&self.room(namespace, Overdraft::None)) else {
            return "too many changes of the namespace were rejected at once".to_owned();
        };
        let name = LIMITS[commodity as usize].1;
        let used = self
            .accounts
            .get(namespace)
            .map_or(0, |account| account.used[commodity]);
        let budget = self.budget[commodity];
        if used.saturating_add(needed[commodity]) > budget {
            format!("the namespace would exceed its budget of {budget} {name} (namespace_share)")
        } else {
            format!("weir has no room for further {name}")
        }
    }

    pub(crate) fn charge(&mut self, namespace: &Arc<str>, cost: &RouteCost) {
        let increase = self.increase(namespace, cost);
        let account = self.accounts.entry(Arc::clone(namespace)).or_default();
        for (path, usage) in &cost.shared {
            let charge = account.shared.entry(path.clone()).or_default();
            let mut unpaid = *usage;
            unpaid -= charge.paid;
            charge.paid += unpaid;
            charge.users += 1;
        }
        account.used += increase;
        self.total += increase;
    }

    pub(crate) fn refund(&mut self, namespace: &str, cost: &RouteCost) {
        let Some(account) = self.accounts.get_mut(namespace) else {
            return;
        };
        let mut decrease = cost.own;
        for path in cost.shared.keys() {
            let Some(charge) = account.shared.get_mut(path) else {
                continue;
            };
            charge.users -= 1;
            if charge.users == 0 {
                decrease += charge.paid;
                account.shared.remove(path);
            }
        }
        account.used -= decrease;
        self.total -= decrease;
        if account.used == Usage::default() {
            self.accounts.remove(namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_object_that_grows_is_charged_and_refunded_in_full() {
        let config = weir_config::load("[kubernetes]", "weir.toml").unwrap();
        let mut ledger = Ledger::new(&config.kubernetes.unwrap());
        let namespace = Arc::from("a");
        let cost = |bytes| {
            let path = ObjectPath::Certificate("c".into());
            RouteCost {
                own: Usage::new(Commodity::Bytes, 10),
                shared: [(path, Usage::new(Commodity::Bytes, bytes))].into(),
            }
        };
        let small = cost(1);
        let large = cost(1000);
        ledger.charge(&namespace, &small);
        ledger.charge(&namespace, &large);
        assert_eq!(ledger.total[Commodity::Bytes], 1020);
        ledger.refund(&namespace, &large);
        ledger.refund(&namespace, &small);
        assert_eq!(ledger.total, Usage::default());
    }
}
