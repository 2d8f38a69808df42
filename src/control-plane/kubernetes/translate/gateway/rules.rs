//! The rules of a route, as entries for the sites of one listener.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use weir_config::{COOKIE_TTL_MAX, RETRIES_MAX};
use weir_document::Section;

use super::routes::RouteTreatment;
use crate::budget::Commodity;
use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::{
    MatchEntry, NeededObject, PathCondition, RequestConditions, object_name, section,
};
use crate::specs::{
    ApiResource, BackendReference, FilterSpec, MatchSpec, MirrorFilter, ObjectReference, RouteSpec,
    RuleSpec, SessionPersistence, ShardingSpec,
};
use crate::status::{Objection, Reason};
use crate::translate::TranslationInputs;
use crate::translate::plan::access::SERVICE_TIMEOUT;
use crate::translate::plan::backends;
use crate::translate::plan::backends::{ServicePort, TrafficSource, WeightedGroup};
use crate::translate::plan::filters;
use crate::translate::plan::review::{CostMeter, Unfit};

/// The longest timeout of the configuration, which stands for none.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// The longest pause in a gRPC call, unless its route says otherwise. Streams may be silent for
/// much longer than the minute that weir gives a response.
const GRPC_PAUSE_MAX: &str = "1h";

/// Translates the rules of a route for one listener.
pub(crate) struct RuleTranslator<'t> {
    pub(crate) inputs: TranslationInputs<'t>,
    pub(crate) route: &'t ApiResource<RouteSpec>,
    pub(crate) source: TrafficSource<'t>,
    /// The port of the listener.
    pub(crate) port: u16,
}

impl<'t> RuleTranslator<'t> {
    /// Returns the entries for the given number of hosts, and adds them to `meter` one by one.
    ///
    /// # Errors
    /// As for [`CostMeter::add_entries`].
    pub(crate) fn entries(
        &self,
        treatment: RouteTreatment,
        hosts: usize,
        meter: &mut CostMeter<'_>,
    ) -> Result<Vec<Arc<MatchEntry>>, Unfit> {
        meter.add(Commodity::Sites, hosts)?;
        let mut entries = Vec::new();
        let mut needed = BTreeMap::new();
        let any = [MatchSpec::default()];
        for (number, rule) in self.route.spec.rules.iter().enumerate() {
            let matches = if rule.matches.is_empty() {
                &any[..]
            } else {
                &rule.matches
            };
            for (position, spec) in matches.iter().enumerate() {
                let mut conditions = RequestConditions::from_spec(spec);
                let (mut settings, mut needs) = match treatment {
                    RouteTreatment::Served => self.action(rule, number, &conditions.path),
                    RouteTreatment::Closed => {
                        conditions.widen();
                        closed()
                    }
                };
                // A route pays for each group once, so it must not keep a copy for each match.
                for own in &mut needs {
                    let first = needed.entry(own.path.clone());
                    *own = first.or_insert_with(|| own.clone()).clone();
                }
                let id = &self.route.id;
                if self.source.mode.is_http() {
                    let variant = format!("{} {number} {position}", id.kind.name());
                    let name = object_name(&[&id.namespace, &id.name], &variant);
                    settings.insert(key!("site.route", "name").into(), (*name).into());
                    settings.extend(conditions.keys());
                }
                entries.push(Arc::new(MatchEntry {
                    owner: id.clone(),
                    created: self.route.metadata.creation_timestamp.clone(),
                    conditions,
                    settings,
                    needs,
                }));
                meter.add(Commodity::Routes, hosts)?;
                meter.add_entries(entries.last(), hosts)?;
            }
        }
        Ok(entries)
    }

