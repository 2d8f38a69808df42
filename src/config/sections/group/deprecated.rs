//! Converts the deprecated keys of a group to those that replace them.

use std::sync::Arc;

use super::GroupConfig;
use super::policy::PolicyKind;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

pub(super) fn convert(group: &mut GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let Some(time) = group.old_rebalance.remove()
        && keys.get("rebalance_connections").is_none()
    {
        group.rebalance = time;
    }
    if let Some(length) = group.queue.old_length_max.remove()
        && !is_written(keys, "queue", "length_max")
    {
        group.queue.length_max = length;
    }
    convert_policy(group);
    convert_ejection(group, keys);
    if let Some(written) = keys.get("requests_max")
        && group.fixed_requests_max().is_some()
        && is_written(keys, "breaker", "requests_max")
    {
        let what = "cannot be combined with breaker.requests_max";
        reader.error(written.place, what, "remove breaker.requests_max");
    }
}

fn convert_policy(group: &mut GroupConfig) {
    // Settings that only the shadow policy has used must not affect the real one.
    let shadow = group.shadow.get().filter(|shadow| *shadow != group.policy);
    match shadow {
        Some(PolicyKind::LeastRequest) => {
            group.shadow.remove();
            group.choices = group.policy.default_choices();
        }
        Some(PolicyKind::Adaptive) => group.probe = None,
        _ => {}
    }
    // It overrides `choices`, because a configuration that 0.9 has printed has both.
    if let Some(choices) = group.adaptive.old_choices.remove()
        && group.policy == PolicyKind::Adaptive
    {
        group.choices = choices;
    }
}

fn convert_ejection(group: &mut GroupConfig, keys: &Value<'_>) {
    if keys.get("outlier").is_none() && group.breaker.is_none() {
        return;
    }
    let outlier = Arc::make_mut(&mut group.outlier);
    if let Some(failures) = outlier.consecutive_gateway_failure.remove()
        && outlier.consecutive_5xx == 0
    {
        outlier.consecutive_5xx = failures;
    }
    let Some(breaker) = &mut group.breaker else {
        return;
    };
    let percent = breaker.error_percent.remove().unwrap_or(0);
    if percent == 0 || outlier.failure_percentage > 0 {
        return;
    }
    outlier.failure_percentage = percent;
    outlier.failure_percentage_request_volume = breaker.error_volume;
    let replaces = |old, new| is_written(keys, "breaker", old) && !is_written(keys, "outlier", new);
    if replaces("open_time", "base_ejection_time") {
        outlier.base_ejection_time = breaker.open_time;
    }
    if replaces("open_max", "max_ejection_time") {
        outlier.max_ejection_time = breaker.open_max;
    }
    outlier.max_ejection_time = outlier.max_ejection_time.max(outlier.base_ejection_time);
    if !is_written(keys, "outlier", "half_open_requests") {
        outlier.half_open_requests = breaker.probes().min(super::outlier::HALF_OPEN_MAX);
    }
}

fn is_written(group: &Value<'_>, section: &str, key: &str) -> bool {
    group
        .get(section)
        .is_some_and(|section| section.get(key).is_some())
}
