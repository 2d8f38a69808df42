//! Canaries: Ingresses that get a part of the requests for the paths of another Ingress.
//!
//! Shard rules choose between the two, so the route and its protection exist only once.

use serde_json::Value;
use weir_document::ObjectPath;

use super::annotations::UnreadAnnotations;
use crate::kinds::ResourceId;
use crate::objects::{NeededObject, PlannedObject, object_name};

/// The weights of a shard rule add up to at most this.
const WEIGHTS_MAX: u64 = 10_000;

/// The requests that a canary gets.
pub(crate) struct CanaryRules {
    header: Option<String>,
    /// The header value that selects the canary. It replaces `always` and `never`.
    value: Option<String>,
    /// A regular expression that the header must match. `None` if `value` is set.
    pattern: Option<String>,
    cookie: Option<String>,
    weight: u64,
    weight_total: u64,
}

impl CanaryRules {
    pub(crate) fn parse(unread: &mut UnreadAnnotations<'_>) -> Option<CanaryRules> {
        let header = unread.take("canary-by-header").map(str::to_owned);
        let value = unread.take("canary-by-header-value").map(str::to_owned);
        let pattern = unread.take("canary-by-header-pattern").map(str::to_owned);
        let cookie = unread.take("canary-by-cookie").map(str::to_owned);
        let weight = unread.number::<u32>("canary-weight");
        let total = unread.number::<u32>("canary-weight-total");
        let rules = CanaryRules {
            header,
            pattern: if value.is_none() { pattern } else { None },
            value,
            cookie,
            weight: weight.unwrap_or(0).into(),
            weight_total: total.unwrap_or(0).max(100).into(),
        };
        unread.flag("canary")?.then_some(rules)
    }

    /// Returns the route condition for a header pattern, which a shard rule cannot express.
    pub(crate) fn header_condition(&self) -> Option<Value> {
        Some(table!("site.route.header", [{
            "name": self.header.as_ref()?, "regex": self.pattern.as_ref()?,
        }]))
    }

    /// Returns the group or shard rule that chooses between two groups, followed by all that it
    /// refers to.
    pub(crate) fn destination(
        &self,
        owner: &ResourceId,
        stable: &NeededObject,
        canary: &NeededObject,
    ) -> Vec<NeededObject> {
        let mut needs = vec![stable.clone(), canary.clone()];
        if stable.path == canary.path {
            return needs;
        }
        let shard = |purpose: &str, settings: Value| {
            let variant = format!("canary {purpose} {} {}", stable.name(), canary.name());
            let name = object_name(&[&owner.namespace, &owner.name], &variant);
            PlannedObject::new(settings, Some(owner)).at(ObjectPath::Shard(name))
        };
        if self.weight >= self.weight_total {
            needs.swap(0, 1);
        } else if self.weight > 0 {
            let total = self.weight_total.min(WEIGHTS_MAX);
            let weight = (self.weight * total / self.weight_total).max(1);
            let groups = table!("shard.hash.groups", [
                {"group": stable.name(), "weight": total - weight},
                {"group": canary.name(), "weight": weight},
            ]);
            let is_sticky = stable.object.settings.contains_key(key!("group", "sticky"));
            let source = if is_sticky {
                "client_address"
            } else {
                "random"
            };
            let settings = table!("shard", {"key": {source: true}, "hash": {"groups": groups}});
            needs.insert(0, shard("weight", settings));
        }
        let always_or_never = table!("shard.map", [
            {"key": "always", "group": canary.name()},
            {"key": "never", "group": stable.name()},
        ]);
        let by_header = match &self.value {
            Some(value) => table!("shard.map", [{"key": value, "group": canary.name()}]),
            None => always_or_never.clone(),
        };
        let header = if self.pattern.is_none() {
            self.header.as_ref()
        } else {
            None
        };
        // Each rule falls back to the previous one, so the header wins over the cookie.
        for (source, name, map) in [
            ("cookie", self.cookie.as_ref(), always_or_never),
            ("header", header, by_header),
        ] {
            let Some(name) = name else { continue };
            let settings = table!("shard", {
                "key": {source: name},
                "map": map,
                "default": needs[0].as_destination(),
                "missing": "default",
                "malformed": "default",
                "oversized": "default",
            });
            needs.insert(0, shard(source, settings));
        }
        needs
    }
}
