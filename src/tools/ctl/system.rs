//! The requests of the whole cluster as text, for `weir ctl status` and `weir top`.

use super::format::{count, micros};
use super::show::table::in_one_line;
use weir_state::{SystemTraffic, TrafficPercentiles};

/// Returns two lines: the figures that a client notices, and the time that weir itself takes.
pub(super) fn lines(system: &SystemTraffic) -> [String; 2] {
    let nodes = match system.nodes {
        1 => "1 node".to_owned(),
        nodes => format!("{nodes} nodes"),
    };
    let rate = count(system.requests_per_second);
    let [p50, p95, p99] = strings(system.latency_ms);
    let available = system.availability.map_or("-".to_owned(), percent);
    let first = format!(
        "{nodes}, last {} s: {rate} requests/s   p50 {p50}  p95 {p95}  p99 {p99}   \
         available {available}",
        system.seconds
    );
    let [request, _, slow_request] = strings(system.added_to_requests_ms);
    let [response, _, slow_response] = strings(system.added_to_responses_ms);
    let mut second = format!(
        "added by weir: to a request {request} (p99 {slow_request}), to a response {response} \
         (p99 {slow_response})"
    );
    let missing: Vec<String> = system
        .missing
        .iter()
        .map(|node| in_one_line(node))
        .collect();
    if !missing.is_empty() {
        second.push_str(&format!("   no figures of {}", missing.join(", ")));
    }
    [first, second]
}

fn strings(times: Option<TrafficPercentiles>) -> [String; 3] {
    let each = times.map(|times| [times.p50, times.p95, times.p99].map(|millis| millis * 1e3));
    [0, 1, 2].map(|at| micros(each.map(|each| each[at])))
}

/// Formats a share in percent, with as many digits as the node returns.
fn percent(share: f64) -> String {
    let digits = format!("{:.3}", 100.0 * share);
    let short = digits.trim_end_matches('0').trim_end_matches('.');
    format!("{short} %")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_name_window_nodes_and_those_that_are_missing() {
        let times = |p50, p99| {
            Some(TrafficPercentiles {
                mean: p50,
                p50,
                p95: p99,
                p99,
            })
        };
        let mut system = SystemTraffic {
            seconds: 62,
            nodes: 2,
            missing: vec!["n2".to_owned()],
            requests_per_second: 1234.2,
            availability: Some(0.99987),
            latency_ms: times(1.25, 8.0),
            added_to_requests_ms: times(0.012, 0.04),
            added_to_responses_ms: times(0.009, 0.03),
            added_by_node: Vec::new(),
        };
        let [first, second] = lines(&system);
        assert_eq!(
            first,
            "2 nodes, last 62 s: 1234 requests/s   p50 1.25ms  p95 8.00ms  p99 8.00ms   \
             available 99.987 %"
        );
        assert_eq!(
            second,
            "added by weir: to a request 12us (p99 40us), to a response 9us (p99 30us)   \
             no figures of n2"
        );
        system.availability = Some(1.0);
        assert!(lines(&system)[0].ends_with("available 100 %"));
        let [first, second] = lines(&SystemTraffic::default());
        assert!(
            first.ends_with("p50 -  p95 -  p99 -   available -"),
            "{first}"
        );
        assert!(!second.contains("no figures of"), "{second}");
    }
}