    /// Returns the keys that say what happens to the requests of a rule, and what they refer to.
    fn action(
        &self,
        rule: &'t RuleSpec,
        number: usize,
        path: &PathCondition,
    ) -> (Section, Vec<NeededObject>) {
        let Ok(protection) = protection(self.inputs, self.route, rule) else {
            return closed();
        };
        let tuning = self
            .inputs
            .policies
            .tuning_for(&self.route.id, rule.name.as_deref());
        let mut keys = filters::message_rules(&rule.filters, path);
        keys.extend(protection);
        keys.extend(draft!("site.route", {
            "cors": rule.filters.iter().find_map(|filter| filters::cors(filter.cors.as_ref()?)),
            "rate_limit": tuning.map(|tuning| &tuning.rate_limits),
        }));
        if let Some(spec) = rule
            .filters
            .iter()
            .find_map(|filter| filter.request_redirect.as_ref())
        {
            let redirect = filters::redirect(spec, path, self.source.mode, self.port);
            keys.remove(key!("site.route", "request"));
            keys.insert(key!("site.route", "redirect").into(), redirect);
            return (keys, Vec::new());
        }
        let groups = rule.backend_refs.iter().map(|backend| WeightedGroup {
            service: &backend.target.name,
            group: self
                .group(rule, backend, path)
                .unwrap_or_else(|_| NeededObject::unresolved()),
            weight: backend.weight.unwrap_or(1).into(),
        });
        let groups: Vec<_> = groups.collect();
        let sharding = tuning.and_then(|tuning| tuning.sharding.as_ref());
        // A cookie finds its pod only within a group, so the client must keep its group.
        let by_client = rule.session_persistence.as_ref().map(|_| ShardingSpec {
            key: draft!("shard.key", {"client_address": true}),
            map: Vec::new(),
        });
        let sharding = sharding.or(by_client.as_ref());
        let mut needs = backends::destination(&self.route.id, number, &groups, sharding);
        keys.extend(needs[0].as_destination());
        let mirrors = rule
            .filters
            .iter()
            .filter_map(|filter| filter.request_mirror.as_ref());
        let mirrors: Value = mirrors
            .filter_map(|mirror| self.mirror(mirror, &mut needs))
            .collect();
        let retries = rule.retry.as_ref().and_then(|retry| retry.attempts);
        keys.extend(draft!("site.route", {
            "mirror": mirrors,
            "priority": tuning.and_then(|tuning| tuning.priority.as_ref()),
            "retries": retries.map(|attempts| attempts.min(RETRIES_MAX)),
            "timeouts": self.timeouts(rule),
        }));
        (keys, needs)
    }

    fn group(
        &self,
        rule: &RuleSpec,
        backend: &BackendReference,
        path: &PathCondition,
    ) -> Result<NeededObject, Objection> {
        filters::check(&backend.filters, &[])?;
        let port = service_port(self.inputs, &self.route.id, &backend.target)?;
        let mut own = filters::message_rules(&backend.filters, path);
        own.extend(self.protocol());
        own.extend(rule.session_persistence.iter().flat_map(persistence_keys));
        if let Some(retry) = &rule.retry {
            let codes = retry.codes.iter().map(u16::to_string);
            let per_try = per_try_timeout(rule).map(timeout_text);
            let settings = table!("group.retry", {
                "on": codes.chain(["reset".to_owned()]).collect::<Value>(),
                "per_try_timeout": per_try,
            });
            own.insert(key!("group", "retry").into(), section(settings).into());
            own.extend(per_try.map(|timeout| {
                (
                    "timeouts".to_owned(),
                    table!("group.timeouts", {
                        "response": timeout,
                    }),
                )
            }));
        }
        Ok(port.group(self.inputs, self.source, own))
    }

    fn protocol(&self) -> Section {
        let is_grpc = self.route.id.kind == ResourceKind::GrpcRoute;
        draft!("group", {"protocol": is_grpc.then_some("h2")})
    }

    /// Returns an item of the key `mirror`, and adds its group to `needs`.
    fn mirror(&self, spec: &MirrorFilter, needs: &mut Vec<NeededObject>) -> Option<Value> {
        let port = service_port(self.inputs, &self.route.id, &spec.backend_ref).ok()?;
        let group = port.group(self.inputs, self.source, self.protocol());
        let percent = match &spec.fraction {
            Some(fraction) => {
                let whole = u64::from(fraction.denominator.unwrap_or(100).max(1));
                (u64::from(fraction.numerator) * 100).div_ceil(whole)
            }
            None => spec.percent.unwrap_or(100).into(),
        };
        if percent == 0 || needs.iter().any(|needed| needed.path == group.path) {
            return None;
        }
        let mirror = table!("site.route.mirror", {
            "group": group.name(), "percent": percent.min(100),
        });
        needs.push(group);
        Some(mirror)
    }

    fn timeouts(&self, rule: &RuleSpec) -> Value {
        let written = [&rule.timeouts.request, &rule.timeouts.backend_request];
        match written
            .into_iter()
            .flatten()
            .filter_map(|text| timeout(text))
            .min()
        {
            // A timeout of the route would end the request without a retry.
            Some(_) if per_try_timeout(rule).is_some() => Value::Null,
            Some(shortest) => table!("site.route.timeouts", {"response": timeout_text(shortest)}),
            None if self.route.id.kind == ResourceKind::GrpcRoute => {
                table!("site.route.timeouts", {"response": GRPC_PAUSE_MAX, "body": GRPC_PAUSE_MAX})
            }
            None => Value::Null,
        }
    }
}

/// Returns the keys of a route that responds with 500, and what they refer to.
fn closed() -> (Section, Vec<NeededObject>) {
    let unresolved = NeededObject::unresolved();
    (unresolved.as_destination(), vec![unresolved])
}

/// Returns the access control keys of a rule.
///
/// # Errors
/// Fails if weir cannot protect the rule as written. Its requests then get a 500.
pub(crate) fn protection(
    inputs: TranslationInputs<'_>,
    route: &ApiResource<RouteSpec>,
    rule: &RuleSpec,
) -> Result<Section, Objection> {
    filters::check(&rule.filters, &filters::OF_RULES)?;
    let mut keys = inputs.policies.access_for(route, rule)?;
    let service = external_auth(inputs, &route.id, &rule.filters)?;
    keys.extend(service.map(|service| ("forward_auth".to_owned(), service)));
    Ok(keys)
}

/// Returns the keys of a group that keep a session with one pod.
fn persistence_keys(spec: &SessionPersistence) -> Section {
    let name = spec.session_name.as_deref().unwrap_or("weir-session");
    if spec.r#type == "Header" {
        return draft!("group", {"policy": "rendezvous", "hash_on": {"header": name}});
    }
    let is_permanent = spec.cookie_config.lifetime_type == "Permanent";
    let ttl = spec
        .absolute_timeout
        .as_deref()
        .and_then(duration)
        .filter(|ttl| is_permanent && ttl.as_secs() > 0)
        .map(|ttl| timeout_text(ttl.min(COOKIE_TTL_MAX)));
    draft!("group", {"sticky": draft!("group.sticky", {"cookie": name, "ttl": ttl})})
}

/// Returns the port that a route refers to.
///
/// # Errors
/// If it does not exist, or the route may not use it.
pub(crate) fn service_port<'t>(
    inputs: TranslationInputs<'t>,
    route: &ResourceId,
    reference: &ObjectReference,
) -> Result<ServicePort<'t>, Objection> {
    let id =
        inputs
            .resources
            .follow(route, reference, ResourceKind::Service, Reason::InvalidKind)?;
    ServicePort::find(inputs, &id, |port| Some(port.port) == reference.port)
}

/// Returns the key `forward_auth` for the filter `ExternalAuth` of a rule, if it has one.
///
/// # Errors
/// If weir cannot ask the service as the filter says.
fn external_auth(
    inputs: TranslationInputs<'_>,
    route: &ResourceId,
    filters: &[FilterSpec],
) -> Result<Option<Value>, Objection> {
    let lack = |what: &str| {
        let message = format!("weir has no ExternalAuth {what}; its requests get 500");
        Reason::InvalidKind.because(message)
    };
    let mut filters = filters
        .iter()
        .filter(|filter| filter.r#type == "ExternalAuth");
    let Some(first) = filters.next() else {
        return Ok(None);
    };
    if filters.next().is_some() {
        return Err(lack("with several services"));
    }
    let spec = &first.external_auth;
    if spec.protocol != "HTTP" {
        return Err(lack("other than by HTTP"));
    }
    if spec.forward_body.max_size > 0 {
        return Err(lack("with forwardBody"));
    }
    let port = service_port(inputs, route, &spec.backend_ref)?;
    let authority = port
        .plain_authority(inputs)
        .ok_or_else(|| lack("over TLS"))?;
    let copied = spec.http.allowed_response_headers.iter();
    let copied: BTreeSet<_> = copied.map(|name| name.to_ascii_lowercase()).collect();
    let path = spec.http.path.trim_start_matches('/');
    Ok(Some(Value::Object(draft!("site.route.forward_auth", {
        "url": format!("http://{authority}/{path}"),
        "protocol": "ext_authz",
        "timeout": SERVICE_TIMEOUT,
        "set_header": copied,
    }))))
}

/// Returns the time after which an attempt is given up for a retry.
fn per_try_timeout(rule: &RuleSpec) -> Option<Duration> {
    rule.retry.as_ref()?;
    timeout(rule.timeouts.backend_request.as_deref()?).filter(|duration| *duration < TIMEOUT_MAX)
}

/// Reads a duration of the Gateway API, in which zero stands for no timeout.
fn timeout(text: &str) -> Option<Duration> {
    let duration = duration(text)?;
    Some(if duration.is_zero() {
        TIMEOUT_MAX
    } else {
        duration.min(TIMEOUT_MAX)
    })
}

fn duration(text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let (digits, after) = rest.split_at(rest.find(|letter: char| !letter.is_ascii_digit())?);
        let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
        let (unit, millis) = units
            .into_iter()
            .find(|(unit, _)| after.starts_with(unit))?;
        sum += Duration::from_millis(u64::from(digits.parse::<u32>().ok()?) * millis);
        rest = &after[unit.len()..];
    }
    Some(sum)
}

fn timeout_text(timeout: Duration) -> String {
    weir_config::duration_text(&timeout)
}
